//! The format of an API key: `hodei-key-<secret>`, with the secret in base 32.
//!
//! Only the key itself contains the secret. The cluster stores the secret's hash.

use std::{fmt, str::FromStr};

use rand::Rng as _;

use crate::{base32, sha256};

const PREFIX: &str = "hodei-key-";

#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey([u8; 32]);

impl ApiKey {
    pub fn random() -> Self {
        let mut bytes = [0; 32];
        rand::rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// The hash that the cluster stores.
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.0)
    }

    /// The key as a string. There is no `Display`, so that no key is logged by accident.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}", base32::encode(&self.0))
    }
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}<secret>")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an API key such as `hodei-node key create` prints: {PREFIX}SECRET")]
pub struct NotAnApiKey;

impl FromStr for ApiKey {
    type Err = NotAnApiKey;

    fn from_str(text: &str) -> Result<Self, NotAnApiKey> {
        text.trim().strip_prefix(PREFIX).and_then(base32::decode).map(Self).ok_or(NotAnApiKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_its_text() {
        let key = ApiKey::random();
        let text = key.reveal();
        assert_eq!(format!("{text}\n").parse(), Ok(key.clone()));
        assert_eq!(format!("{key:?}"), "hodei-key-<secret>");
        for bad in ["", "hodei-key-", &text[1..], &text[..text.len() - 1], &format!("{text}a")] {
            assert_eq!(bad.parse::<ApiKey>(), Err(NotAnApiKey), "{bad}");
        }
    }
}
