//! The rows of API keys, by which programs without a client certificate act on behalf of a user.
//!
//! The state holds only the hash of a key's secret. A key acts for its owner within its scope, and stops working when
//! the owner is revoked. A key that was created with another key records that key as its parent. It is revoked with its
//! parent, but may expire later.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields},
    model::ids::{Caller, KeyId, Millis},
};

/// Maximum number of keys that one user may have at a time.
pub const MAX_KEYS: usize = 100;
/// The feature level of [`ApiKey::PARENT`].
pub const PARENT_LEVEL: u32 = 5;

/// What a key may do. Each scope includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Read-only access to everything that a user may see.
    Read,
    User,
    Admin,
}

impl Scope {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::User => "user",
            Self::Admin => "admin",
        }
    }

    /// The widest scope that `owner` may give a key; `None` for nodes and agents.
    pub fn widest(owner: Caller) -> Option<Self> {
        match owner {
            Caller::User(_) => Some(Self::User),
            Caller::Admin(_) => Some(Self::Admin),
            Caller::Node(_) | Caller::Agent(_) => None,
        }
    }
}

impl std::str::FromStr for Scope {
    type Err = UnknownScope;

    fn from_str(text: &str) -> Result<Self, UnknownScope> {
        [Self::Read, Self::User, Self::Admin].into_iter().find(|scope| scope.as_str() == text).ok_or(UnknownScope)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected read, user or admin")]
pub struct UnknownScope;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    pub id: KeyId,
    /// SHA-256 of the key's secret.
    pub secret_hash: [u8; 32],
    /// The display name.
    pub name: String,
    pub scope: Scope,
    /// The user on whose behalf the key acts.
    pub owner: Caller,
    pub created_at: Millis,
    pub expires_at: Millis,
    pub revoked_at: Option<Millis>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(ApiKey {
    /// The key that created this one. When the parent is deleted, the grandparent takes its place.
    1, level 5, pub PARENT: KeyId => parent;
});

impl ApiKey {
    /// How long an expired or revoked key is kept, so that callers learn why it is refused: seven days.
    pub const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

    /// When the key is deleted.
    pub fn retained_until(&self) -> Millis {
        self.revoked_at.map_or(self.expires_at, |revoked| revoked.min(self.expires_at)).plus(Self::RETENTION_MS)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyRefusal {
    /// The key has never existed, or its row was deleted.
    #[error("this API key is unknown to the cluster")]
    Unknown,
    #[error("this API key has expired")]
    Expired { at: Millis },
    #[error("this API key was revoked")]
    Revoked { at: Millis },
    #[error("the owner of this API key, {owner}, was revoked")]
    OwnerRevoked { owner: Caller },
}
