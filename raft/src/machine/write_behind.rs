//! The write-behind thread. Only this thread writes payload files and sled.
//!
//! `apply` adds the keys of changed rows to [`StagedChanges`] and never waits. In each pass, the thread takes all
//! staged keys and a copy of the state as of the last staged change. It waits until the log is durable up to that
//! change, because openraft applies entries before the local log is synced. Then it writes the payloads and one sled
//! batch.
//!
//! The thread sleeps between passes, to limit its share of disk and CPU. A restart replays changes that were not
//! written. If sled fails, the thread stops using it, and the next start rebuilds it.
//!
//! Keys are staged and taken under the lock that protects the state, so that the keys always match the copy.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use hodei_state::RowKey;
use parking_lot::{Condvar, Mutex};
use tokio::{runtime, sync::oneshot};

use super::{
    LogDurable,
    replica::{Replica, ReplicatedState},
    sled_store::{MetaV1, SledStore},
    snapshot::Snapshots,
};
use crate::{codec::StoredMembershipV1, types::LogId};

/// If this many bytes of changes wait to be written, the thread writes them without its usual delay.
const URGENT_BYTES: u64 = 64 << 20;
/// Replaces [`URGENT_BYTES`] while memory is short. sled needs several times a batch's size to write it.
const LOW_MEMORY_URGENT_BYTES: u64 = 4 << 20;
/// Estimated size of a row, in addition to the size of the command that wrote it.
const ROW_OVERHEAD_BYTES: u64 = 128;
/// The delay between passes, as a multiple of the last pass's duration.
const DELAY_FACTOR: u32 = 9;
/// How long a pass waits for the log to become durable before it gives up until the next pass.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Changes that are not yet on disk.
#[derive(Default)]
struct StagedChanges {
    /// Keys of written or removed rows, with duplicates. `apply` only appends; the write-behind thread deduplicates.
    keys: Vec<RowKey>,
    /// Approximate number of bytes to write.
    bytes: u64,
    /// Bytes of log applied since the last snapshot, as of the last change.
    log_bytes: u64,
    /// Whether an entry was applied, even if it changed no row.
    dirty: bool,
    /// Whether all rows changed because a snapshot was installed.
    replace: bool,
    /// Callers that wait until all payloads staged before their call are durable.
    payload_waiters: Vec<oneshot::Sender<io::Result<()>>>,
    /// Whether unused payload files should be removed.
    collect_garbage: bool,
    stop: bool,
}

struct Shared {
    staged: Mutex<StagedChanges>,
    wake: Condvar,
    /// Index up to which sled holds the state, for tests and status.
    written: AtomicU64,
    urgent_bytes: AtomicU64,
}

/// Owns the write-behind thread. In a simulation without threads, a task does the work and ends with its runtime.
pub(crate) struct WriteBehind {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Hands work to the write-behind thread. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WriteBehindHandle(Arc<Shared>);

struct Writer {
    shared: Arc<Shared>,
    store: Option<SledStore>,
    replica: Arc<Replica>,
    snapshots: Arc<Snapshots>,
    log: LogDurable,
    runtime: runtime::Handle,
    interval: Duration,
}

impl WriteBehind {
    /// Starts the thread, or in a simulation a task. Call it within a tokio runtime.
    pub(crate) fn spawn(
        store: Option<SledStore>,
        replica: Arc<Replica>,
        snapshots: Arc<Snapshots>,
        log: LogDurable,
        interval: Duration,
        is_simulated: bool,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            staged: Mutex::default(),
            wake: Condvar::new(),
            written: AtomicU64::new(0),
            urgent_bytes: AtomicU64::new(URGENT_BYTES),
        });
        let writer = Writer {
            shared: shared.clone(),
            store,
            replica,
            snapshots,
            log,
            runtime: runtime::Handle::current(),
            interval,
        };

