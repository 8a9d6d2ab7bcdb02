//! `KeyService`: API keys, which let programs without a client certificate act for a user.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{from_proto, keys, to_proto};
use hodei_proto::v1::{
    CreateKeyRequest, CreateKeyResponse, ListKeysRequest, ListKeysResponse, RevokeKeyRequest, RevokeKeyResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    command::{Command, CreateKey},
    extensions::Extensions,
    ids::{Caller, KeyId},
    key::{ApiKey, PARENT_LEVEL, Scope},
    outcome::{Outcome, Refusal},
};
use tonic::Status;

use crate::{
    api::{Call, request::paging},
    describe, error, size,
};

const ADMINISTRATOR_SCOPES: &str = "admin or read, because an administrator's key of scope user could submit nothing under \
                                    private rights. Use the scope admin, or create the key as a plain user";

#[derive(Clone)]
pub struct Keys {
    handle: Handle,
}

impl Keys {
    pub fn new(handle: Handle) -> Self {
        Self { handle }
    }

    /// Creates a key that acts for a caller with a certificate.
    pub async fn create_key(&self, call: Call, request: CreateKeyRequest) -> Result<CreateKeyResponse, Status> {
        self.create_key_with_parent(call, None, request).await
    }

    /// Creates a key for a caller that may have authenticated with the API key `parent`. The calling code must have
    /// checked that the new key's scope is no wider than the parent's.
    #[boxed]
    pub async fn create_key_with_parent(
        &self,
        call: Call,
        parent: Option<KeyId>,
        request: CreateKeyRequest,
    ) -> Result<CreateKeyResponse, Status> {
        let mut create = keys::create(request)?;
        let state = call.view(&self.handle, false).await?.state;
        if create.scope == Scope::User && matches!(call.caller, Caller::Admin(_)) && state.is_private() {
            return Err(error::invalid("scope", ADMINISTRATOR_SCOPES));
        }
        if let Some(parent) = parent.filter(|_| state.feature_level() >= PARENT_LEVEL) {
            create.extensions = create.extensions.with(CreateKey::PARENT, &parent);
        }

        let id = create.key.to_string();
        match call.commit(&self.handle, Command::CreateKey(Box::new(create))).await? {
            (Outcome::KeyCreated { expires_at }, position) => {
                Ok(CreateKeyResponse { id, expires_at_ms: to_proto::ms(expires_at), position: Some(position) })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of creating a key: {other:?}"))),
        }
    }

    /// Lists the caller's keys, or all keys for an administrator. Expired and revoked keys stay listed for a week.
    #[boxed]
    pub async fn list_keys(&self, call: Call, request: ListKeysRequest) -> Result<ListKeysResponse, Status> {
        let after: Option<KeyId> = paging::parse_token(&request.page_token)?;
        let View { state, position } = call.view(&self.handle, false).await?;

        let shown = state.api_keys().filter(|key| call.is_admin() || key.owner == call.caller);
        let shown = shown.filter(|key| after.is_none_or(|after| key.id > after));
        let (keys, next_page_token) =
            size::page(shown, usize::MAX, |key: &&ApiKey| keys::key(&state, key), |key| key.id.to_string());
        Ok(ListKeysResponse { keys, position: Some(describe::position(position)), next_page_token })
    }

    /// Revokes one of the caller's keys, or any key for an administrator, with its descendants: the keys that were
    /// created with it, directly or indirectly.
    ///
    /// # Errors
    /// Bad input, no such key, a key of a wider scope than the caller's, no quorum.
    #[boxed]
    pub async fn revoke_key(&self, call: Call, request: RevokeKeyRequest) -> Result<RevokeKeyResponse, Status> {
        let id: KeyId = from_proto::id(&request.id, "id")?;
        let before = call.view(&self.handle, false).await?.state;
        if !call.is_admin() {
            // A log entry does not carry the scope of the caller's API key, so `apply` cannot check this.
            let own = before.api_key(id).filter(|key| key.owner == call.caller);
            let own = own.ok_or_else(|| error::refusal(&Refusal::UnknownKey { key: id }))?;
            if own.scope == Scope::Admin {
                return Err(error::not_allowed("scope user cannot revoke a key with scope admin"));
            }
        }

        let descendants_revoked = before.feature_level() >= PARENT_LEVEL;
        let extensions = if descendants_revoked {
            Extensions::default().with(Command::DESCENDANTS, &())
        } else {
            Extensions::default()
        };
        let (_, position) = call.commit(&self.handle, Command::RevokeKey { key: id, extensions }).await?;
        call.wait_applied(&self.handle, position).await?;

        // List only the descendants that were usable before this request.
        let after = self.handle.view().state;
        let was_valid =
            |key: &&ApiKey| before.api_key(key.id).is_none_or(|old| before.check_key_use(old, after.stamp()).is_ok());
        let descendants = after.key_descendants(id).into_iter().filter(was_valid);
        let descendants = descendants.map(|key| keys::key(&after, key)).collect();
        Ok(RevokeKeyResponse { position: Some(position), descendants, descendants_revoked })
    }
}
