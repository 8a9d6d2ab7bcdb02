//! `KeyService`: API keys, by which programs without a client certificate act for a person.

use async_recursion::async_recursion as boxed;
use hodei_objects::convert::{from_proto, keys, to_proto};
use hodei_proto::v1::{
    CreateKeyRequest, CreateKeyResponse, ListKeysRequest, ListKeysResponse, RevokeKeyRequest, RevokeKeyResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{command::Command, ids::KeyId, key::ApiKey, more::More, outcome::Outcome};
use tonic::Status;

use super::Call;
use crate::{describe, error, size};

#[derive(Clone)]
pub struct Keys {
    handle: Handle,
}

impl Keys {
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self { handle }
    }

    /// Creates a key that acts for the caller. Whoever serves a caller that shows a key itself must first check that the
    /// new key's scope is not wider than that of the shown one.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum.
    #[boxed]
    pub async fn create_key(&self, call: Call, request: CreateKeyRequest) -> Result<CreateKeyResponse, Status> {
        let create = keys::create(request)?;
        let id = create.key.to_string();
        match call.commit(&self.handle, Command::CreateKey(Box::new(create))).await? {
            (Outcome::KeyCreated { expires_at }, position) => {
                Ok(CreateKeyResponse { id, expires_at_ms: to_proto::ms(expires_at), position: Some(position) })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of creating a key: {other:?}"))),
        }
    }

    /// Lists the caller's keys, or all keys if the caller is an administrator. Keys that have ended are listed for a week.
    ///
    /// # Errors
    /// Bad input, no quorum.
    #[boxed]
    pub async fn list_keys(&self, call: Call, request: ListKeysRequest) -> Result<ListKeysResponse, Status> {
        let after: Option<KeyId> = match request.page_token.as_str() {
            "" => None,
            token => Some(token.parse().map_err(|_| error::invalid("page_token", "a token from a previous response"))?),
        };
        let View { state, position } = call.view(&self.handle, false).await?;
        let shown = state.api_keys().filter(|key| call.is_admin() || key.owner == call.caller);
        let shown = shown.filter(|key| after.is_none_or(|after| key.id > after));
        let (keys, next_page_token) =
            size::page(shown, usize::MAX, |key: &&ApiKey| keys::key(&state, key), |key| key.id.to_string());
        Ok(ListKeysResponse { keys, position: Some(describe::position(position)), next_page_token })
    }

    /// Revokes a key of the caller, or any key if the caller is an administrator.
    ///
    /// # Errors
    /// Bad input, no such key, no quorum.
    #[boxed]
    pub async fn revoke_key(&self, call: Call, request: RevokeKeyRequest) -> Result<RevokeKeyResponse, Status> {
        let command = Command::RevokeKey { key: from_proto::id(&request.id, "id")?, more: More::default() };
        let (_, position) = call.commit(&self.handle, command).await?;
        Ok(RevokeKeyResponse { position: Some(position) })
    }
}
