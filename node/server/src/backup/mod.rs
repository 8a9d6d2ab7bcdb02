//! Backups of the cluster's state to a bucket or a directory.
//!
//! The leader makes a backup when one is due ([`due`]), and any node makes one when it is asked. It copies the state, seals the
//! copy for keys that the cluster does not have, sends it, and reads it again. A backup is complete or absent, because stores show
//! only whole objects.
//!
//! ```text
//! CLUSTER/alive                                     the cluster writes it each minute
//! CLUSTER/RECOVERED_AT/2026-12-21T09-30-00Z.tar.zst.age
//!   backup.toml                                     what it is ([`about`])
//!   state.snap  payloads/                           as in a data directory
//!   pki/ca.pem  pki/ca.key  pki/secrets.key
//! ```
//!
//! [`crate::startup::restore`] restores one. A restored cluster has a later `RECOVERED_AT`. So if the old cluster comes back, it sees in
//! `alive` that it was replaced.

pub mod about;
mod due;
mod make;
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
    about::StoreHeartbeat,
    due::Changes,
    names::{ALIVE, Name},
};
use crate::{config::backup::Backup, data_dir::DataDir, pki::authorities::Authorities};

const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a node looks at the store. The leader also says that the cluster lives, and makes a backup if one is due.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A leader that uses the same store has written to it within this time.
const LIVENESS_WINDOW_MS: u64 = 180_000;
/// A smaller object cannot even hold the keys of a cluster.
const MIN_BACKUP_BYTES: u64 = 512;
/// The file in which a node notes the directory in which it has seen backups of its cluster.
const SEEN: &str = "backup.toml";

/// What a node knows of the backups. Followers look, too, so that a new leader begins with the same findings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// When the newest good backup was made.
    pub newest: Option<Millis>,
    /// Why the last try to use the store failed, and since when all tries have.
    pub trouble: Option<(String, Instant)>,
    /// Why old backups could not be deleted after the last backup.
    pub undeleted: Option<String>,
    /// The cluster was restored elsewhere, and this one must stop.
    pub replaced: bool,
    /// Since when this node looks at the backups.
    pub since: Option<Instant>,
}

/// The content of [`SEEN`].
#[derive(PartialEq, Serialize, Deserialize)]
struct SeenStore {
    to: String,
}

pub struct Backups {
    handle: Handle,
    cluster: ClusterId,
    dir: Arc<DataDir>,
    authorities: Authorities,
    config: Option<Backup>,
    background: Background,
    known: Mutex<BackupStatus>,
    /// Held while one is made.
    making: tokio::sync::Mutex<()>,
}

impl Backups {
    /// The backups of this node's cluster. `config`: where they go; `None`: nobody has said so.
    #[must_use]
    pub fn new(
        handle: Handle,
        cluster: ClusterId,
        dir: Arc<DataDir>,
        authorities: Authorities,
        config: Option<Backup>,
        background: Background,
    ) -> Self {
        let config = config.filter(|_| !cluster.is_copy());
        let known = Mutex::default();
        let making = tokio::sync::Mutex::default();
        Self { handle, cluster, dir, authorities, config, background, known, making }
    }

    /// The settings, if backups are set up on this node.
    #[must_use]
    pub fn config(&self) -> Option<&Backup> {
        self.config.as_ref()
    }

