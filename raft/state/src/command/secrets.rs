//! The larger commands about secrets.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::format::more::More;
use crate::model::{
    ids::{SecretId, UserId},
    secrets_key::{KeyLink, Sealed, SealedItem},
};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutSecret {
    /// The id of this version, made by the client. The same id again succeeds and changes nothing.
    pub secret: SecretId,
    /// The name by which jobs refer to the secret.
    pub name: String,
    /// Identifies the key that the value is sealed with.
    pub key: [u8; 8],
    /// The value, sealed by the proposer.
    pub sealed: Vec<u8>,
}

impl fmt::Debug for PutSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PutSecret {{ secret: {}, name: {:?}, {} sealed bytes }}", self.secret, self.name, self.sealed.len())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkSecret {
    /// The id of this version, as in [`PutSecret`].
    pub secret: SecretId,
    pub name: String,
    /// As in [`crate::secret_link::SecretLink`].
    pub source: String,
    pub reference: String,
    /// Restricts the secret to these users. `None` keeps who may use it.
    pub users: Option<Vec<UserId>>,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddSecretsKey {
    /// Chosen by the client. The same id again succeeds and changes nothing.
    pub request: u128,
    /// Its old key must be the newest one.
    pub link: KeyLink,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reseal {
    pub item: SealedItem,
    /// The same value, sealed with the newest key.
    pub sealed: Sealed,
    pub more: More,
}