        let thread = if is_simulated {
            tokio::spawn(writer.run_as_task());
            None
        } else {
            Some(std::thread::Builder::new().name("write-behind".to_owned()).spawn(move || writer.run())?)
        };
        Ok(Self { shared, thread: Mutex::new(thread) })
    }

    pub(crate) fn stage(&self) -> WriteBehindHandle {
        WriteBehindHandle(self.shared.clone())
    }

    /// While memory is short, the thread writes small batches, which need less memory but more time.
    pub(crate) fn set_memory_short(&self, is_short: bool) {
        self.shared
            .urgent_bytes
            .store(if is_short { LOW_MEMORY_URGENT_BYTES } else { URGENT_BYTES }, Ordering::Relaxed);
    }

    /// Index up to which sled durably holds the state.
    pub(crate) fn written(&self) -> u64 {
        self.shared.written.load(Ordering::Acquire)
    }

    /// Writes the staged changes as far as the log is durable, and stops the thread. Blocks.
    pub(crate) fn stop(&self) {
        self.shared.staged.lock().stop = true;
        self.shared.wake.notify_all();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the write-behind thread panicked");
        }
    }
}

impl WriteBehindHandle {
    /// Stages the changes of an applied entry of size `bytes`. The caller must hold the state's write lock.
    pub(super) fn changed(&self, keys: &[RowKey], bytes: u64, log_bytes: u64) {
        let mut staged = self.0.staged.lock();
        staged.keys.extend(keys);
        staged.bytes += bytes + keys.len() as u64 * ROW_OVERHEAD_BYTES;
        staged.log_bytes = log_bytes;
        staged.dirty = true;
        let is_urgent = staged.bytes >= self.0.urgent_bytes.load(Ordering::Relaxed);
        drop(staged);
        if is_urgent {
            self.0.wake.notify_one();
        }
    }

    /// Stages a full rewrite, because a snapshot has replaced the state. The caller must hold the state's write lock.
    pub(super) fn replaced(&self) {
        let mut staged = self.0.staged.lock();
        staged.keys = Vec::new();
        staged.bytes = 0;
        staged.log_bytes = 0;
        staged.dirty = true;
        staged.replace = true;
        staged.collect_garbage = true;
        drop(staged);
        self.0.wake.notify_one();
    }

    /// Waits until all payloads stored so far are durable.
    pub(super) async fn payloads_durable(&self) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.0.staged.lock().payload_waiters.push(sender);
        self.0.wake.notify_one();
        receiver.await.map_err(|_| io::Error::other("the write-behind thread has ended"))?
    }

    /// Asks the thread to remove unused payload files in its next pass.
    pub(crate) fn collect_garbage(&self) {
        self.0.staged.lock().collect_garbage = true;
        self.0.wake.notify_one();
    }
}

impl Writer {
    fn run(mut self) {
        let mut delay = self.interval;
        loop {
            self.wait_for_work(delay);
            let started = Instant::now();
            let (staged, replicated) = self.take();
            let stop = staged.stop;
            let succeeded = self.run_pass(staged, replicated);
            if stop {
                return;
            }

            if !succeeded {
                // Do not retry at once: the disk may be full.
                std::thread::sleep(self.interval);
            }
            delay = self.interval.max(started.elapsed() * DELAY_FACTOR);
        }
    }

    async fn run_as_task(mut self) {
        loop {
            tokio::time::sleep(self.interval).await;
            let (staged, replicated) = self.take();
            let stop = staged.stop;
            self.run_pass(staged, replicated);
            if stop {
                return;
            }
        }
    }

    /// Waits until there is work to do. Waits at least `delay`, unless the work is urgent.
    fn wait_for_work(&self, delay: Duration) {
        let not_before = Instant::now() + delay;
        let mut staged = self.shared.staged.lock();
        loop {
            let is_urgent = staged.stop
                || staged.bytes >= self.shared.urgent_bytes.load(Ordering::Relaxed)
                || staged.replace
                || staged.collect_garbage
                || !staged.payload_waiters.is_empty();
            if is_urgent {
                return;
            }

            let timed_out = self.shared.wake.wait_until(&mut staged, not_before).timed_out();
            if timed_out && (staged.dirty || self.replica.payloads.has_unwritten()) {
                return;
            }
            if timed_out {
                // Nothing to write: check again after the interval.
                self.shared.wake.wait_for(&mut staged, self.interval);
            }
        }
    }

