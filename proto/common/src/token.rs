//! The format of a token: `hodei1.<role>.<CA hash>.<secret>`, with hash and secret in base 32.
//!
//! Only the token itself contains the secret. The cluster stores the secret's hash.

use std::{fmt, str::FromStr};

use rand::Rng as _;

use crate::{base32, role::Role, sha256};

/// The length of a token's secret, which is long enough that it cannot be guessed.
const SECRET_BYTES: usize = 32;

#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The role that the token grants.
    pub role: Role,
    /// SHA-256 of the CA certificate (DER).
    pub ca_hash: [u8; 32],
    secret: Secret,
}

/// The secret part of a token, which the cluster does not know.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    pub fn random() -> Self {
        let mut bytes = [0; SECRET_BYTES];
        rand::rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Wraps bytes that were derived from another secret.
    pub const fn from_bytes(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }

    /// The hash that the cluster stores.
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl Token {
    pub fn new(role: Role, ca_hash: [u8; 32], secret: Secret) -> Self {
        Self { role, ca_hash, secret }
    }

    /// The hash of the secret, by which the cluster finds the token.
    pub fn secret_hash(&self) -> [u8; 32] {
        self.secret.hash()
    }

    /// The token as a string. There is no `Display`, so that no token is logged by accident.
    pub fn reveal(&self) -> String {
        format!("hodei1.{}.{}.{}", self.role, base32::encode(&self.ca_hash), base32::encode(&self.secret.0))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hodei1.{}.{}.<secret>", self.role, base32::encode(&self.ca_hash))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a token such as `hodei-node token create` prints: hodei1.ROLE.HASH.SECRET")]
pub struct NotAToken;

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let mut parts = text.trim().split('.');
        let (Some("hodei1"), Some(role), Some(ca_hash), Some(secret), None) =
            (parts.next(), parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(NotAToken);
        };

        Ok(Self {
            role: role.parse().map_err(|_| NotAToken)?,
            ca_hash: base32::decode(ca_hash).ok_or(NotAToken)?,
            secret: Secret(base32::decode(secret).ok_or(NotAToken)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_token_is_its_text() {
        let token = Token::new(Role::Agent, [7; 32], Secret::random());
        let text = token.reveal();
        assert_eq!(text.parse::<Token>().unwrap(), token);
        assert_eq!(format!("{text}\n").parse::<Token>().unwrap(), token, "read from a file");
        assert!(!format!("{token:?}").contains(text.rsplit('.').next().unwrap()));
        for bad in [
            "",
            "hodei1",
            "hodei2.agent.a.b",
            &text[..text.len() - 1],
            &format!("{text}a"),
            &format!("{text}.x"),
            &text.replace("agent", "root"),
        ] {
            assert_eq!(bad.parse::<Token>(), Err(NotAToken), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,200}") {
            let _ = text.parse::<Token>();
        }
    }
}
