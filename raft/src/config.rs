//! The settings of a replica.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use hodei_state::ids::{ClusterId, NodeId};
use openraft::SnapshotPolicy;
use tonic::transport::Channel;

use crate::{
    error::StartError,
    log_store,
    os::{Clock, SystemClock},
    timing::{MAX_DELAY, Timing},
};

/// Distinguishes clusters that were founded from the same bootstrap files. Such clusters share the cluster id and the
/// CA, but their logs have different entries at the same index and term, which Raft cannot detect. 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FoundingId(pub u64);

impl FoundingId {
    /// Whether both ids are known and differ. Releases before 0.4.0 send no founding id.
    pub fn differs_from(self, other: Self) -> bool {
        self.0 != 0 && other.0 != 0 && self != other
    }
}

/// A replica's identity, directory and timing.
#[derive(Clone)]
pub struct Config {
    /// This node's id; never reused within the cluster.
    pub node_id: NodeId,
    /// Peers with a different cluster id are rejected.
    pub cluster_id: ClusterId,
    /// Tells apart clusters that were created from the same bootstrap files. Peers with another id are rejected.
    pub founding: FoundingId,
    /// The directory that contains `wal/`, `db/`, `snapshots/` and `payloads/`.
    pub dir: PathBuf,
    pub timing: Timing,
    pub storage: StorageConfig,
    /// This node's clock. Timestamps follow the median of a majority's wall clocks, not this one alone.
    pub clock: Arc<dyn Clock>,
}

impl Config {
    /// Uses the defaults for everything but identity and directory.
    pub fn new(node_id: NodeId, cluster_id: ClusterId, dir: PathBuf) -> Self {
        Self {
            node_id,
            cluster_id,
            founding: FoundingId::default(),
            dir,
            timing: Timing::default(),
            storage: StorageConfig::for_process(),
            clock: Arc::new(SystemClock::default()),
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("node_id", &self.node_id)
            .field("cluster_id", &self.cluster_id)
            .field("dir", &self.dir)
            .field("timing", &self.timing)
            .field("storage", &self.storage)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug)]
pub struct StorageConfig {
    pub log: log_store::Options,
    /// A snapshot is due after this many bytes of log, or after the size of the last snapshot if that is larger.
    pub snapshot_log_bytes: u64,
    /// Number of entries that stay in the log behind a snapshot, for followers that lag.
    pub keep_entries: u64,
    /// Maximum size of those entries together.
    pub keep_bytes: u64,
    /// Entries are purged in batches of at least this many.
    pub purge_batch: u64,
    /// Size of sled's page cache in bytes.
    pub sled_cache: u64,
    /// Minimum interval at which changed rows are written to sled.
    pub write_interval: Duration,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            log: log_store::Options::default(),
            snapshot_log_bytes: 64 << 20,
            keep_entries: 10_000,
            keep_bytes: 32 << 20,
            purge_batch: 1_000,
            sled_cache: 64 << 20,
            write_interval: Duration::from_secs(1),
        }
    }
}

impl StorageConfig {
    /// Returns the defaults. The failpoint `tune::small-logs` shrinks them, so that tests get new snapshots and
    /// segments every few seconds.
    fn for_process() -> Self {
        let mut storage = Self::default();
        if hodei_state::armed!("tune::small-logs") {
            storage.log.wal.segment_bytes = 64 << 10;
            storage.snapshot_log_bytes = 8 << 10;
            storage.keep_entries = 5;
            storage.purge_batch = 1;
        }
        storage
    }
}

/// Provides connections to peers. Implementations return cheap clones of channels that connect on first use.
pub trait Dialer: Send + Sync + 'static {
    /// Returns `None` if the node's address is not known.
    fn channel(&self, node: NodeId) -> Option<Channel>;
}

/// Maximum number of entries in one append message.
const MAX_PAYLOAD_ENTRIES: u64 = 512;
/// Maximum number of entries in one write to the log.
const MAX_APPEND_ENTRIES: u64 = 4096;
/// Timeout for sending and installing the last chunk of a snapshot.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn openraft_config(config: &Config) -> Result<Arc<openraft::Config>, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);

    // openraft's timeouts cannot change at run time, and they also limit its RPCs. So it gets the longest values that
    // we may need. Its timers are disabled, and `handle/election.rs` replaces them.
    let longest = config.timing.delayed(MAX_DELAY).election_max;
    openraft::Config {
        cluster_name: config.cluster_id.to_string(),
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: millis(longest),
        election_timeout_min: millis(longest) + 1,
        election_timeout_max: millis(2 * longest),
        install_snapshot_timeout: millis(INSTALL_SNAPSHOT_TIMEOUT),
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        max_append_entries: Some(MAX_APPEND_ENTRIES),
        // The handle triggers snapshots itself, based on the size of the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.storage.keep_entries,
        purge_batch_size: config.storage.purge_batch,
        // A restarted leader may have lost state that it had applied, so it must be elected again.
        enable_leader_restore: Some(false),
        // Do not resend entries to a follower that has lost them after acknowledging them: it must not rejoin as if it
        // had only been lagging.
        allow_log_reversion: None,
        ..openraft::Config::default()
    }
    .validate()
    .map(Arc::new)
    .map_err(|error| StartError::Raft(error.to_string()))
}
