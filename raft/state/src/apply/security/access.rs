//! Commands for users: their names, their revocation, the secrets that they may use, and the cluster's rights.

use std::collections::BTreeSet;

use super::teams::check_account;
use crate::{
    apply::{Context, Result},
    command::{AccessCommand, CreateToken, PutSecret, UsersChange},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::{CONFINEMENT_LEVEL, MAX_SECRET_USERS, Rights, User, check_user_name},
        events::Event,
        ids::{Caller, Role, TokenId, UserId},
        outcome::{Outcome, Refusal},
        secret::{ADMINISTRATORS, ADMINISTRATORS_LEVEL},
        team::HANDOVER_LEVEL,
    },
    state::State,
};

const UNUSED_NAME: &str = "a name that no other user has or had, in any letter case";

impl State {
    pub(in crate::apply) fn change_access(&mut self, context: Context, command: &AccessCommand) -> Result {
        match command {
            AccessCommand::CreateNamedToken { token, name, extensions: _ } => {
                self.create_named_token(context, token, name)
            }
            AccessCommand::InviteUser { token, name, account, team, extensions: _ } => {
                self.invite_user(context, token, name, account.as_deref(), team.as_deref())
            }
            AccessCommand::RenameUser { user, name, extensions: _ } => self.rename_user(context, *user, name),
            AccessCommand::PutRestrictedSecret { put, users, extensions: _ } => {
                self.put_restricted(context, put, users)
            }
            AccessCommand::SetSecretUsers { name, change, extensions: _ } => {
                self.set_secret_users(context, name, change)
            }
            AccessCommand::SetRights { rights, extensions: _ } => self.set_rights(context, *rights),
            AccessCommand::CreateBoundToken { token, binding, extensions: _ } => {
                self.create_bound_token(context, token, binding)
            }
            AccessCommand::PutTeam { name, members, extensions: _ } => self.put_team(name, members),
            AccessCommand::RemoveTeam { name, extensions: _ } => self.remove_team(context, name),
            AccessCommand::SetAccount { user, account, extensions: _ } => self.set_account(*user, account.as_deref()),
            AccessCommand::SetEmail { user, email, extensions: _ } => self.set_email(*user, email.as_deref()),
            AccessCommand::TransferWork { from, to, extensions: _ } => self.transfer_work(context, *from, *to),
            AccessCommand::SetDefaultTeam { user, team, extensions: _ } => {
                self.set_default_team(*user, team.as_deref())
            }
            AccessCommand::SetMember { team, user, is_member, extensions: _ } => {
                self.set_member(team, *user, *is_member)
            }
        }
    }

    /// Creates the enrollment token of a named user. Another token for the same name reuses the user's id, so the user
    /// keeps the secrets and limits that refer to that id.
    fn create_named_token(&mut self, context: Context, create: &CreateToken, name: &str) -> Result {
        check_user_name(name)?;
        check(matches!(create.role, Role::User | Role::Admin), "role", "user or admin, because the token has a name")?;
        check(create.uses == 1, "uses", "1, because the token has a name")?;
        if self.token(create.token).is_some() {
            return self.create_token(context, create);
        }

        let known = self.user_named(name);
        let id = known.unwrap_or(UserId(create.token.0));
        check(known.is_some() || (id.0 != 0 && !self.is_user(id)), "id", "an id that is not already in use")?;
        check(self.enrolled_user(id).is_none(), "name", UNUSED_NAME)?;

        let created = self.create_token(context, create)?;
        if let Some(earlier) = self.valid_token_of(id) {
            self.revoke_token(context, earlier)?;
        }
        self.put_user(User { id, name: name.to_owned(), token: Some(create.token), extensions: Extensions::default() });
        Ok(created)
    }

