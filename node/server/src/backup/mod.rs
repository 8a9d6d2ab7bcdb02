//! Backups of the cluster's state in a place outside of the cluster, and the way back.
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
//! [`restore`] makes a node of one. A restored cluster has a later `RECOVERED_AT`. So if the old cluster comes back, it sees in
//! `alive` that it was replaced.

pub mod about;
mod due;
mod make;
pub mod names;
pub mod restore;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_client::pki::ca::Authority;
use hodei_common::durable;
use hodei_objects::clock;
use hodei_raft::{Handle, Leadership};
use hodei_state::ids::{ClusterId, Millis};
use hodei_store::Store;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::{
    about::Alive,
    due::Changes,
    names::{ALIVE, Name},
};
use crate::{
    background::Background,
    startup::{config::backup::Backup, data_dir::DataDir},
};

/// How often to look whether the cluster is founded.
const FOUNDED: Duration = Duration::from_millis(200);
/// How often the leader says that the cluster lives, and looks whether a backup is due.
const EVERY: Duration = Duration::from_secs(60);
/// How long one request to the store may take, if it is small.
const SMALL: Duration = Duration::from_secs(30);

/// What the leader knows of the backups. Other nodes know nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// When the newest good backup was made.
    pub newest: Option<Millis>,
    /// Why the last try failed.
    pub trouble: Option<String>,
    /// The cluster was restored elsewhere, and this one must stop.
    pub replaced: bool,
    /// Since when this node leads and looks after backups.
    pub since: Option<Instant>,
}

/// Makes backups.
pub struct Backups {
    handle: Handle,
    cluster: ClusterId,
    dir: Arc<DataDir>,
    authority: Arc<Authority>,
    config: Option<Backup>,
    background: Background,
    known: Mutex<Known>,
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
        authority: Arc<Authority>,
        config: Option<Backup>,
        background: Background,
    ) -> Self {
        let (known, making) = (Mutex::default(), tokio::sync::Mutex::default());
        Self { handle, cluster, dir, authority, config, background, known, making }
    }

    /// The settings, if backups are set up on this node.
    #[must_use]
    pub fn config(&self) -> Option<&Backup> {
        self.config.as_ref()
    }

    /// What this node knows of the backups, if it leads.
    #[must_use]
    pub fn known(&self) -> Known {
        self.known.lock().clone()
    }

    /// Makes backups while this node leads, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let Some(config) = self.config.clone() else { return stop.cancelled().await };
        let mut leadership = self.handle.leadership();
        loop {
            let leads = matches!(*leadership.borrow_and_update(), Leadership::Leading { .. });
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.look_after(&config), if leads => {}
            }
            *self.known.lock() = Known::default();
        }
    }

    /// Does not end by itself; the caller drops it when the leadership changes.
    async fn look_after(&self, config: &Backup) {
        self.known.lock().since = Some(Instant::now());
        // Until the cluster is founded, there is nothing to keep.
        while self.handle.inspect(|state| state.cluster().is_none()) {
            sleep(FOUNDED).await;
        }
        let mut ticks = interval(EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut changes = Changes::default();
        loop {
            ticks.tick().await;
            if let Err(why) = self.step(config, &mut changes).await {
                tracing::warn!(why, "there is no new backup");
                self.known.lock().trouble = Some(why);
            }
        }
    }

    async fn step(&self, config: &Backup, changes: &mut Changes) -> Result<(), String> {
        let state = self.handle.view().state;
        let Some(cluster) = state.cluster() else { return Ok(()) };
        let recovered_at = cluster.recovered_at.unwrap_or_default();
        let store = Store::open(&config.place)?;
        if !self.say_alive(&store, recovered_at).await? {
            return Ok(());
        }
        let now = self.now().await;
        changes.look(&state, now);
        let is_due = |newest| due::is_due(now, newest, config.every, changes.since());
        if !is_due(self.known().newest) {
            return Ok(());
        }
        // Another node may have made one, as the leader before or for `backup now`.
        let newest = self.names(&store).await?.last().map(|(name, _)| name.taken_at);
        self.known.lock().newest = newest;
        if is_due(newest) {
            tokio::select! {
                made = self.make(config) => drop(made?),
                () = self.stay_alive(&store, recovered_at) => {}
            }
            changes.done();
        }
        Ok(())
    }

    /// The present time. The members' clocks together are wrong more rarely than this node's.
    async fn now(&self) -> Millis {
        self.handle.majority_clock().await.map_or_else(now, |at| Millis(at.0))
    }

    /// Keeps saying that the cluster lives, so that nobody restores it during a slow upload. Returns if somebody has.
    async fn stay_alive(&self, store: &Store, recovered_at: Millis) {
        loop {
            sleep(EVERY).await;
            if self.say_alive(store, recovered_at).await == Ok(false) {
                return;
            }
        }
    }

    /// Writes that the cluster lives. Returns false if it was restored elsewhere: then that one writes.
    async fn say_alive(&self, store: &Store, recovered_at: Millis) -> Result<bool, String> {
        let name = format!("{}/{ALIVE}", self.cluster);
        let late = |_| "the store does not answer in time".to_owned();
        let found = timeout(SMALL, store.get(&name)).await.map_err(late)?.map_err(|error| error.to_string())?;
        let newer = found.and_then(|text| Alive::read(&text)).filter(|alive| alive.recovered_at_ms > recovered_at.0);
        self.known.lock().replaced = newer.is_some();
        if newer.is_some() {
            return Ok(false);
        }
        let text = Alive { recovered_at_ms: recovered_at.0, at_ms: self.now().await.0 }.text();
        let written = timeout(SMALL, store.put(&name, text.into())).await.map_err(late)?;
        written.map_err(|error| error.to_string()).map(|()| true)
    }

    /// The backups of this cluster, oldest first, with their sizes.
    ///
    /// # Errors
    /// The store cannot be read.
    async fn names(&self, store: &Store) -> Result<Vec<(Name, u64)>, String> {
        let listed = timeout(SMALL, store.list(&self.cluster.to_string())).await;
        let listed = listed.map_err(|_| "the store does not answer in time".to_owned())?;
        let mut names = names::of(&listed.map_err(|error| error.to_string())?);
        names.sort();
        Ok(names)
    }

    /// The backups of this cluster, newest first, with their sizes and addresses.
    ///
    /// # Errors
    /// Backups are not set up here, or the store cannot be read.
    pub async fn list(&self) -> Result<Vec<(Name, u64, String)>, String> {
        let config = self.config.as_ref().ok_or_else(not_set_up)?;
        let names = self.names(&Store::open(&config.place)?).await?;
        let address = |name: &Name| format!("{}/{name}", config.place.to.trim_end_matches('/'));
        Ok(names.into_iter().rev().map(|(name, bytes)| (name.clone(), bytes, address(&name))).collect())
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

/// The present time by this machine's clock.
fn now() -> Millis {
    Millis(u64::try_from(clock::unix_seconds()).unwrap_or_default().saturating_mul(1_000))
}

/// Why a node makes no backups.
fn not_set_up() -> String {
    "this node's configuration has no [backup]".to_owned()
}
