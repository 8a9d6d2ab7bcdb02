//! Tracks the CA in use. A node starts with the CA in its files, and follows the state from then on.

use std::sync::Arc;

use hodei_client::{
    failure::Failure,
    pki::{ca::SigningCa, lineage::Lineage},
};
use hodei_raft::Handle;
use hodei_state::{State, ca::CaState};
use tokio::sync::watch;

use super::credentials::Credentials;
use crate::secrets::KeyRing;

/// The cluster's CAs, as this node knows them.
#[derive(Clone)]
pub struct CaTracker {
    handle: Handle,
    key_ring: Arc<KeyRing>,
    in_use: watch::Sender<Arc<SigningCa>>,
}

impl CaTracker {
    pub fn new(handle: Handle, credentials: &Credentials) -> Self {
        let in_use = watch::Sender::new(credentials.ca.clone());
        Self { handle, key_ring: credentials.key_ring.clone(), in_use }
    }

    /// The CA in use, or the previous CA if the new one's key cannot be decrypted. [`super::renewal`] logs that error.
    pub fn current(&self) -> Arc<SigningCa> {
        self.refresh().unwrap_or_else(|_| self.in_use.borrow().clone())
    }

    /// The CA in use according to the applied state. It is the same `Arc` until a CA is added, used or removed.
    pub(super) fn refresh(&self) -> Result<Arc<SigningCa>, Failure> {
        let mut result = Ok(());
        // The state is read under the channel's lock, so that an older state never replaces a newer one.
        self.in_use.send_if_modified(|held| match successor(held, &self.handle.view().state, &self.key_ring) {
            Ok(Some(next)) => {
                *held = Arc::new(next);
                true
            }
            Ok(None) => false,
            Err(failure) => {
                result = Err(failure);
                false
            }
        });
        result.map(|()| self.in_use.borrow().clone())
    }

    /// Reports each change of the CAs.
    pub fn subscribe(&self) -> watch::Receiver<Arc<SigningCa>> {
        self.in_use.subscribe()
    }
}

/// The CA in use according to `state`, or `None` if `held`, the CA that this node has now, needs no update.
///
/// # Errors
/// The key of the CA in use cannot be decrypted.
pub fn successor(held: &SigningCa, state: &State, key_ring: &KeyRing) -> Result<Option<SigningCa>, Failure> {
    // A joining node is given the current CA, and then replays a log in which earlier CAs are in use. Their keys may
    // have been stolen, so the state is ignored until it has reached the CA that this node holds.
    let has_caught_up = state.cas().any(|ca| ca.state != CaState::Unused && ca.certificate == held.der().as_ref());
    let Some(ca) = state.ca_in_use().filter(|_| has_caught_up) else { return Ok(None) };
    let lineage = Lineage::of(state, ca);
    if lineage == *held.lineage() {
        return Ok(None);
    }

    let failed = |reason: &dyn std::fmt::Display| Failure::other(format!("the key of CA {}: {reason}", ca.number));
    let sealed = ca.key.as_ref().ok_or_else(|| failed(&"it is missing"))?;
    let key = key_ring.open_ca_key(state, &ca.certificate, sealed).map_err(|error| failed(&error))?;
    let key = std::str::from_utf8(&key).map_err(|error| failed(&error))?;
    SigningCa::new(lineage, key).map(Some).map_err(|error| failed(&error))
}
