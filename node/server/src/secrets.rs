//! Seals secrets before they go into the replicated state, and opens them on their way to the agent that needs them.
//!
//! The key is made with the cluster. It is in each node's data directory (`pki/secrets.key`, mode 0600), and a joining
//! node gets it together with the authority's key. It is never in the state. A sealed value is a random nonce, the
//! ciphertext and a tag (ChaCha20-Poly1305). It is bound to the cluster, the secret's name and the id of its version,
//! and cannot be opened as anything else.

use std::fmt;

use hodei_common::{sha256, token};
use hodei_state::{
    ids::{ClusterId, SecretId, WorkerId},
    secret::Secret,
};
use rand::RngCore as _;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};
use zeroize::Zeroizing;

pub const KEY_BYTES: usize = 32;

/// Holds the key of the cluster's secrets.
pub struct Vault {
    cluster: ClusterId,
    key: LessSafeKey,
    bytes: Zeroizing<[u8; KEY_BYTES]>,
    id: [u8; 8],
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault").finish_non_exhaustive()
    }
}

/// Why this key does not open a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    #[error("it is sealed with a key that this node does not have")]
    OtherKey,
    /// The value is damaged, or was sealed for another secret or version. Which of these is not told.
    #[error("it is damaged")]
    Damaged,
}

#[must_use]
pub fn new_key() -> Zeroizing<[u8; KEY_BYTES]> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    rand::rng().fill_bytes(&mut *key);
    key
}

impl Vault {
    #[must_use]
    pub fn new(cluster: ClusterId, bytes: Zeroizing<[u8; KEY_BYTES]>) -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &*bytes).expect("the algorithm's keys have this length");
        let [a, b, c, d, e, f, g, h, ..] = sha256(&[b"hodei secrets key", &bytes[..]].concat());
        Self { cluster, key: LessSafeKey::new(key), bytes, id: [a, b, c, d, e, f, g, h] }
    }

    /// The key. Only for files of mode 0600 and for nodes that enrol.
    #[must_use]
    pub fn key(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }

    /// Identifies this key, and reveals nothing else of it.
    #[must_use]
    pub fn key_id(&self) -> [u8; 8] {
        self.id
    }

    /// Identifies the founding of the cluster. The founder draws the key at random and every member gets it, so
    /// clusters of all releases have this id.
    #[must_use]
    pub fn founding(&self) -> hodei_raft::Founding {
        hodei_raft::Founding(u64::from_be_bytes(self.id))
    }

    /// Whether all of these secrets were sealed with this key. A cluster has one key.
    #[must_use]
    pub fn has_sealed<'a>(&self, mut secrets: impl Iterator<Item = &'a Secret>) -> bool {
        secrets.all(|secret| secret.key == self.id)
    }

    /// The secret by which a worker that the cluster makes enrols. Every node can compute it, so it need not be stored.
    #[must_use]
    pub fn worker_secret(&self, worker: WorkerId) -> token::Secret {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.bytes[..]);
        let tag = hmac::sign(&key, &[b"hodei worker token", &worker.0.to_be_bytes()[..]].concat());
        token::Secret::from_bytes(tag.as_ref().try_into().expect("HMAC-SHA256 gives 32 bytes"))
    }

    /// Seals a value for one version of one secret.
    #[must_use]
    pub fn seal(&self, name: &str, version: SecretId, value: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        rand::rng().fill_bytes(&mut nonce);
        let mut sealed = Vec::with_capacity(NONCE_LEN + value.len() + CHACHA20_POLY1305.tag_len());
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(value);
        let (_, text) = sealed.split_at_mut(NONCE_LEN);
        let tag = self
            .key
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), self.bound_to(name, version), text)
            .expect("a secret is far shorter than what the algorithm can seal");
        sealed.extend_from_slice(tag.as_ref());
        sealed
    }

    /// Opens what was sealed for this secret.
    ///
    /// # Errors
    /// See [`UnsealError`].
    pub fn open(&self, secret: &Secret, sealed: Vec<u8>) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        if secret.key != self.id {
            return Err(UnsealError::OtherKey);
        }
        let mut sealed = Zeroizing::new(sealed);
        let (nonce, text) = sealed.split_at_mut_checked(NONCE_LEN).ok_or(UnsealError::Damaged)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| UnsealError::Damaged)?;
        let opened = self.key.open_in_place(nonce, self.bound_to(&secret.name, secret.id), text);
        opened.map(|value| Zeroizing::new(value.to_vec())).map_err(|_| UnsealError::Damaged)
    }

    /// What a sealed value is bound to. Only the name has no fixed length, and it comes last. So two different bindings
    /// never have the same bytes.
    fn bound_to(&self, name: &str, version: SecretId) -> Aad<Vec<u8>> {
        let parts: [&[u8]; 4] =
            [b"hodei secret 1", &self.cluster.0.to_be_bytes(), &version.0.to_be_bytes(), name.as_bytes()];
        Aad::from(parts.concat())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use hodei_state::ids::{Caller, Millis, UserId};

    use super::*;

    pub(crate) fn secret(vault: &Vault, name: &str, id: u128) -> Secret {
        Secret {
            id: SecretId(id),
            name: name.into(),
            version: 1,
            key: vault.key_id(),
            len: 0,
            created_at: Millis(0),
            put_at: Millis(0),
            put_by: Caller::Admin(UserId(1)),
            past: Vec::new(),
        }
    }

    #[test]
    fn a_value_opens_for_its_own_version_in_its_own_cluster_only() {
        let vault = Vault::new(ClusterId(1), new_key());
        let sealed = vault.seal("db", SecretId(1), b"hunter2 hunter2");
        assert!(!sealed.windows(7).any(|window| window == b"hunter2"));
        assert_ne!(sealed, vault.seal("db", SecretId(1), b"hunter2 hunter2"), "a nonce of its own each time");
        let own = secret(&vault, "db", 1);
        assert_eq!(*vault.open(&own, sealed.clone()).unwrap(), b"hunter2 hunter2");
        for other in [secret(&vault, "db", 2), secret(&vault, "dc", 1)] {
            assert_eq!(vault.open(&other, sealed.clone()), Err(UnsealError::Damaged));
        }
        let elsewhere = Vault::new(ClusterId(2), Zeroizing::new(*vault.key()));
        assert_eq!(elsewhere.open(&own, sealed.clone()), Err(UnsealError::Damaged));
        let other_key = Vault::new(ClusterId(1), new_key());
        assert_eq!(other_key.open(&own, sealed.clone()), Err(UnsealError::OtherKey));
        for at in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1;
            assert_eq!(vault.open(&own, damaged), Err(UnsealError::Damaged), "byte {at}");
        }
        for len in 0..sealed.len() {
            assert_eq!(vault.open(&own, sealed[..len].to_vec()), Err(UnsealError::Damaged));
        }
    }
}
