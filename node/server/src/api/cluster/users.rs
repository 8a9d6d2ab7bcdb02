//! Lists users and administrators, and revokes them.

use hodei_objects::convert::to_proto;
use hodei_proto::v1::{ListUsersRequest, ListUsersResponse, RevokeUserRequest, RevokeUserResponse, User};
use hodei_state::{command::Command, ids::Caller, more::More, registry::Identity};
use tonic::Status;

use super::Cluster;
use crate::{api::Call, definitions, describe, error, size};

impl Cluster {
    /// Lists users and administrators, in pages.
    ///
    /// # Errors
    /// Bad input, no quorum.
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
            size::page(people, usize::MAX, |person| user(person), |person| person.who.to_string());
        Ok(ListUsersResponse { users, position: Some(describe::position(view.position)), next_page_token })
    }

    /// Revokes a user or an administrator.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum.
    pub async fn revoke_user(&self, call: Call, request: RevokeUserRequest) -> Result<RevokeUserResponse, Status> {
        let person = request.id.parse().map_err(|_| error::invalid("id", "a user's UUID"))?;
        let command = Command::RevokePerson { person, more: More::default() };
        let before = self.handle.view().state;
        let (_, position) = self.commit(call, command).await?;
        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(RevokeUserResponse { position: Some(position), warnings })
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

fn user(person: &Identity) -> User {
    User {
        identity: Some(to_proto::identity(&person.who)),
        enrolled_at_ms: to_proto::ms(person.issued_at),
        revoked_at_ms: person.revoked_at.map_or(0, to_proto::ms),
    }
}