    /// Takes the staged changes, and the state as of the last one.
    fn take(&self) -> (StagedChanges, ReplicatedState) {
        self.replica.with(|replicated| {
            let mut staged = self.shared.staged.lock();
            let stop = staged.stop;
            (std::mem::replace(&mut *staged, StagedChanges { stop, ..StagedChanges::default() }), replicated.clone())
        })
    }

    /// Writes the payloads, then the rows. Returns false if the payloads cannot be written.
    fn run_pass(&mut self, mut staged: StagedChanges, replicated: ReplicatedState) -> bool {
        let payloads = self.replica.payloads.flush();
        if let Err(error) = &payloads {
            tracing::error!(%error, "payload files cannot be written");
        }

        for waiter in staged.payload_waiters.drain(..) {
            let result = match &payloads {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            // The receiver is gone if the snapshot build was cancelled.
            let _ = waiter.send(result);
        }

        // Collect garbage also after a failure, because the disk may be full of it.
        let collect_garbage = std::mem::take(&mut staged.collect_garbage);
        match payloads {
            Ok(()) => self.write(staged, replicated),
            Err(_) => self.restage(staged),
        }
        if collect_garbage {
            self.collect_garbage();
        }
        payloads.is_ok()
    }

    /// Writes the staged rows to sled once the log is durable up to them. After a sled error, sled is not used again.
    fn write(&mut self, staged: StagedChanges, replicated: ReplicatedState) {
        if !staged.dirty || self.store.is_none() {
            return;
        }
        if !self.log_durable_through(replicated.applied) {
            // Retry the rows in the next pass.
            self.restage(staged);
            return;
        }
        let Some(store) = &mut self.store else { return };

        hodei_state::failpoint!("sled::before-write");
        let meta = MetaV1 {
            applied: replicated.applied.map(Into::into),
            membership: StoredMembershipV1::from(&*replicated.membership),
            hash: replicated.state.hash(),
            log_bytes: staged.log_bytes,
        };
        let written = if staged.replace {
            store.replace(&replicated.state, &meta)
        } else {
            store.write(replicated.state, &sort_and_dedup(staged.keys), &meta)
        };
        hodei_state::failpoint!("sled::after-write");

        match written {
            Ok(()) => self.shared.written.store(replicated.applied.map_or(0, |id| id.index()), Ordering::Release),
            Err(error) => {
                tracing::error!(%error, "sled cannot be written; the state is rebuilt at the next start");
                self.store = None;
            }
        }
    }

    /// Waits until the log is durable up to `applied`, and returns false if that fails or times out. There is no need
    /// to wait if the current snapshot already covers the entry.
    fn log_durable_through(&self, applied: Option<LogId>) -> bool {
        let Some(applied) = applied else { return true };
        if self.snapshots.current_id() >= Some(applied) {
            return true;
        }

        self.runtime
            .block_on(async { tokio::time::timeout(LOG_TIMEOUT, self.log.through(applied)).await })
            .is_ok_and(|waited| waited.is_ok())
    }

    /// Merges changes that could not be written with those that were staged meanwhile.
    fn restage(&self, older: StagedChanges) {
        // Deduplicate, so that the keys do not pile up while the disk keeps failing.
        let keys = sort_and_dedup(older.keys);
        let mut staged = self.shared.staged.lock();
        if staged.replace {
            // A snapshot was installed meanwhile, so the older changes are obsolete.
            return;
        }

        if !staged.dirty {
            staged.log_bytes = older.log_bytes;
        }
        staged.dirty |= older.dirty;
        staged.replace = older.replace;
        staged.bytes += older.bytes;
        staged.keys.extend(keys);
    }

    fn collect_garbage(&self) {
        match self.replica.payloads.collect_garbage(&self.replica, || self.snapshots.digests()) {
            Ok(0) => {}
            Ok(removed) => tracing::debug!(removed, "collected payload files"),
            Err(error) => tracing::warn!(%error, "payload files cannot be collected"),
        }
    }
}

fn sort_and_dedup(mut keys: Vec<RowKey>) -> Vec<RowKey> {
    keys.sort_unstable();
    keys.dedup();
    keys
}
