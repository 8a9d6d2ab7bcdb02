//! Reads API keys, and checks whether one may be used.

use super::State;
use crate::{
    ids::{KeyId, Millis},
    key::{ApiKey, KeyRefusal},
};

impl State {
    #[must_use]
    pub fn api_key(&self, key: KeyId) -> Option<&ApiKey> {
        self.api_keys.get(&key)
    }

    /// All API keys, including those that have ended lately.
    pub fn api_keys(&self) -> impl Iterator<Item = &ApiKey> {
        self.api_keys.iter().map(|(_, key)| key)
    }

    /// The API key with this hash of a secret, if it may be used at the time `now`.
    ///
    /// # Errors
    /// Why the key is refused.
    pub fn usable_key(&self, secret: &[u8; 32], now: Millis) -> Result<&ApiKey, KeyRefusal> {
        let key = self.indexes.key_secrets.get(secret).and_then(|id| self.api_key(*id)).ok_or(KeyRefusal::Unknown)?;
        self.check_key_use(key, now).map(|()| key)
    }

    /// Whether an API key may be used at the time `now`.
    ///
    /// # Errors
    /// Why the key is refused.
    pub fn check_key_use(&self, key: &ApiKey, now: Millis) -> Result<(), KeyRefusal> {
        if let Some(at) = key.revoked_at {
            return Err(KeyRefusal::Revoked { at });
        }
        if self.is_revoked(key.owner) {
            return Err(KeyRefusal::OwnerRevoked { owner: key.owner });
        }
        if key.expires_at <= now { Err(KeyRefusal::Expired { at: key.expires_at }) } else { Ok(()) }
    }
}
