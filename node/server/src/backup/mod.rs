//! Backups of the cluster's state to a bucket or a directory.
//!
//! The leader creates a backup when one is due ([`due`]), and any node creates one on request. The node copies the
//! state, encrypts the copy for recipients whose private keys the cluster does not have, uploads it, and reads it back.
//! A backup is either complete or absent, because stores show only whole objects.
//!
//! ```text
//! CLUSTER/alive                                     a heartbeat that the leader writes each minute
//! CLUSTER/RECOVERED_AT/2026-12-21T09-30-00Z.tar.zst.age
//!   backup.toml                                     the manifest ([`manifest`])
//!   state.snap  payloads/                           as in a data directory
//!   pki/ca.pem  pki/ca.key  pki/secrets.key
//! ```
//!
//! [`crate::startup::restore`] restores a backup. A restored cluster has a later `RECOVERED_AT`. So if the old cluster
//! comes back, it sees in `alive` that it was replaced.

mod create;
mod due;
pub mod manifest;
pub mod names;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_common::{background::Background, blocking::spawn_blocking, durable};
use hodei_object_store::Store;
use hodei_raft::{
    Handle, Leadership,
    os::{Clock as _, SystemClock},
};
use hodei_state::ids::{ClusterId, Millis};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use self::{
    due::AccessChanges,
    manifest::StoreHeartbeat,
    names::{BackupName, HEARTBEAT_OBJECT},
};
use crate::{config::backup::BackupConfig, data_dir::DataDir, pki::ca_tracker::CaTracker};

const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a node checks the store. The leader also writes its heartbeat, and creates a backup if one is due.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// If the heartbeat is older than this, a follower concludes that the leader does not write to the same store.
const LIVENESS_WINDOW_MS: u64 = 180_000;
/// A smaller object does not count as a backup, because it could not even hold the cluster's keys.
const MIN_BACKUP_BYTES: u64 = 512;
/// A file in the data directory. It names the `file://` store in which this node has seen backups, so that the node
/// notices if that store is later unmounted.
const SEEN_STORE_FILE: &str = "backup.toml";

/// A node's view of the backups. Followers check the store too, so that a new leader starts with the same findings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// When the newest valid backup was taken.
    pub newest: Option<Millis>,
    /// The latest error from using the store, and when the consecutive failures began.
    pub failure: Option<(String, Instant)>,
    /// Why old backups could not be deleted after the last backup.
    pub delete_error: Option<String>,
    /// Whether a backup of this cluster was restored on other machines. If so, this cluster must be stopped.
    pub replaced: bool,
    /// When this node started checking the store.
    pub since: Option<Instant>,
}

/// The content of [`SEEN_STORE_FILE`].
#[derive(PartialEq, Serialize, Deserialize)]
struct SeenStore {
    to: String,
}

pub struct Backups {
    handle: Handle,
    cluster: ClusterId,
    dir: Arc<DataDir>,
    cas: CaTracker,
    config: Option<BackupConfig>,
    background: Background,
    status: Mutex<BackupStatus>,
    /// Held while a backup is being created.
    creating: tokio::sync::Mutex<()>,
}

impl Backups {
    /// `config` is `None` if backups are not configured.
    pub fn new(
        handle: Handle,
        cluster: ClusterId,
        dir: Arc<DataDir>,
        cas: CaTracker,
        config: Option<BackupConfig>,
        background: Background,
    ) -> Self {
        let config = config.filter(|_| !cluster.is_copy());
        let status = Mutex::default();
        let creating = tokio::sync::Mutex::default();
        Self { handle, cluster, dir, cas, config, background, status, creating }
    }

    /// The settings, if backups are set up on this node.
    pub fn config(&self) -> Option<&BackupConfig> {
        self.config.as_ref()
    }

    /// Whether the cluster is a copy of another cluster. A copy creates no backups.
    pub fn is_copy(&self) -> bool {
        self.cluster.is_copy()
    }

    pub fn status(&self) -> BackupStatus {
        self.status.lock().clone()
    }

    /// Checks the store, and creates backups while this node leads, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let Some(config) = self.config.clone() else { return stop.cancelled().await };
        self.status.lock().since = Some(Instant::now());

