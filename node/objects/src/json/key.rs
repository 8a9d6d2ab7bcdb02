//! API keys, with which programs call the HTTP API on behalf of a user.

use hodei_proto::v1::{self, KeyScope};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    clock,
    text::{party, time},
};

/// An API key, without its secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct ApiKey {
    /// The key's id, a UUID.
    pub id: String,
    /// Its name.
    pub name: String,
    /// What it may do: `read`, `user` or `admin`.
    pub scope: &'static str,
    /// `valid`, `expired`, `revoked` or `owner_revoked`.
    pub state: &'static str,
    /// The person for whom it acts, as `role/id`.
    pub owner: Option<String>,
    /// That user's name.
    pub owner_name: Option<String>,
    /// When it was created.
    pub created_at: Option<String>,
    /// When it expires.
    pub expires_at: Option<String>,
    /// When it was revoked.
    pub revoked_at: Option<String>,
}

/// A key that was created just now. It has a secret and therefore no `Debug`.
#[derive(Serialize, ToSchema)]
pub struct CreatedKey {
    /// The key's id, a UUID.
    pub id: String,
    /// The key itself. It is shown only once.
    pub key: String,
    /// Its name.
    pub name: String,
    /// What it may do: `read`, `user` or `admin`.
    pub scope: &'static str,
    /// When it expires.
    pub expires_at: Option<String>,
}

impl From<&v1::ApiKey> for ApiKey {
    fn from(key: &v1::ApiKey) -> Self {
        Self {
            id: key.id.clone(),
            name: key.name.clone(),
            scope: match key.scope() {
                KeyScope::Unspecified => "unknown",
                KeyScope::Read => "read",
                KeyScope::User => "user",
                KeyScope::Admin => "admin",
            },
            state: state(key),
            owner: key.owner.as_ref().map(party),
            owner_name: super::name(key.owner.as_ref()),
            created_at: time(key.created_at_ms),
            expires_at: time(key.expires_at_ms),
            revoked_at: time(key.revoked_at_ms),
        }
    }
}

fn state(key: &v1::ApiKey) -> &'static str {
    if key.revoked_at_ms != 0 {
        "revoked"
    } else if key.owner_revoked {
        "owner_revoked"
    } else if key.expires_at_ms <= clock::unix_seconds() * 1000 {
        "expired"
    } else {
        "valid"
    }
}
