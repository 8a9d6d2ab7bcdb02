//! Converts API keys.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::CreateKey,
    extensions::Extensions,
    ids::KeyId,
    key::{ApiKey, Scope},
};

use super::{
    from_proto::{FieldError, id},
    to_proto::{ms, named_identity, optional_ms},
};

/// Thirty days.
const DEFAULT_TTL_MS: u64 = 30 * 24 * 3_600_000;

/// The command for a new key.
pub fn create(request: v1::CreateKeyRequest) -> Result<CreateKey, FieldError> {
    let scope = match request.scope() {
        v1::KeyScope::Read => Scope::Read,
        v1::KeyScope::User => Scope::User,
        v1::KeyScope::Admin => Scope::Admin,
        v1::KeyScope::Unspecified => return Err(FieldError::new("scope", "read, user or admin")),
    };

    let key: KeyId = id(&request.id, "id")?;
    let secret = request.secret_sha256.try_into().map_err(|_| FieldError::new("secret_sha256", "32 bytes"))?;
    let ttl_ms = if request.ttl_ms == 0 { DEFAULT_TTL_MS } else { request.ttl_ms };
    Ok(CreateKey { key, secret, name: request.name, scope, ttl_ms, extensions: Extensions::default() })
}

/// Converts a key, without the hash of its secret.
pub fn key(state: &State, key: &ApiKey) -> v1::ApiKey {
    v1::ApiKey {
        id: key.id.to_string(),
        name: key.name.clone(),
        scope: scope(key.scope).into(),
        owner: Some(named_identity(state, &key.owner)),
        created_at_ms: ms(key.created_at),
        expires_at_ms: ms(key.expires_at),
        revoked_at_ms: optional_ms(key.revoked_at),
        owner_revoked: state.is_revoked(key.owner),
        parent_id: key.parent().map_or_default(|parent| parent.to_string()),
    }
}

pub fn scope(scope: Scope) -> v1::KeyScope {
    match scope {
        Scope::Read => v1::KeyScope::Read,
        Scope::User => v1::KeyScope::User,
        Scope::Admin => v1::KeyScope::Admin,
    }
}
