//! The part of the state machine that the rest of the node shares: the state, the applied index and the subscribers.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use hodei_state::{RowKey, State, ids::Millis};
use openraft::alias::StoredMembershipOf;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::{payloads::Payloads, topics::Topics};
use crate::types::{LogId, TypeConfig};

/// The state's hash is recorded after every this many entries, for comparison with other nodes.
pub(crate) const HASH_INTERVAL_ENTRIES: u64 = 64;
/// How many recent hashes of the state are kept.
const HASHES_KEPT: usize = 512;

/// The state, the last entry applied to it, and the membership. They change together, under one lock.
#[derive(Clone, Default)]
pub(crate) struct ReplicatedState {
    pub(crate) state: State,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembershipOf<TypeConfig>>,
}

/// Shared between the state machine, which alone writes, and all readers.
pub(crate) struct Replica {
    replicated: RwLock<ReplicatedState>,
    applied: watch::Sender<Option<LogId>>,
    pub(crate) topics: Topics,
    pub(crate) payloads: Payloads,
    hashes: Mutex<VecDeque<(u64, u128)>>,
    /// Bytes of log applied since the last snapshot.
    log_bytes: AtomicU64,
    /// The sum of the applied forward jumps of the cluster's time. It is copied from the state, so that timestamping an
    /// entry never waits for the state's lock.
    stepped_ms: AtomicU64,
    /// A snapshot is due after this many bytes of log.
    snapshot_threshold: AtomicU64,
    min_snapshot_log_bytes: u64,
    pub(crate) snapshot_due: Notify,
}

impl Replica {
    pub(crate) fn new(replicated: ReplicatedState, payloads: Payloads, min_snapshot_log_bytes: u64) -> Self {
        let (applied, _) = watch::channel(replicated.applied);
        Self {
            stepped_ms: AtomicU64::new(replicated.state.stepped_ms()),
            replicated: RwLock::new(replicated),
            applied,
            topics: Topics::default(),
            payloads,
            hashes: Mutex::default(),
            log_bytes: AtomicU64::new(0),
            snapshot_threshold: AtomicU64::new(min_snapshot_log_bytes),
            min_snapshot_log_bytes,
            snapshot_due: Notify::new(),
        }
    }

    /// Returns a consistent copy. Copying is cheap, because the tables are persistent maps.
    pub(crate) fn replicated(&self) -> ReplicatedState {
        self.replicated.read().clone()
    }

    /// Reads the state without a copy. `read` must be short, because `apply` waits for it.
    pub(crate) fn with<R>(&self, read: impl FnOnce(&ReplicatedState) -> R) -> R {
        read(&self.replicated.read())
    }

    /// Subscribes to the id of the last applied entry.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    /// Changes the state. Only the state machine calls this, for one entry at a time.
    pub(super) fn change<R>(&self, change: impl FnOnce(&mut ReplicatedState) -> R) -> R {
        let mut replicated = self.replicated.write();
        let result = change(&mut replicated);
        self.stepped_ms.store(replicated.state.stepped_ms(), Ordering::Release);
        result
    }

    /// Notifies all subscribers that the entry at `log_id` is applied.
    pub(super) fn publish(&self, log_id: LogId, changed: &[RowKey], bytes: u64) {
        if log_id.index().is_multiple_of(HASH_INTERVAL_ENTRIES) {
            let hash = self.with(|replicated| replicated.state.hash());
            let mut hashes = self.hashes.lock();
            if hashes.len() == HASHES_KEPT {
                hashes.pop_front();
            }
            hashes.push_back((log_id.index(), hash));
        }

        self.applied.send_replace(Some(log_id));
        self.topics.notify(log_id.index(), changed);

        let total = self.log_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total >= self.snapshot_threshold.load(Ordering::Relaxed) {
            self.snapshot_due.notify_one();
        }
    }

    /// Replaces the whole state and wakes all subscribers, because none of them saw the changes in between.
    /// `on_replace` runs under the lock. Returns the old state, which may take seconds to free.
    pub(super) fn replace(&self, replicated: ReplicatedState, on_replace: impl FnOnce()) -> ReplicatedState {
        let applied = replicated.applied;
        let old = self.change(|current| {
            on_replace();
            std::mem::replace(current, replicated)
        });

        self.hashes.lock().clear();
        self.applied.send_replace(applied);
        self.topics.notify_all(applied.map_or(0, |id| id.index()));
        old
    }

    /// Records that a snapshot of `size` bytes is durable. The next one is due after as many bytes of log, or after the
    /// configured minimum if that is more.
    pub(super) fn snapshot_taken(&self, size: u64) {
        self.log_bytes.store(0, Ordering::Relaxed);
        let size = if hodei_state::armed!("tune::small-logs") { 0 } else { size };
        self.snapshot_threshold.store(self.min_snapshot_log_bytes.max(size), Ordering::Relaxed);
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_log_bytes(&self, bytes: u64) {
        self.log_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Hashes of the state at recent indexes, oldest first.
    pub(crate) fn hashes(&self) -> Vec<(u64, u128)> {
        self.hashes.lock().iter().copied().collect()
    }

    /// The sum of the applied forward jumps of the cluster's time (clock steps), in milliseconds.
    pub(crate) fn stepped_ms(&self) -> u64 {
        self.stepped_ms.load(Ordering::Acquire)
    }

    /// The newest timestamp in the state.
    pub(crate) fn stamp(&self) -> Millis {
        self.with(|replicated| replicated.state.stamp())
    }
}
