//! Lists, renames and revokes users and administrators, and sets their accounts, default teams and rights.

use std::collections::BTreeSet;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{
    to_proto,
    users::{self, id_digits},
};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{
    ListUsersRequest, ListUsersResponse, RenameUserRequest, RenameUserResponse, RevokeUserRequest, RevokeUserResponse,
    SetAccountRequest, SetAccountResponse, SetDefaultTeamRequest, SetDefaultTeamResponse, SetRightsRequest,
    SetRightsResponse, TransferWorkRequest, TransferWorkResponse, User,
};
use hodei_state::{
    State,
    command::{AccessCommand, Command},
    ids::Caller,
    more::More,
    registry::Identity,
    team::HANDOVER_LEVEL,
};
use tonic::{Code, Status};

use super::Cluster;
use crate::{
    api::{Call, find},
    definitions, describe, error, size,
};

impl Cluster {
    /// Lists users and administrators, in pages.
    ///
    /// # Errors
    /// Bad input, no quorum.
    #[boxed]
    pub async fn list_users(&self, call: Call, request: ListUsersRequest) -> Result<ListUsersResponse, Status> {
        let after = match request.page_token.as_str() {
            "" => None,
            token => {
                Some(caller(token).ok_or_else(|| error::invalid("page_token", "a token from a previous response"))?)
            }
        };
        let view = call.view(&self.handle, false).await?;
        let people = view.state.people().filter(|person| after.is_none_or(|after| person.who > after));
        let (users, next_page_token) =
            size::page(people, usize::MAX, |person| user(&view.state, person), |person| person.who.to_string());
        Ok(ListUsersResponse { users, position: Some(describe::position(view.position)), next_page_token })
    }

    /// Revokes a user or an administrator.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum.
    pub async fn revoke_user(&self, call: Call, request: RevokeUserRequest) -> Result<RevokeUserResponse, Status> {
        let before = call.view(&self.handle, false).await?.state;
        let person = find::user(&before, &request.id, "id").map_err(|status| match status.code() {
            Code::NotFound if id_digits(&request.id).is_none() => {
                error::invalid("id", format!("a name or an id from `user list`, not {:?}", request.id))
            }
            _ => status,
        })?;
        if before.person(person).is_none() {
            let why = format!("{} has not enrolled; revoke the token with `hodei-node token revoke`", request.id);
            return Err(error::failed_precondition(why));
        }
        let command = Command::RevokePerson { person, more: More::default() };
        let (_, position) = self.commit(call, command).await?;
        let mut warnings = definitions::warnings(&self.handle, &before, &position).await;
        let state = before.clone();
        let has_jobs = move || {
            state.jobs_newest_first(None).any(|job| job.owner.user() == Some(person) && !job.state.is_terminal())
        };
        if spawn_blocking(has_jobs).await.unwrap_or(true) {
            let fate = if before.feature_level() >= HANDOVER_LEVEL {
                "running jobs continue, and waiting ones are held until you release or cancel them"
            } else {
                "jobs continue, but no further attempt gets a secret"
            };
            warnings.push(format!("the user's {fate}: see `hodei-node job list --user {person}`"));
        }
        Ok(RevokeUserResponse { position: Some(position), warnings, user: Some(users::user(&before, person)) })
    }

    /// Gives a user or an administrator a name.
    ///
    /// # Errors
    /// No such user, the name is invalid or taken, no quorum.
    #[boxed]
    pub async fn rename_user(&self, call: Call, request: RenameUserRequest) -> Result<RenameUserResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let command = AccessCommand::RenameUser { user, name: request.name.clone(), more: More::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        let user = hodei_proto::v1::Identity { name: request.name, ..users::user(&state, user) };
        Ok(RenameUserResponse { user: Some(user), position: Some(position) })
    }