        let mut leadership = self.handle.leadership();
        loop {
            let is_leader = matches!(*leadership.borrow_and_update(), Leadership::Leading { .. });
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.monitor(&config, is_leader) => {}
            }
        }
    }

    /// Checks the store periodically. Never returns; the caller drops the future when the leadership changes.
    async fn monitor(&self, config: &BackupConfig, is_leader: bool) {
        // Until the cluster is founded, there is nothing to back up.
        while self.handle.inspect(|state| state.cluster().is_none()) {
            sleep(FOUNDING_POLL_INTERVAL).await;
        }

        let mut ticks = interval(STORE_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut changes = AccessChanges::default();
        loop {
            ticks.tick().await;
            let failure = self.step(config, is_leader, &mut changes).await.err();
            if let Some(reason) = &failure {
                tracing::warn!(why = reason, "backups are failing");
            }

            let mut status = self.status.lock();
            let since = status.failure.as_ref().map_or_else(Instant::now, |(_, since)| *since);
            status.failure = failure.map(|reason| (reason, since));
            // Only the leader refreshes these fields, so they would go stale on a follower.
            if !is_leader {
                status.delete_error = None;
                status.replaced = false;
            }
        }
    }

    /// Checks the store once. The leader also writes its heartbeat and creates a backup if one is due, unless the
    /// heartbeat in the store shows that the cluster was restored elsewhere.
    async fn step(&self, config: &BackupConfig, is_leader: bool, changes: &mut AccessChanges) -> Result<(), String> {
        let state = self.handle.view().state;
        let recovered_at = state.cluster().and_then(|cluster| cluster.recovered_at).unwrap_or_default();
        let store = self.store(config).await?;
        if is_leader {
            let is_replaced = !self.write_heartbeat(&store, recovered_at).await?;
            if is_replaced {
                return Ok(());
            }
        }

        // List the backups each time, because another node may have created one, or a user may have deleted one.
        let names = self.names(&store).await?;
        let now = self.now().await;
        // Backups from before a restore or a recovery do not reflect the current state.
        let valid =
            names.iter().filter(|(name, bytes)| name.recovered_at >= recovered_at && *bytes >= MIN_BACKUP_BYTES);
        let newest = due::newest(valid.map(|(name, _)| name.taken_at), now);
        self.status.lock().newest = newest;

        // A follower that has a leader expects to see a recent heartbeat.
        if !is_leader && self.handle.status().quorum {
            let heartbeat = self.read_heartbeat(&store).await?;
            let is_recent = heartbeat.is_some_and(|heartbeat| now <= Millis(heartbeat.at_ms).plus(LIVENESS_WINDOW_MS));
            if !is_recent {
                return Err("the leader does not write to it; do all nodes share it?".to_owned());
            }
        }

        changes.observe(&state, now);
        if is_leader && due::is_due(now, newest, config.every, changes.since()) {
            tokio::select! {
                created = self.create(config) => drop(created?),
                () = self.keep_writing_heartbeats(&store, recovered_at) => {}
            }
            changes.mark_backed_up();
        }
        Ok(())
    }

    /// Opens the store. Fails for a directory from which the cluster's backups have disappeared: it is probably an
    /// unmounted share, and new backups would end up on the node's own disk.
    async fn store(&self, config: &BackupConfig) -> Result<Store, String> {
        let store = Store::open(&config.place)?;
        let to = &config.place.to;
        let is_seen = self.dir.read_toml(SEEN_STORE_FILE).ok().flatten() == Some(SeenStore { to: to.clone() });
        if is_seen && store.lacks_directory(&self.cluster.to_string()).await.map_err(|error| error.to_string())? {
            let path = format!("{}/{}", to.trim_start_matches("file://").trim_end_matches('/'), self.cluster);
            return Err(format!(
                "{path} has disappeared; is its file system mounted? To start anew, create the directory"
            ));
        }
        Ok(store)
    }

    /// Notes that the configured directory has backups of this cluster.
    async fn remember_store(&self) {
        let Some(to) = self.config.as_ref().map(|config| config.place.to.clone()) else { return };
        let dir = self.dir.clone();
        let seen = SeenStore { to };
        if seen.to.starts_with("file://") && dir.read_toml(SEEN_STORE_FILE).ok().flatten().as_ref() != Some(&seen) {
            // If this fails, the next check of the store retries.
            let _ = spawn_blocking(move || dir.write_toml(SEEN_STORE_FILE, &seen)).await;
        }
    }

    /// The current time. Prefers the majority's clock, which is less likely to be wrong than this node's.
    async fn now(&self) -> Millis {
        self.handle.majority_clock().await.map_or_else(now, |at| Millis(at.0))
    }

    /// Keeps writing heartbeats, so that the cluster does not seem dead during a slow upload. Returns only if the
    /// cluster was restored elsewhere.
    async fn keep_writing_heartbeats(&self, store: &Store, recovered_at: Millis) {
        loop {
            sleep(STORE_CHECK_INTERVAL).await;
            if self.write_heartbeat(store, recovered_at).await == Ok(false) {
                return;
            }
        }
    }

    /// Writes the heartbeat. If the cluster was restored elsewhere, writes nothing and returns false.
    async fn write_heartbeat(&self, store: &Store, recovered_at: Millis) -> Result<bool, String> {
        let replaced = self.is_replaced(store, recovered_at).await?;
        self.status.lock().replaced = replaced;
        if replaced {
            return Ok(false);
        }

        let name = format!("{}/{HEARTBEAT_OBJECT}", self.cluster);
        let text = StoreHeartbeat { recovered_at_ms: recovered_at.0, at_ms: self.now().await.0 }.text();
        store.put(&name, text.into()).await.map_err(|error| error.to_string()).map(|()| true)
    }

    /// Reads the latest heartbeat.
    async fn read_heartbeat(&self, store: &Store) -> Result<Option<StoreHeartbeat>, String> {
        let found =
            store.get(&format!("{}/{HEARTBEAT_OBJECT}", self.cluster)).await.map_err(|error| error.to_string())?;
        Ok(found.and_then(|text| StoreHeartbeat::read(&text)))
    }

    /// Whether the cluster was restored elsewhere.
    async fn is_replaced(&self, store: &Store, recovered_at: Millis) -> Result<bool, String> {
        Ok(self.read_heartbeat(store).await?.is_some_and(|alive| alive.recovered_at_ms > recovered_at.0))
    }

    /// The backups of this cluster, oldest first, with their sizes.
    async fn names(&self, store: &Store) -> Result<Vec<(BackupName, u64)>, String> {
        let listed = store.list(&self.cluster.to_string()).await;
        let mut names = names::of(&listed.map_err(|error| error.to_string())?);
        names.sort();
        if !names.is_empty() {
            self.remember_store().await;
        }
        Ok(names)
    }

    /// The backups of this cluster, newest first, with their sizes and addresses.
    ///
    /// # Errors
    /// Backups are not set up here, or the store cannot be read.
    pub async fn list(&self) -> Result<Vec<(BackupName, u64, String)>, String> {
        let config = self.configured()?;
        let names = self.names(&self.store(config).await?).await?;
        let address = |name: &BackupName| format!("{}/{name}", config.place.to.trim_end_matches('/'));
        Ok(names.into_iter().rev().map(|(name, bytes)| (name.clone(), bytes, address(&name))).collect())
    }

    fn configured(&self) -> Result<&BackupConfig, String> {
        let reason = if self.is_copy() {
            "a copy of a cluster makes no backups"
        } else {
            "this node's configuration has no [backup]"
        };
        self.config.as_ref().ok_or_else(|| reason.to_owned())
    }
}

/// Removes the leftovers of a process that died while creating a backup.
pub fn remove_unfinished(dir: &DataDir) {
    let work = dir.join(create::WORK_DIR);
    if work.exists()
        && let Err(error) = std::fs::remove_dir_all(&work).and_then(|()| durable::sync_directory(dir.path()))
    {
        tracing::warn!(%error, "cannot remove an unfinished backup");
    }
}

/// The current time by this machine's clock, in milliseconds. It is used as the time of a recovery, so it must not be
/// rounded down: a job that ended just before the recovery would seem to have ended after it.
pub(crate) fn now() -> Millis {
    SystemClock::default().wall()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    #[test]
    fn the_time_of_a_recovery_is_not_before_what_has_just_happened() {
        let happened = UNIX_EPOCH.elapsed().unwrap().as_millis();
        assert!(u128::from(super::now().0) >= happened);
    }
}
