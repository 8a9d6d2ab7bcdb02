//! One secrets key: encryption, decryption and derived worker tokens.

use hodei_common::{sha256, token};
use hodei_state::{
    ids::{ClusterId, SecretId, WorkerId},
    secrets_key::{Sealed, SecretsKeyId},
};
use rand::Rng as _;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};
use zeroize::Zeroizing;

use super::UnsealError;

pub const KEY_BYTES: usize = 32;

pub fn new_key() -> Zeroizing<[u8; KEY_BYTES]> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    rand::rng().fill_bytes(&mut *key);
    key
}

/// The context that a sealed value is bound to. The value cannot be opened for another purpose.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    Secret { name: &'a str, version: SecretId },
    CaKey { certificate: &'a [u8] },
    SecretsKey,
}

pub(super) struct Key {
    pub(super) id: SecretsKeyId,
    pub(super) bytes: Zeroizing<[u8; KEY_BYTES]>,
    cluster: ClusterId,
    cipher: LessSafeKey,
}

impl Key {
    pub(super) fn new(cluster: ClusterId, bytes: Zeroizing<[u8; KEY_BYTES]>) -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &*bytes).expect("the algorithm's keys have this length");
        let [a, b, c, d, e, f, g, h, ..] = sha256(&Zeroizing::new([b"hodei secrets key", &bytes[..]].concat()));
        Self { id: [a, b, c, d, e, f, g, h], bytes, cluster, cipher: LessSafeKey::new(key) }
    }

    pub(super) fn worker_secret(&self, worker: WorkerId) -> token::Secret {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.bytes[..]);
        let tag = hmac::sign(&key, &[b"hodei worker token", &worker.0.to_be_bytes()[..]].concat());
        token::Secret::from_bytes(tag.as_ref().try_into().expect("HMAC-SHA256 gives 32 bytes"))
    }

    pub(super) fn seal(&self, purpose: Purpose<'_>, value: &[u8]) -> Sealed {
        let mut nonce = [0; NONCE_LEN];
        rand::rng().fill_bytes(&mut nonce);

        let mut bytes = Vec::with_capacity(NONCE_LEN + value.len() + CHACHA20_POLY1305.tag_len());
        bytes.extend_from_slice(&nonce);
        bytes.extend_from_slice(value);

        let (_, text) = bytes.split_at_mut(NONCE_LEN);
        let tag = self
            .cipher
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), self.associated_data(purpose), text)
            .expect("a secret is far shorter than what the algorithm can seal");
        bytes.extend_from_slice(tag.as_ref());
        Sealed { key: self.id, bytes }
    }

    pub(super) fn open(&self, purpose: Purpose<'_>, sealed: Vec<u8>) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let mut sealed = Zeroizing::new(sealed);
        let (nonce, text) = sealed.split_at_mut_checked(NONCE_LEN).ok_or(UnsealError::Damaged)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| UnsealError::Damaged)?;
        let opened = self.cipher.open_in_place(nonce, self.associated_data(purpose), text);
        opened.map(|value| Zeroizing::new(value.to_vec())).map_err(|_| UnsealError::Damaged)
    }

    /// Opens another key that was sealed with this one.
    pub(super) fn open_key(&self, sealed: &Sealed) -> Option<Self> {
        let bytes = self.open(Purpose::SecretsKey, sealed.bytes.clone()).ok()?;
        Some(Self::new(self.cluster, Zeroizing::new(bytes[..].try_into().ok()?)))
    }

    /// The associated data for a purpose. The encoding is unambiguous: no label is a prefix of another, and only the
    /// last part varies in length.
    fn associated_data(&self, purpose: Purpose<'_>) -> Aad<Vec<u8>> {
        let cluster = &self.cluster.0.to_be_bytes()[..];
        Aad::from(match purpose {
            Purpose::Secret { name, version } => {
                [&b"hodei secret 1"[..], cluster, &version.0.to_be_bytes(), name.as_bytes()].concat()
            }
            Purpose::CaKey { certificate } => [&b"hodei CA key 1"[..], cluster, certificate].concat(),
            Purpose::SecretsKey => [&b"hodei key link 1"[..], cluster].concat(),
        })
    }
}
