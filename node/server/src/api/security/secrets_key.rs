//! `SecretsKeyService`, for administrators. A rotation only adds the key. The leader then re-encrypts the secrets
//! ([`crate::secrets::reseal`]).

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{from_proto, to_proto};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{GetSecretsKeyRequest, RotateSecretsKeyRequest, SecretsKeyStatus};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{AddSecretsKey, Command},
    extensions::Extensions,
    ids::SecretId,
    secrets_key::{FIRST_KEY, SealedItem},
};
use tonic::Status;

use crate::{
    api::Call,
    audit, describe, error,
    secrets::{KeyRing, reseal},
};

#[derive(Clone)]
pub struct SecretsKeys {
    handle: Handle,
    key_ring: Arc<KeyRing>,
}

impl SecretsKeys {
    pub fn new(handle: Handle, key_ring: Arc<KeyRing>) -> Self {
        Self { handle, key_ring }
    }

    /// Adds a new secrets key. The request's id makes this idempotent.
    ///
    /// # Errors
    /// Bad input, an upgrade that is not finalized, no quorum.
    #[boxed]
    pub async fn rotate_secrets_key(
        &self,
        call: Call,
        request: RotateSecretsKeyRequest,
    ) -> Result<SecretsKeyStatus, Status> {
        audit::record_object(|| Some("secrets-key".to_owned()));
        let SecretId(request) = from_proto::id(&request.id, "id")?;

        let mut view = call.view(&self.handle, false).await?;
        loop {
            let link = self.key_ring.next_key(&view.state).map_err(error::internal)?;
            let add = AddSecretsKey { request, link, extensions: Extensions::default() };
            let added = call.commit(&self.handle, Command::AddSecretsKey(Box::new(add))).await;

            let before = number(&view.state);
            view = match (added, call.view(&self.handle, false).await) {
                (Ok(_), Ok(view)) => return self.status(view).await,
                // The key is committed, so the error must not claim that nothing happened. The client will retry.
                (Ok(_), Err(status)) => return Err(error::outcome_unknown(status.message())),
                // Another rotation came first.
                (Err(_), Ok(view)) if number(&view.state) > before => view,
                (Err(status), _) => return Err(status),
            };
        }
    }

    /// Shows the newest secrets key, and how many secrets and CA keys are already encrypted with it.
    #[boxed]
    pub async fn get_secrets_key(&self, call: Call, _: GetSecretsKeyRequest) -> Result<SecretsKeyStatus, Status> {
        self.status(call.view(&self.handle, false).await?).await
    }

    /// Computes the key's status on a blocking thread, because that may decrypt up to 16 MiB of secrets.
    async fn status(&self, view: View) -> Result<SecretsKeyStatus, Status> {
        let key_ring = self.key_ring.clone();
        let position = describe::position(view.position);
        let status = spawn_blocking(move || status(&key_ring, &view.state)).await.map_err(error::internal)?;
        Ok(SecretsKeyStatus { position: Some(position), ..status })
    }
}

fn number(state: &State) -> u32 {
    state.newest_secrets_key().map_or(FIRST_KEY, |key| key.number)
}

fn status(key_ring: &KeyRing, state: &State) -> SecretsKeyStatus {
    let newest = state.newest_secrets_key();
    let mut status = SecretsKeyStatus {
        number: number(state),
        rotated_at_ms: newest.map_or(0, |key| to_proto::ms(key.added_at)),
        rotated_by: newest.map(|key| to_proto::named_identity(state, &key.added_by)),
        ..SecretsKeyStatus::default()
    };

    for (item, key) in state.seals() {
        let is_current = newest.is_none_or(|newest| newest.link.new_id() == key);
        match item {
            SealedItem::Secret(_) if is_current => status.secrets += 1,
            SealedItem::CaKey(_) if is_current => status.ca_keys += 1,
            _ if key_ring.resealed(state, item).is_ok() => status.pending += 1,
            _ => status.unreadable.push(reseal::describe(state, item)),
        }
    }
    status
}
