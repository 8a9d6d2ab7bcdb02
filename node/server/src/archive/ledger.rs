//! The object `archive.toml`. It is written before all others, so it also shows that a node sees the right store.

use hodei_state::State;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{Archive, damaged, store_error};
use crate::error;

/// The archive's metadata, stored in `archive.toml`. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// The clock by which objects [expire](super::expiry); 0: it was not set yet.
    pub clock_ms: u64,
    /// The value of `clock_ms` when expired objects were last deleted.
    pub swept_ms: u64,
    /// How many logs and bundles were lost before they could be archived.
    pub incomplete: u64,
}

impl Archive {
    /// Reads the ledger. Set `must_exist` once the cluster has archived to this store: a missing ledger then suggests
    /// an unmounted share, and writes would end up on the node's own disk.
    pub(super) async fn ledger(&self, must_exist: bool) -> Result<Option<Ledger>, Status> {
        let key = self.keys().ledger();
        let Some(text) = self.store()?.get(&key).await.map_err(store_error)? else {
            let to = self.0.config.place.to.trim_end_matches('/');
            let reason = "is the store mounted, and do all nodes share it? To start anew, configure another location";
            return if must_exist {
                Err(store_error(format!("{to}/{key} has disappeared; {reason}")))
            } else {
                Ok(None)
            };
        };

        let ledger: Ledger =
            toml::from_str(&String::from_utf8_lossy(&text)).map_err(|reason| damaged(&key, reason.message()))?;
        self.0.status.lock().incomplete = ledger.incomplete;
        Ok(Some(ledger))
    }

    /// Checks that this node sees the store that the cluster has archived to. Call this before reporting "not found".
    ///
    /// # Errors
    /// The ledger is missing or unreadable.
    pub async fn check_presence(&self, state: &State) -> Result<(), Status> {
        self.ledger(state.archive_mark().is_some()).await.map(drop)
    }

    /// Reads the ledger as [`Archive::ledger`] does, and writes it if it is new or changed.
    pub(super) async fn update_ledger(
        &self,
        must_exist: bool,
        change: impl FnOnce(&mut Ledger) + Send,
    ) -> Result<Ledger, Status> {
        let _one_at_a_time = self.0.ledger.lock().await;
        let before = self.ledger(must_exist).await?;
        let mut ledger = before.unwrap_or_default();
        change(&mut ledger);

        if before != Some(ledger) {
            let text = toml::to_string(&ledger).map_err(error::internal)?;
            self.store()?.put(&self.keys().ledger(), text.into()).await.map_err(store_error)?;
            self.0.status.lock().incomplete = ledger.incomplete;
        }
        Ok(ledger)
    }
}
