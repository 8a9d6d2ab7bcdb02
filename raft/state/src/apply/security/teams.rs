//! Commands for teams, for the accounts, addresses and default teams of users, and for the transfer of a user's work.

use super::access::distinct;
use crate::{
    apply::{Context, Result},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::{MAX_SECRET_USERS, Profile},
        events::Event,
        ids::{Caller, UserId},
        limit::Group,
        notification::check_email,
        outcome::{Outcome, Refusal},
        provider::name_key,
        schedule::Schedule,
        team::{MAX_TEAMS, PREFIX, Team, check_team_name, team_id},
        template::Template,
    },
    state::State,
};

impl State {
    pub(in crate::apply) fn put_team(&mut self, name: &str, members: &[UserId]) -> Result {
        check_team_name(name, "name")?;
        check(members.len() <= MAX_SECRET_USERS, "members", "at most 150")?;
        for member in members {
            self.check_user_exists(*member)?;
        }

        let team = Team { name: name.to_owned(), members: distinct(members), extensions: Extensions::default() };
        match self.team(name) {
            Some(old) if *old == team => return Ok(Outcome::Unchanged),
            old => check(old.is_some() || self.teams.len() < MAX_TEAMS, "name", "at most 1,000 teams")?,
        }

        self.remove_members_except(name, &team.members);
        self.teams.put(team_id(name), team, &mut self.dirty);
        Ok(Outcome::Done)
    }

    /// Checks that a team exists and can take this user; `None` is a new user.
    pub(super) fn check_team_has_space(&self, name: &str, user: Option<UserId>) -> Result<()> {
        self.check_team_exists(name)?;
        let members = self.team(name).into_iter().flat_map(|team| &team.members);
        let others = members.filter(|member| Some(**member) != user).count();
        Ok(check(others < MAX_SECRET_USERS, "team", "a team with fewer than 150 members")?)
    }

    pub(in crate::apply) fn set_member(&mut self, name: &str, user: UserId, is_member: bool) -> Result {
        let team = self.team(name).ok_or_else(|| Refusal::Unknown { object: format!("team {name}") })?;
        let others = team.members.iter().copied().filter(|member| *member != user);
        let members: Vec<_> = others.chain(is_member.then_some(user)).collect();
        self.put_team(name, &members)
    }

    /// Removes a team with its limit, its access to secrets and its use as a default team, so that a later team of the
    /// same name does not inherit them.
    pub(in crate::apply) fn remove_team(&mut self, context: Context, name: &str) -> Result {
        let id = team_id(name);
        if self.team(name).is_none() {
            return Err(Refusal::Unknown { object: format!("team {name}") });
        }

        for secret in self.secrets().map(|secret| secret.name.clone()).collect::<Vec<_>>() {
            if let Some(users) = self.secret_users(&secret) {
                let others: Vec<_> = users.iter().copied().filter(|user| *user != id).collect();
                self.restrict_secret(context, &secret, &others);
            }
        }

        self.delete_limit(Group::Team(name_key(name)), &format!("{PREFIX}{name}"));
        self.remove_members_except(name, &[]);
        for user in self.profiles.iter().map(|(user, _)| *user).collect::<Vec<_>>() {
            self.drop_default_team(user, name);
        }
        self.teams.remove(&id, &mut self.dirty);
        Ok(Outcome::Done)
    }

    fn remove_members_except(&mut self, team: &str, staying: &[UserId]) {
        let members = self.team(team).map_or_default(|team| team.members.clone());
        for member in members.into_iter().filter(|member| !staying.contains(member)) {
            self.record_access_loss(member);
            self.drop_default_team(member, team);
        }
    }

    fn drop_default_team(&mut self, user: UserId, team: &str) {
        if self.default_team(Caller::User(user)).as_deref() == Some(team) {
            self.change_profile(user, |profile| profile.extensions.remove(Profile::TEAM));
        }
    }

    pub(in crate::apply) fn set_default_team(&mut self, user: UserId, team: Option<&str>) -> Result {
        self.check_user_exists(user)?;
        if let Some(team) = team {
            self.check_team_exists(team)?;
        }
        if self.default_team(Caller::User(user)).as_deref() == team {
            return Ok(Outcome::Unchanged);
        }

        self.change_profile(user, |profile| match team {
            Some(team) => profile.extensions.set(Profile::TEAM, &team.to_owned()),
            None => profile.extensions.remove(Profile::TEAM),
        });
        Ok(Outcome::Done)
    }

