//! Seals (encrypts) secrets and the private keys of CAs before they enter the replicated state, and opens them for use.
//! So the state, the Raft log and snapshots never contain their plain values.
//!
//! The first key is created with the cluster. It is in each node's data directory (`pki/secrets.key`, mode 0600), and a
//! joining node gets it when it enrolls. That file never changes. Later keys are in the state, each sealed with the one
//! before it ([`hodei_state::secrets_key`]). So a [`KeyRing`] has all keys of any state that it is given, and a node
//! never has a sealed value before it has its key. After a rotation, the leader re-encrypts everything ([`reseal`]).
//!
//! A sealed value is a random nonce, the ciphertext and a tag (ChaCha20-Poly1305). It is bound to the cluster and to
//! its purpose, such as a secret's name and version, and cannot be opened for any other.

mod key;
pub mod reseal;

use std::{collections::BTreeMap, fmt, sync::Arc};

use hodei_common::token;
use hodei_state::{
    State,
    ids::{ClusterId, SecretId, TokenId, WorkerId},
    secret::Secret,
    secrets_key::{KeyLink, Sealed, SealedItem, SecretsKeyId},
};
use parking_lot::Mutex;
use zeroize::Zeroizing;

pub use self::key::{KEY_BYTES, new_key};
use self::key::{Key, Purpose};

/// The secrets keys of a cluster.
pub struct KeyRing {
    cluster: ClusterId,
    /// The key in the node's file.
    first: Arc<Key>,
    /// The first key, and all keys that have been decrypted from the state so far.
    known: Mutex<BTreeMap<SecretsKeyId, Arc<Key>>>,
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyRing").finish_non_exhaustive()
    }
}

/// Why a value cannot be sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    #[error("this node does not have the secrets key that it needs")]
    MissingKey,
    /// The value is damaged, or was sealed for another secret or version. The cases are indistinguishable.
    #[error("it is damaged")]
    Damaged,
}

impl KeyRing {
    pub fn new(cluster: ClusterId, bytes: Zeroizing<[u8; KEY_BYTES]>) -> Self {
        let first = Arc::new(Key::new(cluster, bytes));
        Self { cluster, known: Mutex::new([(first.id, first.clone())].into()), first }
    }

    /// The first key. It may only be written to files of mode 0600 or sent to enrolling nodes.
    pub fn first_key(&self) -> &[u8; KEY_BYTES] {
        &self.first.bytes
    }

    /// An id that distinguishes clusters founded from the same bootstrap files. It is the id of the first secrets key,
    /// which is random and shared by all members, exists in clusters of every release, and survives rotations.
    pub fn founding(&self) -> hodei_raft::FoundingId {
        hodei_raft::FoundingId(u64::from_be_bytes(self.first.id))
    }

    /// Whether the ring has the newest key of a state, and the key of everything that is sealed in it.
    pub fn has_keys_for(&self, state: &State) -> bool {
        self.newest(state).is_ok() && state.seals().all(|(_, key)| self.find(state, key).is_ok())
    }

    /// Seals a value for one version of one secret, with the newest key.
    ///
    /// # Errors
    /// The ring lacks the state's newest key.
    pub fn seal(&self, state: &State, name: &str, version: SecretId, value: &[u8]) -> Result<Sealed, UnsealError> {
        Ok(self.newest(state)?.seal(Purpose::Secret { name, version }, value))
    }

    /// The value of a secret.
    pub fn open(&self, state: &State, secret: &Secret) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let purpose = Purpose::Secret { name: &secret.name, version: secret.id };
        self.find(state, secret.key)?.open(purpose, state.sealed_value(secret.id))
    }

    /// Seals the private key of the CA with this certificate, with the newest key.
    ///
    /// # Errors
    /// The ring lacks the state's newest key.
    pub fn seal_ca_key(&self, state: &State, certificate: &[u8], key: &[u8]) -> Result<Sealed, UnsealError> {
        Ok(self.newest(state)?.seal(Purpose::CaKey { certificate }, key))
    }

    /// The private key of the CA with this certificate.
    pub fn open_ca_key(
        &self,
        state: &State,
        certificate: &[u8],
        sealed: &Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        self.find(state, sealed.key)?.open(Purpose::CaKey { certificate }, sealed.bytes.clone())
    }

    /// Re-encrypts an item of the state with the newest key.
    ///
    /// # Errors
    /// See [`UnsealError`]. An item that does not exist counts as damaged.
    pub fn resealed(&self, state: &State, item: SealedItem) -> Result<Sealed, UnsealError> {
        match item {
            SealedItem::Secret(id) => {
                let secret = state.secret(id).ok_or(UnsealError::Damaged)?;
                self.seal(state, &secret.name, id, &self.open(state, secret)?)
            }
            SealedItem::CaKey(number) => {
                let (_, certificate, sealed) =
                    state.sealed_ca_keys().find(|(of, ..)| *of == number).ok_or(UnsealError::Damaged)?;
                self.seal_ca_key(state, certificate, &self.open_ca_key(state, certificate, sealed)?)
            }
        }
    }

    /// Generates the successor of the newest key. The ring uses it only once the returned link is committed.
    ///
    /// # Errors
    /// The ring lacks the state's newest key.
    pub fn next_key(&self, state: &State) -> Result<KeyLink, UnsealError> {
        let old = self.newest(state)?;
        let new = Key::new(self.cluster, new_key());
        Ok(KeyLink { new: old.seal(Purpose::SecretsKey, &*new.bytes), old: new.seal(Purpose::SecretsKey, &*old.bytes) })
    }

    /// The secret with which a provisioned worker enrolls. Every node can derive it, so the state stores only its hash.
    ///
    /// # Errors
    /// The ring lacks the state's newest key.
    pub fn new_worker_secret(&self, state: &State, worker: WorkerId) -> Result<token::Secret, UnsealError> {
        Ok(self.newest(state)?.worker_secret(worker))
    }

    /// The secret of a worker's existing token, which may derive from an older key. `None` if there is no such token.
    pub fn worker_secret(&self, state: &State, worker: WorkerId) -> Option<token::Secret> {
        let hash = state.token(TokenId(worker.0))?.secret_hash;
        let newest_first = state.secrets_keys().rev().flat_map(|key| [key.link.new_id(), key.link.old_id()]);
        let keys = newest_first.chain([self.first.id]).filter_map(|id| self.find(state, id).ok());
        keys.map(|key| key.worker_secret(worker)).find(|secret| secret.hash() == hash)
    }

    fn newest(&self, state: &State) -> Result<Arc<Key>, UnsealError> {
        self.find(state, state.newest_secrets_key().map_or(self.first.id, |key| key.link.new_id()))
    }

    fn find(&self, state: &State, id: SecretsKeyId) -> Result<Arc<Key>, UnsealError> {
        let mut known = self.known.lock();
        if !known.contains_key(&id) {
            // Adjacent keys are sealed with each other, so walk the chain in both directions from the known keys.
            let forward = state.secrets_keys().map(|key| &key.link.new);
            let backward = state.secrets_keys().rev().map(|key| &key.link.old);
            for sealed in forward.chain(backward) {
                if let Some(key) = known.get(&sealed.key).and_then(|opener| opener.open_key(sealed)) {
                    known.insert(key.id, Arc::new(key));
                }
            }
        }
        known.get(&id).cloned().ok_or(UnsealError::MissingKey)
    }
}

#[cfg(test)]
pub(crate) mod tests;
