//! Lists, renames and revokes users and administrators, and sets their accounts, addresses, default teams and rights.

use std::collections::BTreeSet;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{
    to_proto,
    users::{self, id_digits},
};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{
    ListUsersRequest, ListUsersResponse, RenameUserRequest, RenameUserResponse, RevokeUserRequest, RevokeUserResponse,
    SetAccountRequest, SetAccountResponse, SetDefaultTeamRequest, SetDefaultTeamResponse, SetEmailRequest,
    SetEmailResponse, SetRightsRequest, SetRightsResponse, TransferWorkRequest, TransferWorkResponse, User,
};
use hodei_state::{
    State,
    access::UnknownRights,
    command::{AccessCommand, Command},
    extensions::Extensions,
    ids::Caller,
    registry::Identity,
    team::HANDOVER_LEVEL,
};
use tonic::{Code, Status};

use super::Cluster;
use crate::{
    api::{
        Call,
        request::{find, paging},
    },
    definitions, describe, error, size,
};

impl Cluster {
    /// Lists users and administrators, in pages.
    #[boxed]
    pub async fn list_users(&self, call: Call, request: ListUsersRequest) -> Result<ListUsersResponse, Status> {
        let after = paging::parse_token_with(&request.page_token, parse_caller)?;
        let view = call.view(&self.handle, false).await?;

        let identities = view.state.user_identities().filter(|user| after.is_none_or(|after| user.caller > after));
        let (users, next_page_token) =
            size::page(identities, usize::MAX, |user| describe_user(&view.state, user), |user| user.caller.to_string());
        Ok(ListUsersResponse { users, position: Some(describe::position(view.position)), next_page_token })
    }

    /// Revokes a user or an administrator.
    pub async fn revoke_user(&self, call: Call, request: RevokeUserRequest) -> Result<RevokeUserResponse, Status> {
        let before = call.view(&self.handle, false).await?.state;
        let user = find::user(&before, &request.id, "id").map_err(|status| match status.code() {
            Code::NotFound if id_digits(&request.id).is_none() => {
                error::invalid("id", format!("a name or an id from `user list`, not {:?}", request.id))
            }
            _ => status,
        })?;
        if before.enrolled_user(user).is_none() {
            let reason = format!("{} has not enrolled; revoke the token with `hodei-node token revoke`", request.id);
            return Err(error::failed_precondition(reason));
        }

        let command = Command::RevokeUser { user, extensions: Extensions::default() };
        let (_, position) = self.commit(call, command).await?;

        let mut warnings = definitions::warnings(&self.handle, &before, &position).await;
        let state = before.clone();
        let has_jobs =
            move || state.jobs_newest_first(None).any(|job| job.owner.user() == Some(user) && !job.state.is_terminal());
        if spawn_blocking(has_jobs).await.unwrap_or(true) {
            let consequence = if before.feature_level() >= HANDOVER_LEVEL {
                "running jobs continue, and waiting ones are held until you release or cancel them"
            } else {
                "jobs continue, but no further attempt gets a secret"
            };
            warnings.push(format!("the user's {consequence}: see `hodei-node job list --user {user}`"));
        }
        Ok(RevokeUserResponse { position: Some(position), warnings, user: Some(users::user(&before, user)) })
    }

    /// Gives a user or an administrator a name.
    ///
    /// # Errors
    /// No such user, the name is invalid or taken, no quorum.
    #[boxed]
    pub async fn rename_user(&self, call: Call, request: RenameUserRequest) -> Result<RenameUserResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let command = AccessCommand::RenameUser { user, name: request.name.clone(), extensions: Extensions::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        let user = hodei_proto::v1::Identity { name: request.name, ..users::user(&state, user) };
        Ok(RenameUserResponse { user: Some(user), position: Some(position) })
    }