    /// Records that a user has lost read access to something, which ends the user's open streams.
    fn record_access_loss(&mut self, user: UserId) {
        self.change_profile(user, |profile| profile.access_losses = profile.access_losses.saturating_add(1));
    }

    /// Returns the team of new or changed work. `named` is the team that the command asks for. `fixed` is set if an
    /// existing object already determines the team: it holds the object's kind, such as "pipeline", and its team.
    /// Naming a different team is then refused.
    pub(in crate::apply) fn checked_team(
        &self,
        named: Option<String>,
        fixed: Option<(&str, Option<String>)>,
    ) -> Result<Option<String>> {
        match (named, fixed) {
            (None, fixed) => Ok(fixed.and_then(|(_, team)| team)),
            (Some(named), None) => self.check_team_exists(&named).map(|()| Some(named)),
            (named, Some((_, team))) if named == team => Ok(team),
            (Some(_), Some((noun, team))) => {
                let expected = team.map_or_else(|| "none".to_owned(), |team| format!("{team:?}"));
                let expected = format!("{expected}, because the team of a {noun} is fixed at its creation");
                Err(Refusal::Invalid { field: "team".to_owned(), expected })
            }
        }
    }

    pub(in crate::apply) fn set_account(&mut self, user: UserId, account: Option<&str>) -> Result {
        check_account(account)?;
        self.check_user_exists(user)?;
        if self.account_of(Caller::User(user)) == account {
            return Ok(Outcome::Unchanged);
        }

        self.change_profile(user, |profile| profile.account = account.map(str::to_owned));
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn set_email(&mut self, user: UserId, email: Option<&str>) -> Result {
        if let Some(email) = email {
            check_email(email)?;
        }
        self.check_user_exists(user)?;
        if self.email_of(Caller::User(user)).as_deref() == email {
            return Ok(Outcome::Unchanged);
        }

        self.change_profile(user, |profile| match email {
            Some(email) => profile.extensions.set(Profile::EMAIL, &email.to_owned()),
            None => profile.extensions.remove(Profile::EMAIL),
        });
        Ok(Outcome::Done)
    }

    /// Transfers a user's schedules and templates to a successor. Jobs and pipelines keep their owner, under whose
    /// account they run, but the successor gets access to them. Schedules are paused, so that nothing runs under the
    /// successor's account without review.
    pub(in crate::apply) fn transfer_work(&mut self, context: Context, from: UserId, to: UserId) -> Result {
        let old = self.enrolled_user(from).ok_or(Refusal::UnknownUser { user: from })?;
        let new = self.enrolled_user(to).ok_or(Refusal::UnknownUser { user: to })?;
        check(from != to && !self.is_revoked(new), "to", "another user, who is not revoked")?;

        for schedule in self.schedules().filter(|schedule| schedule.owner == old).cloned().collect::<Vec<_>>() {
            let name = schedule.name.clone();
            let by = context.caller;
            let keeps_pause = self.keeps_pause(&schedule);
            let schedule = Schedule { owner: new, paused: schedule.paused.or(Some(by)), due: None, ..schedule };
            self.write_schedule(
                schedule.with(Schedule::TRANSFERRED, &true).with(Schedule::PAUSED_ON_REQUEST, &keeps_pause),
            );
            self.emit(&Event::SchedulePaused { name, paused: true, by });
        }

        let templates = self.templates().filter(|template| self.template_owner(&template.name) == Some(old));
        for template in templates.cloned().collect::<Vec<_>>() {
            self.templates.put(name_key(&template.name), template.with(Template::OWNER, &new), &mut self.dirty);
        }

        // Record `to` as the successor of `from`, and of every user whose successor was `from`. Those users keep the
        // time of their own transfer.
        let mut transfers = Vec::new();
        for (user, profile) in self.profiles.iter() {
            if let Some((successor, at)) = profile.successor
                && successor == from
            {
                transfers.push((*user, at));
            }
        }
        transfers.push((from, self.stamp()));

        for (user, at) in transfers {
            let old_successor = self.profiles.get(&user).and_then(|profile| profile.successor);
            self.record_access_loss(old_successor.map_or(from, |(successor, _)| successor));
            self.change_profile(user, |profile| profile.successor = Some((to, at)));
        }
        Ok(Outcome::Done)
    }
}

pub(super) fn check_account(account: Option<&str>) -> Result<()> {
    let is_known = |byte: u8| byte.is_ascii_graphic() && !b":/".contains(&byte);
    let is_account = |name: &str| (1..=64).contains(&name.len()) && name.bytes().all(is_known);
    Ok(check(account.is_none_or(is_account), "account", "a Unix user of 1 to 64 characters, without spaces, : and /")?)
}
