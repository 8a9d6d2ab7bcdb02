//! The keys that seal secrets and the private keys of CAs.
//!
//! Key 1 is created with the cluster. It is on the disk of each node and has no row. Each rotation adds a
//! [`SecretsKey`], so Raft replicates the new key to all nodes, including those that lag or join later:
//!
//! ```text
//! key 1 (on disk) ◄─ row 2 ─► key 2 ◄─ row 3 ─► key 3 (seals)
//! ```
//!
//! The core cannot decrypt anything. It lists the items that are still sealed with an old key
//! ([`crate::State::stale_seals`]), and the leader proposes a [`crate::command::Reseal`] for each. So a new leader can
//! resume a rotation from the state alone.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::Extensions,
    model::ids::{Caller, Millis, SecretId},
};

/// Identifies a secrets key without revealing it.
pub type SecretsKeyId = [u8; 8];

/// The number of the key that the cluster was created with.
pub const FIRST_KEY: u32 = 1;
/// Maximum number of secrets keys. Old keys are never deleted, because a new node gets only the first key and decrypts
/// each later key with the one before it.
pub const MAX_KEYS: u32 = 10_000;

/// An encrypted value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// The key that decrypts `bytes`.
    pub key: SecretsKeyId,
    pub bytes: Vec<u8>,
}

/// Two consecutive keys, each sealed with the other. A node that has either key can decrypt the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLink {
    /// The new key, sealed with the old one.
    pub new: Sealed,
    /// The old key, sealed with the new one.
    pub old: Sealed,
}

impl KeyLink {
    pub fn new_id(&self) -> SecretsKeyId {
        self.old.key
    }

    pub fn old_id(&self) -> SecretsKeyId {
        self.new.key
    }
}

/// A key that a rotation has added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsKey {
    /// Starts at 2, because key 1 has no row.
    pub number: u32,
    /// The id of the request that added the key, for recognising a repeated request.
    pub request: u128,
    pub link: KeyLink,
    pub added_at: Millis,
    pub added_by: Caller,
    pub extensions: Extensions,
}

/// An item that is sealed with a secrets key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SealedItem {
    /// The value of this version of a secret.
    Secret(SecretId),
    /// The private key of the CA with this number.
    CaKey(u32),
}