    /// Sets or clears a user's Unix account.
    #[boxed]
    pub async fn set_account(&self, call: Call, request: SetAccountRequest) -> Result<SetAccountResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let account = Some(request.account).filter(|account| !account.is_empty());
        let (_, position) = self
            .commit(call, AccessCommand::SetAccount { user, account, extensions: Extensions::default() }.into())
            .await?;
        Ok(SetAccountResponse { user: Some(users::user(&state, user)), position: Some(position) })
    }

    /// Sets or removes the team that a user's jobs are charged to by default.
    #[boxed]
    pub async fn set_default_team(
        &self,
        call: Call,
        request: SetDefaultTeamRequest,
    ) -> Result<SetDefaultTeamResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let team = Some(request.team).filter(|team| !team.is_empty());
        let command = AccessCommand::SetDefaultTeam { user, team, extensions: Extensions::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        Ok(SetDefaultTeamResponse { user: Some(users::user(&state, user)), position: Some(position) })
    }

    /// Sets or removes the address for a user's notifications.
    ///
    /// # Errors
    /// No such user, an invalid address, no quorum.
    #[boxed]
    pub async fn set_email(&self, call: Call, request: SetEmailRequest) -> Result<SetEmailResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let email = Some(request.email).filter(|email| !email.is_empty());
        let command = AccessCommand::SetEmail { user, email, extensions: Extensions::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        Ok(SetEmailResponse { user: Some(users::user(&state, user)), position: Some(position) })
    }

    /// Transfers the objects that one user owns to another user.
    #[boxed]
    pub async fn transfer_work(
        &self,
        call: Call,
        request: TransferWorkRequest,
    ) -> Result<TransferWorkResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let from = find::user(&state, &request.from, "from")?;
        let to = find::user(&state, &request.to, "to")?;
        let (_, position) = self
            .commit(call, AccessCommand::TransferWork { from, to, extensions: Extensions::default() }.into())
            .await?;

        let owner = state.enrolled_user(from);
        let schedules = state.schedules().filter(|schedule| Some(schedule.owner) == owner);
        let templates = state.templates().filter(|template| state.template_owner(&template.name) == owner);
        Ok(TransferWorkResponse {
            schedules: sorted(schedules.map(|schedule| schedule.name.clone())),
            templates: sorted(templates.map(|template| template.name.clone())),
            position: Some(position),
        })
    }

    /// Sets the rights mode, which decides who may read and change jobs, pipelines, schedules, templates and limits.
    #[boxed]
    pub async fn set_rights(&self, call: Call, request: SetRightsRequest) -> Result<SetRightsResponse, Status> {
        let rights =
            request.rights.parse().map_err(|expected: UnknownRights| error::invalid("rights", expected.to_string()))?;
        let before = call.view(&self.handle, false).await?.state;
        let (_, position) =
            self.commit(call, AccessCommand::SetRights { rights, extensions: Extensions::default() }.into()).await?;

        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(SetRightsResponse { position: Some(position), warnings })
    }
}

/// Says that no worker could run the jobs of a new plain user, or only a team's, and what to do about it.
pub(super) fn missing_worker_warning(state: &State, user: Caller) -> Option<String> {
    if !matches!(user, Caller::User(_)) || state.has_worker_for(user, None) {
        return None;
    }

    let name = state.name_of(user).unwrap_or("this user");
    let mut teams = state.teams().filter(|team| team.has_member(user)).map(|team| &team.name);
    Some(match teams.find(|team| state.has_worker_for(user, Some(team))) {
        Some(team) => {
            format!("only the workers of team {team} can run the jobs of {name}: submit them with --team {team}")
        }
        None => format!(
            "no worker can run the jobs of {name}, because none isolates them. An administrator has three remedies. \
             (1) Run hodei-agent as root. \
             (2) Form a team with `team put TEAM --member {name}`, and run an agent under a Unix account of its own, \
             with a token from `token create --role agent --team TEAM`; then submit with --team TEAM. \
             (3) Create a token with --role admin, which grants all rights; after enrollment, that needs another name"
        ),
    })
}

/// Parses `user/ID` or `admin/ID`.
fn parse_caller(text: &str) -> Option<Caller> {
    let (role, id) = text.split_once('/')?;
    let id = id.parse().ok()?;
    match role {
        "user" => Some(Caller::User(id)),
        "admin" => Some(Caller::Admin(id)),
        _ => None,
    }
}

fn describe_user(state: &State, user: &Identity) -> User {
    let keys = if user.revoked_at.is_some() { 0 } else { state.keys_of(user.caller).count() };
    User {
        identity: Some(to_proto::named_identity(state, &user.caller)),
        enrolled_at_ms: to_proto::ms(user.issued_at),
        revoked_at_ms: user.revoked_at.map_or(0, to_proto::ms),
        account: state.account_of(user.caller).unwrap_or_default().to_owned(),
        teams: sorted(state.teams().filter(|team| team.has_member(user.caller)).map(|team| team.name.clone())),
        default_team: state.default_team(user.caller).unwrap_or_default(),
        email: state.email_of(user.caller).unwrap_or_default(),
        keys: keys.try_into().unwrap_or(u32::MAX),
    }
}

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().collect()
}
