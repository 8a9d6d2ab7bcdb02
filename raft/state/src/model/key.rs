//! The rows of API keys, by which programs without a client certificate act on behalf of a user.
//!
//! The state holds only the hash of a key's secret. A key acts for its owner, can do at most what its scope says, and
//! ends with its owner. A key that another key has created names that key as its parent, and outlives it.

use serde::{Deserialize, Serialize};

use super::ids::{Caller, KeyId, Millis};
use crate::format::more::{RowMore, row_fields};

/// Maximum number of keys that one person may have at a time.
pub const MAX_KEYS: usize = 100;
/// The feature level from which on keys have parents.
pub const PARENT_LEVEL: u32 = 5;

/// What a key may do. Each scope includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Look at everything that a user may see.
    Read,
    User,
    Admin,
}

impl Scope {
    /// Its name: `read`, `user` or `admin`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::User => "user",
            Self::Admin => "admin",
        }
    }

    /// The widest scope that a person may give a key; `None` if the caller is no person.
    #[must_use]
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
    /// SHA-256 of its secret.
    pub secret: [u8; 32],
    /// Its name, for people.
    pub name: String,
    pub scope: Scope,
    /// The person for whom it acts.
    pub owner: Caller,
    pub created_at: Millis,
    pub expires_at: Millis,
    pub revoked_at: Option<Millis>,
    pub more: RowMore<Self>,
}

row_fields!(ApiKey {
    /// The key that created this one. When that key is forgotten, its own parent takes its place.
    1, level 5, pub PARENT: KeyId => parent;
});

impl ApiKey {
    /// How long a key is kept after its end: seven days. During this time, whoever uses it learns why it is refused.
    pub const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

    /// When the key is deleted.
    #[must_use]
    pub fn forgotten_at(&self) -> Millis {
        self.revoked_at.map_or(self.expires_at, |revoked| revoked.min(self.expires_at)).plus(Self::RETENTION_MS)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyRefusal {
    /// The cluster knows no such key, or has forgotten it.
    #[error("this API key is unknown to the cluster")]
    Unknown,
    #[error("this API key has expired")]
    Expired { at: Millis },
    #[error("this API key was revoked")]
    Revoked { at: Millis },
    /// The person for whom the key acts was revoked.
    #[error("the owner of this API key, {owner}, was revoked")]
    OwnerRevoked { owner: Caller },
}
