//! Lists, renames and revokes users and administrators, and sets their rights.

use async_recursion::async_recursion as boxed;
use hodei_objects::convert::{
    to_proto,
    users::{self, id_digits},
};
use hodei_proto::v1::{
    ListUsersRequest, ListUsersResponse, RenameUserRequest, RenameUserResponse, RevokeUserRequest, RevokeUserResponse,
    SetRightsRequest, SetRightsResponse, User,
};
use hodei_state::{
    State,
    command::{AccessCommand, Command},
    ids::Caller,
    more::More,
    registry::Identity,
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
        if tokio::task::spawn_blocking(has_jobs).await.unwrap_or(true) {
            warnings.push(format!(
                "the user's jobs continue, and get the secrets that are for everybody: see `hodei-node job list --user {person}`"
            ));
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

    /// Says who may change jobs, pipelines, schedules, templates and limits.
    ///
    /// # Errors
    /// Bad input, no quorum.
    #[boxed]
    pub async fn set_rights(&self, call: Call, request: SetRightsRequest) -> Result<SetRightsResponse, Status> {
        let rights = request.rights.parse().map_err(|_| error::invalid("rights", "owners or shared"))?;
        let before = call.view(&self.handle, false).await?.state;
        let (_, position) =
            self.commit(call, AccessCommand::SetRights { rights, more: More::default() }.into()).await?;
        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(SetRightsResponse { position: Some(position), warnings })
    }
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
    }
}