    fn invite_user(
        &mut self,
        context: Context,
        create: &CreateToken,
        name: &str,
        account: Option<&str>,
        team: Option<&str>,
    ) -> Result {
        // A refused command must change nothing, so check the account and the team before the token is created.
        check_account(account)?;
        if let Some(team) = team {
            self.check_team_has_space(team, self.user_named(name))?;
        }

        let is_repeated = self.token(create.token).is_some();
        let created = self.create_named_token(context, create, name)?;
        let Some(user) = self.user_named(name).filter(|_| !is_repeated) else { return Ok(created) };

        if account.is_some() {
            self.set_account(user, account)?;
        }
        if let Some(team) = team {
            self.set_member(team, user, true)?;
            self.set_default_team(user, Some(team))?;
        }
        Ok(created)
    }

    fn rename_user(&mut self, context: Context, id: UserId, name: &str) -> Result {
        check_user_name(name)?;
        self.check_user_exists(id)?;

        let old = self.users.get(&id);
        if old.is_some_and(|old| old.name == name) {
            return Ok(Outcome::Unchanged);
        }

        let token = old.and_then(|old| old.token);
        // If another user has the name, take it over, provided that this user never enrolled and has no valid token.
        if let Some(other) = self.user_named(name).filter(|other| *other != id) {
            check(self.enrolled_user(other).is_none(), "name", UNUSED_NAME)?;
            check(
                self.valid_token_of(other).is_none(),
                "name",
                "a name that no valid token has; revoke the token first",
            )?;
            self.delete_user(other);
        }
        if self.enrolled_user(id).is_none() {
            self.delete_user(id);
        }

        self.put_user(User { id, name: name.to_owned(), token, extensions: Extensions::default() });
        self.emit(&Event::UserRenamed { user: id, name: name.to_owned(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Whether a user has enrolled with this id, or has been issued a token for it.
    fn is_user(&self, id: UserId) -> bool {
        self.users.contains(&id) || self.enrolled_user(id).is_some()
    }

    pub(in crate::apply) fn check_user_exists(&self, id: UserId) -> Result<()> {
        if self.is_user(id) { Ok(()) } else { Err(Refusal::UnknownUser { user: id }) }
    }

    /// The token with which a user who has not enrolled can still do so.
    fn valid_token_of(&self, user: UserId) -> Option<TokenId> {
        let token = self.token(self.users.get(&user)?.token?)?;
        (token.revoked_at.is_none() && token.expires_at > self.stamp()).then_some(token.id)
    }

    fn put_restricted(&mut self, context: Context, put: &PutSecret, users: &[UserId]) -> Result {
        let users = self.users_after_put(&put.name, users)?;

        let version = |state: &Self| state.secret_named(&put.name).map(|secret| secret.id);
        let before = version(self);
        let outcome = self.put_secret(context, put)?;
        // Set the users only if a new version was stored. A repeated command must not undo a later change of the users.
        if version(self) != before {
            self.restrict_secret(context, &put.name, &users);
        }
        Ok(outcome)
    }

    /// The users of a secret after a put that names `added`. A secret for everybody becomes restricted like a new one.
    pub(in crate::apply) fn users_after_put(&self, name: &str, added: &[UserId]) -> Result<Vec<UserId>> {
        self.check_users(added)?;
        if added.is_empty() || self.feature_level() < ADMINISTRATORS_LEVEL {
            return Ok(added.to_vec());
        }

        let users = distinct(&[self.secret_users(name).unwrap_or(&[ADMINISTRATORS]), added].concat());
        check_count(&users)?;
        Ok(users)
    }

    fn set_secret_users(&mut self, context: Context, name: &str, change: &UsersChange) -> Result {
        if self.secret_named(name).is_none() {
            return Err(Refusal::Unknown { object: format!("secret {name}") });
        }

        let users = match (change, self.secret_users(name)) {
            (UsersChange::Everybody, _) => return Ok(self.replace_secret_users(context, name, None)),
            (UsersChange::Only(users), _) => {
                self.check_users(users)?;
                users.clone()
            }
            (UsersChange::Allow(added), Some(users)) => {
                self.check_users(added)?;
                let users = distinct(&[users, added.as_slice()].concat());
                check_count(&users)?;
                users
            }
            (UsersChange::Deny(denied), Some(users)) => {
                users.iter().copied().filter(|user| !denied.contains(user)).collect()
            }
            // The secret is open to all users, so it has no list to change. Starting one would lock out all other
            // users.
            (UsersChange::Allow(_) | UsersChange::Deny(_), None) => {
                let expected =
                    format!("a restricted secret, and {name} is for everybody; `secret allow --only` restricts it");
                return Err(Refusal::Invalid { field: "name".to_owned(), expected });
            }
        };

        Ok(self.restrict_secret(context, name, &users))
    }

    /// Checks the users and teams to which a command grants a secret.
    fn check_users(&self, users: &[UserId]) -> Result<()> {
        check_count(users)?;
        let is_group = |id: UserId| {
            self.team_with_id(id).is_some() || (id == ADMINISTRATORS && self.feature_level() >= ADMINISTRATORS_LEVEL)
        };
        users.iter().filter(|id| !is_group(**id)).try_for_each(|user| self.check_user_exists(*user))
    }

    /// Restricts a secret, so that only these users and teams may use it.
    pub(in crate::apply) fn restrict_secret(&mut self, context: Context, name: &str, users: &[UserId]) -> Outcome {
        self.replace_secret_users(context, name, Some(distinct(users)))
    }

    fn replace_secret_users(&mut self, context: Context, name: &str, users: Option<Vec<UserId>>) -> Outcome {
        if self.secret_users(name) == users.as_deref() {
            return Outcome::Unchanged;
        }

        self.put_secret_users(name, users);
        self.emit(&Event::SecretUsersSet { name: name.to_owned(), by: context.caller });
        Outcome::Done
    }

    pub(in crate::apply) fn set_rights(&mut self, context: Context, rights: Rights) -> Result {
        check(rights != Rights::Shared || self.feature_level() < CONFINEMENT_LEVEL, "rights", "private or owners")?;
        if self.rights() == rights {
            return Ok(Outcome::Unchanged);
        }

        self.put_rights(rights);
        self.emit(&Event::RightsSet { rights, by: context.caller });
        Ok(Outcome::Done)
    }

    /// Permanently revokes a user or an administrator. The tokens that the user created are revoked too, or the user
    /// could enroll again with one. Nodes, agents and users that have already enrolled with those tokens stay valid.
    /// The user's running attempts continue, but from [`HANDOVER_LEVEL`] on no new attempt starts.
    pub(in crate::apply) fn revoke_user(&mut self, context: Context, user: UserId) -> Result {
        // The id may be enrolled as a user, as an administrator or as both, so revoke both identities.
        let roles = [Caller::User(user), Caller::Admin(user)];
        if roles.iter().all(|role| self.identity(*role).is_none()) {
            return Err(Refusal::UnknownUser { user });
        }
        let active_roles: Vec<_> = roles.into_iter().filter(|role| !self.is_revoked(*role)).collect();
        if active_roles.is_empty() {
            return Ok(Outcome::Unchanged);
        }

        let is_other_admin =
            |party: Caller| matches!(party, Caller::Admin(id) if id != user) && !self.is_revoked(party);
        if active_roles.contains(&Caller::Admin(user))
            && !self.user_identities().any(|identity| is_other_admin(identity.caller))
        {
            return Err(Refusal::LastAdministrator);
        }

        for role in active_roles {
            self.revoke(role, self.stamp());
            self.emit(&Event::UserRevoked { user: role, by: context.caller });
            self.pause_schedules_of(role, context.caller);
            if self.feature_level() >= HANDOVER_LEVEL {
                self.hold_all(context.caller, |job| job.owner == role);
            }
        }

        let created_tokens = self.tokens().filter(|token| roles.contains(&token.created_by));
        for token in created_tokens.map(|token| token.id).collect::<Vec<_>>() {
            self.revoke_token(context, token)?;
        }
        Ok(Outcome::Done)
    }
}

pub(in crate::apply) fn distinct(users: &[UserId]) -> Vec<UserId> {
    users.iter().copied().collect::<BTreeSet<_>>().into_iter().collect()
}

fn check_count(users: &[UserId]) -> Result<()> {
    Ok(check(users.len() <= MAX_SECRET_USERS, "users", "at most 150 users of one secret")?)
}
