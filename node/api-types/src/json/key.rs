//! API keys, with which programs call the HTTP API on behalf of a user.

use hodei_proto::v1::{self, KeyScope};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    clock,
    text::{role_and_id, time},
};

view! {
    /// An API key, without its secret.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct ApiKey from key: &v1::ApiKey {
        /// The key's id, a UUID.
        pub id: String,
        /// Its name.
        pub name: String,
        /// The key's scope: `read`, `user` or `admin`.
        pub scope: &'static str = match key.scope() {
            KeyScope::Unspecified => "unknown",
            KeyScope::Read => "read",
            KeyScope::User => "user",
            KeyScope::Admin => "admin",
        },
        /// `valid`, `expired`, `revoked` or `owner_revoked`.
        pub state: &'static str = state(key),
        /// The user on whose behalf the key acts, as `role/id`.
        pub owner: Option<String> = key.owner.as_ref().map(role_and_id),
        /// The name of the user in `owner`.
        pub owner_name: Option<String> = super::name(key.owner.as_ref()),
        /// When it was created.
        pub created_at: Option<String> = time(key.created_at_ms),
        /// When it expires.
        pub expires_at: Option<String> = time(key.expires_at_ms),
        /// When it was revoked.
        pub revoked_at: Option<String> = time(key.revoked_at_ms),
        /// The key that created this key. If that key has been deleted, its parent takes its place.
        pub parent_id: Option<String> = Some(key.parent_id.clone()).filter(|id| !id.is_empty()),
    }
}

/// A key that was revoked.
#[derive(Debug, Serialize, ToSchema)]
pub struct RevokedKey {
    /// The key's id, a UUID.
    pub id: String,
    /// The keys that were created with this key, directly or indirectly, and were valid before the request. `state`
    /// says whether they still are.
    pub descendants: Vec<ApiKey>,
}

/// A newly created key, including its secret.
// No `Debug`, so that the secret cannot be logged.
#[derive(Serialize, ToSchema)]
pub struct CreatedKey {
    /// The key's id, a UUID.
    pub id: String,
    /// The key itself. It is shown only once.
    pub key: String,
    /// Its name.
    pub name: String,
    /// The key's scope: `read`, `user` or `admin`.
    pub scope: &'static str,
    /// When it expires.
    pub expires_at: Option<String>,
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
