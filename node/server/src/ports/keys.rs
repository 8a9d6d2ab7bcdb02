//! Resolves an API key to its owner and scope. The HTTP server does this for each request that presents a key.
//!
//! ```text
//! Authorization: Bearer hodei-key-… ──► authenticate ──► KeyIdentity { caller: user/…, scope: Read }
//!                                                   └──► KeyError: unknown, expired, revoked, its owner revoked
//! ```
//!
//! An open stream can outlive its key, so the auth layer calls [`check`] periodically.

use hodei_api_types::clock;
use hodei_common::api_key::ApiKey;
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    ids::{Caller, KeyId, Millis},
    key::{KeyRefusal, Scope},
};
use tokio::time::Instant;
use tonic::Status;

use crate::error;

/// The owner and scope of an API key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyIdentity {
    pub key: KeyId,
    /// The key's owner, who counts as the caller.
    pub caller: Caller,
    /// What the key may do, which can be less than its owner may.
    pub scope: Scope,
}

/// Why a request with a key is not served.
#[derive(Clone, Debug)]
pub enum KeyError {
    Refused(KeyRefusal),
    /// This node does not know the key and cannot ask the others now.
    Unavailable(Status),
}

impl From<KeyError> for Status {
    fn from(cause: KeyError) -> Self {
        match cause {
            KeyError::Refused(refusal) => error::unauthenticated(refusal.to_string()),
            KeyError::Unavailable(status) => status,
        }
    }
}

/// Resolves an API key to its owner and scope. If this node does not know the key, it first brings its state up to
/// date, which may take until `deadline`.
///
/// # Errors
/// The key is refused, or there is no quorum.
pub async fn authenticate(handle: &Handle, presented: &str, deadline: Instant) -> Result<KeyIdentity, KeyError> {
    let secret = presented.parse::<ApiKey>().map_err(|_| KeyError::Refused(KeyRefusal::Unknown))?.hash();
    match find(&handle.view().state, &secret, wall_clock()) {
        Err(KeyRefusal::Unknown) => {}
        known => return known.map_err(KeyError::Refused),
    }

    let View { state, .. } = handle.read(deadline).await.map_err(|cause| KeyError::Unavailable(error::read(cause)))?;
    find(&state, &secret, wall_clock()).map_err(KeyError::Refused)
}

/// Whether a key may still be used, as far as this node knows.
///
/// # Errors
/// Why the key is refused.
pub fn check(handle: &Handle, key: KeyId) -> Result<(), KeyRefusal> {
    let View { state, .. } = handle.view();
    state.check_key_use(state.api_key(key).ok_or(KeyRefusal::Unknown)?, now(&state, wall_clock()))
}

fn find(state: &State, secret: &[u8; 32], clock: Millis) -> Result<KeyIdentity, KeyRefusal> {
    let key = state.usable_key(secret, now(state, clock))?;
    Ok(KeyIdentity { key: key.id, caller: key.owner, scope: key.scope })
}

/// The time against which keys expire: the later of this node's clock, which may be slow, and the state's stamp, which
/// stands still in an idle cluster.
fn now(state: &State, clock: Millis) -> Millis {
    clock.max(state.stamp())
}

fn wall_clock() -> Millis {
    Millis(u64::try_from(clock::unix_seconds()).unwrap_or_default().saturating_mul(1_000))
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, CreateKey},
        extensions::Extensions,
    };

    use super::*;
    use hodei_test_support::fixture::{ADMIN, Replica};

    #[test]
    fn each_refusal_has_its_reason() {
        let replica = Replica::new();
        let owner = Caller::Admin(ADMIN);
        let key = ApiKey::random();
        let create = CreateKey {
            key: KeyId(1),
            secret: key.hash(),
            name: "ci".to_owned(),
            scope: Scope::Read,
            ttl_ms: 60_000,
            extensions: Extensions::default(),
        };
        let look = |key: &ApiKey, clock| find(&replica.state(), &key.hash(), Millis(clock));
        assert_eq!(look(&key, 0), Err(KeyRefusal::Unknown));
        replica.done(owner, Command::CreateKey(Box::new(create)));
        assert_eq!(look(&key, 0), Ok(KeyIdentity { key: KeyId(1), caller: owner, scope: Scope::Read }));
        assert_eq!(look(&ApiKey::random(), 0), Err(KeyRefusal::Unknown));
        assert!(matches!(look(&key, 2_000_000), Err(KeyRefusal::Expired { .. })));
        replica.done(owner, Command::RevokeKey { key: KeyId(1), extensions: Extensions::default() });
        assert!(matches!(look(&key, 0), Err(KeyRefusal::Revoked { .. })));
    }
}