    /// Binds a user to a Unix account, or to none.
    ///
    /// # Errors
    /// No such user, bad input, no quorum.
    #[boxed]
    pub async fn set_account(&self, call: Call, request: SetAccountRequest) -> Result<SetAccountResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let account = Some(request.account).filter(|account| !account.is_empty());
        let (_, position) =
            self.commit(call, AccessCommand::SetAccount { user, account, more: More::default() }.into()).await?;
        Ok(SetAccountResponse { user: Some(users::user(&state, user)), position: Some(position) })
    }

    /// Sets or removes the team that a user's jobs are charged to by default.
    ///
    /// # Errors
    /// No such user or team, no quorum.
    #[boxed]
    pub async fn set_default_team(
        &self,
        call: Call,
        request: SetDefaultTeamRequest,
    ) -> Result<SetDefaultTeamResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let user = find::user(&state, &request.user, "user")?;
        let team = Some(request.team).filter(|team| !team.is_empty());
        let command = AccessCommand::SetDefaultTeam { user, team, more: More::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        Ok(SetDefaultTeamResponse { user: Some(users::user(&state, user)), position: Some(position) })
    }

    /// Gives what a user owns to another one.
    ///
    /// # Errors
    /// No such user, no quorum.
    #[boxed]
    pub async fn transfer_work(
        &self,
        call: Call,
        request: TransferWorkRequest,
    ) -> Result<TransferWorkResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let from = find::user(&state, &request.from, "from")?;
        let to = find::user(&state, &request.to, "to")?;
        let (_, position) =
            self.commit(call, AccessCommand::TransferWork { from, to, more: More::default() }.into()).await?;
        let owner = state.person(from);
        let schedules = state.schedules().filter(|it| Some(it.owner) == owner).map(|it| it.name.clone());
        let templates =
            state.templates().filter(|it| state.template_owner(&it.name) == owner).map(|it| it.name.clone());
        Ok(TransferWorkResponse {
            schedules: sorted(schedules),
            templates: sorted(templates),
            position: Some(position),
        })
    }

    /// Says who may read and change jobs, pipelines, schedules, templates and limits.
    ///
    /// # Errors
    /// Bad input, no quorum.
    #[boxed]
    pub async fn set_rights(&self, call: Call, request: SetRightsRequest) -> Result<SetRightsResponse, Status> {
        let rights = request.rights.parse().map_err(|_| error::invalid("rights", "private, owners or shared"))?;
        let before = call.view(&self.handle, false).await?.state;
        let (_, position) =
            self.commit(call, AccessCommand::SetRights { rights, more: More::default() }.into()).await?;
        let mut warnings = definitions::warnings(&self.handle, &before, &position).await;
        warnings.extend(excluded(&call.view(&self.handle, false).await?.state));
        Ok(SetRightsResponse { position: Some(position), warnings })
    }
}

/// Warnings about the workers and pools that private rights keep from the jobs of users.
fn excluded(state: &State) -> Vec<String> {
    const MAX_NAMED: usize = 20;
    let (workers, pools) = state.excluded_by_private();
    let named = workers.iter().take(MAX_NAMED).filter_map(|id| state.worker(*id)).map(|worker| {
        let id = worker.id;
        let host = &worker.hostname;
        format!("worker {id} ({host}) runs only administrators' jobs: start its agent with --isolate")
    });
    let more = workers.len().saturating_sub(MAX_NAMED);
    let more = (more > 0).then(|| format!("{more} further workers run only administrators' jobs"));
    let pools = pools.into_iter().map(|pool| {
        format!(
            "pool {pool} creates workers only for administrators: give it a provider of dedicated machines, or a --team and a provider of another kind than process"
        )
    });
    named.chain(more).chain(pools).collect()
}

/// Parses `user/ID` or `admin/ID`.
fn caller(text: &str) -> Option<Caller> {
    let (role, id) = text.split_once('/')?;
    let id = id.parse().ok()?;
    match role {
        "user" => Some(Caller::User(id)),
        "admin" => Some(Caller::Admin(id)),
        _ => None,
    }
}

fn user(state: &State, person: &Identity) -> User {
    User {
        identity: Some(to_proto::named(state, &person.who)),
        enrolled_at_ms: to_proto::ms(person.issued_at),
        revoked_at_ms: person.revoked_at.map_or(0, to_proto::ms),
        account: state.account_of(person.who).unwrap_or_default().to_owned(),
        teams: sorted(state.teams().filter(|team| team.has(person.who)).map(|team| team.name.clone())),
        default_team: state.default_team(person.who).unwrap_or_default(),
        keys: if person.revoked_at.is_some() {
            0
        } else {
            state.keys_of(person.who).count().try_into().unwrap_or(u32::MAX)
        },
    }
}

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().collect()
}