    /// Whether the cluster is a copy, which makes no backups.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.cluster.is_copy()
    }

    #[must_use]
    pub fn known(&self) -> BackupStatus {
        self.known.lock().clone()
    }

    /// Looks at the store, and makes backups while this node leads, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let Some(config) = self.config.clone() else { return stop.cancelled().await };
        self.known.lock().since = Some(Instant::now());
        let mut leadership = self.handle.leadership();
        loop {
            let leads = matches!(*leadership.borrow_and_update(), Leadership::Leading { .. });
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.look_after(&config, leads) => {}
            }
        }
    }

    /// Does not end by itself; the caller drops it when the leadership changes.
    async fn look_after(&self, config: &Backup, leads: bool) {
        // Until the cluster is founded, there is nothing to keep.
        while self.handle.inspect(|state| state.cluster().is_none()) {
            sleep(FOUNDING_POLL_INTERVAL).await;
        }
        let mut ticks = interval(STORE_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut changes = Changes::default();
        loop {
            ticks.tick().await;
            let trouble = self.step(config, leads, &mut changes).await.err();
            trouble.iter().for_each(|why| tracing::warn!(why, "backups are failing"));
            let mut known = self.known.lock();
            let since = known.trouble.as_ref().map_or_else(Instant::now, |(_, since)| *since);
            known.trouble = trouble.map(|why| (why, since));
            // Only the leader finds out whether this is still so.
            if !leads {
                (known.undeleted, known.replaced) = (None, false);
            }
        }
    }

    async fn step(&self, config: &Backup, leads: bool, changes: &mut Changes) -> Result<(), String> {
        let state = self.handle.view().state;
        let recovered_at = state.cluster().and_then(|cluster| cluster.recovered_at).unwrap_or_default();
        let store = self.store(config).await?;
        if leads && !self.say_alive(&store, recovered_at).await? {
            return Ok(());
        }
        // Another node may have made one, and somebody may have deleted one.
        let names = self.names(&store).await?;
        let now = self.now().await;
        // What the cluster had before it was restored or recovered is not its present state.
        let good = names.iter().filter(|(name, bytes)| name.recovered_at >= recovered_at && *bytes >= MIN_BACKUP_BYTES);
        let newest = due::newest(good.map(|(name, _)| name.taken_at), now);
        self.known.lock().newest = newest;
        if !leads
            && self.handle.status().quorum
            && self.alive(&store).await?.is_none_or(|alive| Millis(alive.at_ms).plus(LIVENESS_WINDOW_MS) < now)
        {
            return Err("the leader does not write to it; do all nodes share it?".to_owned());
        }
        changes.look(&state, now);
        if leads && due::is_due(now, newest, config.every, changes.since()) {
            tokio::select! {
                made = self.make(config) => drop(made?),
                () = self.stay_alive(&store, recovered_at) => {}
            }
            changes.done();
        }
        Ok(())
    }

    /// Opens the store, unless it is a directory that has lost the cluster's backups. That is what a mount point looks like
    /// while its share is not mounted, and backups there would be on the node's own disk.
    async fn store(&self, config: &Backup) -> Result<Store, String> {
        let store = Store::open(&config.place)?;
        let to = &config.place.to;
        let is_seen = self.dir.read_toml(SEEN).ok().flatten() == Some(SeenStore { to: to.clone() });
        if is_seen && store.lacks_directory(&self.cluster.to_string()).await.map_err(|error| error.to_string())? {
            let path = format!("{}/{}", to.trim_start_matches("file://").trim_end_matches('/'), self.cluster);
            return Err(format!(
                "{path} has disappeared; is its file system mounted? To start anew, create the directory"
            ));
        }
        Ok(store)
    }

    /// Notes that the configured directory has backups of this cluster.
    async fn note_seen(&self) {
        let Some(to) = self.config.as_ref().map(|config| config.place.to.clone()) else { return };
        let dir = self.dir.clone();
        let seen = SeenStore { to };
        if seen.to.starts_with("file://") && dir.read_toml(SEEN).ok().flatten().as_ref() != Some(&seen) {
            // If this fails, the next look at the store tries again.
            let _ = spawn_blocking(move || dir.write_toml(SEEN, &seen)).await;
        }
    }

    /// The present time. The members' clocks together are wrong more rarely than this node's.
    async fn now(&self) -> Millis {
        self.handle.majority_clock().await.map_or_else(now, |at| Millis(at.0))
    }

    /// Keeps saying that the cluster lives, so that nobody restores it during a slow upload. Returns if somebody has.
    async fn stay_alive(&self, store: &Store, recovered_at: Millis) {
        loop {
            sleep(STORE_CHECK_INTERVAL).await;
            if self.say_alive(store, recovered_at).await == Ok(false) {
                return;
            }
        }
    }

    /// Writes that the cluster lives. Returns false if it was restored elsewhere: then that one writes.
    async fn say_alive(&self, store: &Store, recovered_at: Millis) -> Result<bool, String> {
        let replaced = self.is_replaced(store, recovered_at).await?;
        self.known.lock().replaced = replaced;
        if replaced {
            return Ok(false);
        }
        let name = format!("{}/{ALIVE}", self.cluster);
        let text = StoreHeartbeat { recovered_at_ms: recovered_at.0, at_ms: self.now().await.0 }.text();
        store.put(&name, text.into()).await.map_err(|error| error.to_string()).map(|()| true)
    }

    /// What a leader has written last.
    async fn alive(&self, store: &Store) -> Result<Option<StoreHeartbeat>, String> {
        let found = store.get(&format!("{}/{ALIVE}", self.cluster)).await.map_err(|error| error.to_string())?;
        Ok(found.and_then(|text| StoreHeartbeat::read(&text)))
    }

    /// Whether the cluster was restored elsewhere.
    async fn is_replaced(&self, store: &Store, recovered_at: Millis) -> Result<bool, String> {
        Ok(self.alive(store).await?.is_some_and(|alive| alive.recovered_at_ms > recovered_at.0))
    }

    /// The backups of this cluster, oldest first, with their sizes.
    ///
    /// # Errors
    /// The store cannot be read.
    async fn names(&self, store: &Store) -> Result<Vec<(Name, u64)>, String> {
        let listed = store.list(&self.cluster.to_string()).await;
        let mut names = names::of(&listed.map_err(|error| error.to_string())?);
        names.sort();
        if !names.is_empty() {
            self.note_seen().await;
        }
        Ok(names)
    }

    /// The backups of this cluster, newest first, with their sizes and addresses.
    ///
    /// # Errors
    /// Backups are not set up here, or the store cannot be read.
    pub async fn list(&self) -> Result<Vec<(Name, u64, String)>, String> {
        let config = self.configured()?;
        let names = self.names(&self.store(config).await?).await?;
        let address = |name: &Name| format!("{}/{name}", config.place.to.trim_end_matches('/'));
        Ok(names.into_iter().rev().map(|(name, bytes)| (name.clone(), bytes, address(&name))).collect())
    }

    fn configured(&self) -> Result<&Backup, String> {
        let why = if self.is_copy() {
            "a copy of a cluster makes no backups"
        } else {
            "this node's configuration has no [backup]"
        };
        self.config.as_ref().ok_or_else(|| why.to_owned())
    }
}

/// Removes what a process left that died while it made a backup.
pub fn tidy(dir: &DataDir) {
    let work = dir.join(make::WORK);
    if work.exists()
        && let Err(error) = std::fs::remove_dir_all(&work).and_then(|()| durable::sync_directory(dir.path()))
    {
        tracing::warn!(%error, "cannot remove an unfinished backup");
    }
}

/// The present time by this machine's clock. It must not be rounded down: jobs of a lost cluster count as such only if they ended
/// before its recovery.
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
