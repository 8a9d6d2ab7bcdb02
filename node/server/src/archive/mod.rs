//! Keeps the logs and files of ended jobs in a bucket or a directory, and serves them once the nodes have removed them.
//!
//! The leader archives jobs in the order in which they ended ([`archiver`]), and records its progress in the state as
//! the archive mark. Retention removes nothing beyond the mark unless disks are full. Any node can read the archive
//! ([`find`], [`replay`], [`bundles`]). Keys derive from ids alone ([`keys`]), so a restored cluster needs no
//! catalogue.
//!
//! ```text
//! CLUSTER/archive.toml                        the archive's metadata ([`ledger`])
//! CLUSTER/jobs/7f/JOB.jsonl.zst               a job and its logs ([`record`])
//! CLUSTER/tasks/c3/TIME/ARRAY_1_900_….zst     the records and small outputs of many tasks ([`pack`])
//! CLUSTER/bundles/9a/DIGEST.tar.zst           an upload, or outputs; with parts, in the form of [`hodei_bundle::dated`]
//! CLUSTER/…/NAME.used                         when a later job has last referred to NAME ([`expiry`])
//! ```

mod archiver;
mod batch;
mod bundles;
mod dated;
mod expiry;
mod find;
mod flush;
mod keys;
mod ledger;
mod lru;
mod pack;
mod record;
mod recording;
mod removal;
mod replay;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hodei_object_store::{Store, StoreConfig};
use hodei_state::ids::ClusterId;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tonic::Status;

pub use self::{archiver::Archiver, find::ArchivedJob, flush::Flusher};
use self::{bundles::ArchivedBundle, flush::Flushes, keys::Keys, lru::LruCache, pack::Pack};
use crate::{config::archive::ArchiveConfig, error};

/// How long to wait for the archive before falling back to the nodes, for a job that is still in the state.
const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Objects are read and cached in blocks of this size.
const BLOCK_BYTES: u64 = 4 << 20;
const MAX_CACHED_BYTES: usize = 32 << 20;
/// In the cache, a block weighs its size in bytes, but at least this much.
const MIN_BLOCK_WEIGHT: usize = 64 << 10;
const MAX_CACHED_TASKS: usize = 200_000;
const MAX_CACHED_BUNDLES: usize = 64;

/// The archive of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Archive(Arc<Inner>);

struct Inner {
    config: ArchiveConfig,
    keys: Keys,
    /// The store, or why it cannot be opened. The error is returned on each use, so that wrong credentials do not keep
    /// the node from starting.
    store: Result<Store, String>,
    /// Cached blocks by object key, object size and block offset. Concurrent readers of a block share one request.
    blocks: LruCache<(String, u64, u64), Arc<OnceCell<Bytes>>>,
    packs: LruCache<String, Arc<Pack>>,
    /// Cached locations of bundles, by digest.
    bundles: LruCache<String, ArchivedBundle>,
    /// Held while searching for a bundle, so that parallel reads of one pack list the store only once.
    search_lock: tokio::sync::Mutex<()>,
    status: Mutex<ArchiveStatus>,
    flushes: Flushes,
    /// Held while the ledger is changed.
    ledger: tokio::sync::Mutex<()>,
}

/// What a node knows of the archive's health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveStatus {
    /// The latest error from archiving or checking the store, and when the consecutive failures began.
    pub failure: Option<(String, Instant)>,
    /// Why expired objects could not be deleted.
    pub delete_error: Option<String>,
    /// How many logs and bundles were lost before they could be archived.
    pub incomplete: u64,
}

/// A byte range of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Extent {
    key: String,
    object_bytes: u64,
    range: Range<u64>,
}

impl Extent {
    fn whole(key: String, bytes: u64) -> Self {
        Self { key, object_bytes: bytes, range: 0..bytes }
    }

    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }
}

impl Archive {
    /// Creates the archive without any I/O. Returns `None` if none is configured, or if the cluster was restored with
    /// `--as-copy`: a copy must not touch the original's store.
    pub fn new(
        cluster: ClusterId,
        config: Option<&ArchiveConfig>,
        open: impl FnOnce(&StoreConfig) -> Result<Store, String>,
    ) -> Option<Self> {
        let config = config.filter(|_| !cluster.is_copy())?.clone();
        Some(Self(Arc::new(Inner {
            store: open(&config.place),
            config,
            keys: Keys(cluster),
            blocks: LruCache::new(MAX_CACHED_BYTES),
            packs: LruCache::new(MAX_CACHED_TASKS),
            bundles: LruCache::new(MAX_CACHED_BUNDLES),
            search_lock: tokio::sync::Mutex::default(),
            status: Mutex::default(),
            flushes: Flushes::default(),
            ledger: tokio::sync::Mutex::default(),
        })))
    }

    /// A hash of the settings that must be equal on all nodes. Never 0.
    pub fn fingerprint(&self) -> u64 {
        self.0.config.fingerprint()
    }

    pub fn status(&self) -> ArchiveStatus {
        self.0.status.lock().clone()
    }

    fn record_failure(&self, failure: Option<String>) {
        if let Some(reason) = &failure {
            tracing::warn!(why = reason, "the archive is failing");
        }

        let mut status = self.0.status.lock();
        let since = status.failure.as_ref().map_or_else(Instant::now, |(_, since)| *since);
        status.failure = failure.map(|reason| (reason, since));
    }

    fn keys(&self) -> Keys {
        self.0.keys
    }

    fn store(&self) -> Result<&Store, Status> {
        self.0.store.as_ref().map_err(store_error)
    }

    /// Restricts the permissions of a directory store, so that jobs on machines that also mount it cannot read it.
    async fn restrict_access(&self) -> Result<(), Status> {
        self.store()?.restrict_directory(&self.keys().0.to_string()).await.map_err(store_error)
    }

    /// The extent of a whole object; `None` if the object does not exist.
    async fn object_extent(&self, key: String) -> Result<Option<Extent>, Status> {
        let size = self.store()?.size(&key).await.map_err(store_error)?;
        Ok(size.map(|bytes| Extent::whole(key, bytes)))
    }

    /// Reads from a non-empty extent up to the next block boundary, and advances the extent past those bytes.
    async fn read_chunk(&self, extent: &mut Extent) -> Result<Bytes, Status> {
        if extent.range.end > extent.object_bytes {
            return Err(damaged(&extent.key, "it is too short"));
        }

        let start = extent.range.start / BLOCK_BYTES * BLOCK_BYTES;
        let end = extent.object_bytes.min(start + BLOCK_BYTES);
        let name = (extent.key.clone(), extent.object_bytes, start);
        let block = self.0.blocks.get(&name).unwrap_or_default();
        self.0.blocks.put(name, block.clone(), MIN_BLOCK_WEIGHT.max((end - start) as usize));
        let store = self.store()?;
        let block = block.get_or_try_init(|| store.get_range(&extent.key, start..end)).await.map_err(store_error)?;

        let until = extent.range.end.min(end);
        let from = std::mem::replace(&mut extent.range.start, until);
        Ok(block.slice((from - start) as usize..(until - start) as usize))
    }
}

fn store_error(reason: impl Display) -> Status {
    error::unavailable(format!("cannot use the archive: {reason}"))
}

fn damaged(key: &str, reason: impl Display) -> Status {
    error::failed_precondition(format!("the object {key} in the archive is damaged: {reason}"))
}
