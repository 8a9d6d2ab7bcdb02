//! The larger command about API keys.

use serde::{Deserialize, Serialize};

use crate::{ids::KeyId, key::Scope, more::More};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateKey {
    /// The key's id, made by the client. A repeated request with the same content succeeds.
    pub key: KeyId,
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// Its name, at most 128 bytes.
    pub name: String,
    /// What the key may do: at most what its owner may do.
    pub scope: Scope,
    /// How long the key is valid, counted from the stamp of the command.
    pub ttl_ms: u64,
    pub more: More,
}
