//! Threads and queues around the engine, and [`Wal`], the handle for all users of the log.
//!
//! ```text
//! submit ──queue──▶ writer: write, fdatasync ──▶ marker: mark, fdatasync, callbacks ──▶ remover: remove segments
//!                      ▲
//!                      └── prepared segment ── preparer: create segments
//! ```
//! The first queue is bounded by bytes ([`Wal::admit`]), the others by length. [`Wal::close`], or dropping the last
//! handle, closes the first queue. Each thread then finishes its work and closes the next queue, so all submitted
//! records are written.

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{
    EntryId, Lsn, OpenError, Options, Record, Recovered,
    durable::{Durable, DurablePoint, closed, durable},
    fatal::PanicGuard,
    index::{Index, ReadPlan},
    recover,
    steps::WalStepper,
    threads::{DurableCallback, Marker, Permit, QueuedRecords, SegmentDir, SegmentPreparer, SegmentRemover, Writer},
};
use crate::os::{Entropy, Fs, RealFs};

/// Bytes of queue capacity that one semaphore permit stands for.
const BYTES_PER_PERMIT: usize = 1024;
/// Maximum number of written groups of records that wait for the high-water mark to be synced.
const MAX_UNMARKED_GROUPS: usize = 64;
/// Maximum number of purges whose freed segments wait to be deleted.
const MAX_PENDING_REMOVALS: usize = 64;

/// The write-ahead log. All methods take `&self`.
pub struct Wal<F: Fs = RealFs> {
    /// The queue for submissions. Hold its lock while the index advances, so that index and queue have the same order.
    queue: Mutex<Option<mpsc::Sender<QueuedRecords>>>,
    index: Arc<Mutex<Index<F::File>>>,
    capacity: Arc<Semaphore>,
    total_permits: usize,
    durable: Durable,
    threads: Mutex<Vec<JoinHandle<()>>>,
    waits_for_disk_space: Arc<AtomicBool>,
}

impl<F: Fs> Wal<F> {
    /// Opens the log in `dir`, or creates one, and starts its threads. Blocks.
    pub fn open(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered), OpenError> {
        let (wal, recovered, steps, preparer) = Self::assemble(fs, dir, options, entropy)?;
        let WalStepper { writer, queued, groups, marker, unmarked, remover, freed } = steps;

        wal.waits_for_disk_space.store(true, Ordering::Relaxed);
        *wal.threads.lock() = vec![
            spawn("wal-writer", move || writer.run(&queued, &groups))?,
            spawn("wal-marker", move || marker.run(&unmarked))?,
            spawn("wal-remover", move || remover.run(&freed))?,
            spawn("wal-preparer", move || preparer.run())?,
        ];
        Ok((wal, recovered))
    }

    /// Like [`Wal::open`], but starts no threads. The caller performs the writes through [`WalStepper`].
    pub fn open_stepped(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered, WalStepper<F>), OpenError> {
        // Drop the preparer. The writer then creates each new segment itself, when it needs one.
        let (wal, recovered, steps, _) = Self::assemble(fs, dir, options, entropy)?;
        Ok((wal, recovered, steps))
    }

    /// Recovers the log and connects its stages with channels, but starts no threads.
    fn assemble(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered, WalStepper<F>, SegmentPreparer<F>), OpenError> {
        let opened = recover::open(fs, dir, options, &*entropy)?;
        let point = DurablePoint { lsn: opened.recovered.lsn, last: opened.recovered.last };
        let (publisher, durable) = durable(point);
        let index = Arc::new(Mutex::new(opened.index));

        let (queue, queued) = mpsc::channel();
        let (groups, unmarked) = mpsc::sync_channel(MAX_UNMARKED_GROUPS);
        let (removals, freed) = mpsc::sync_channel(MAX_PENDING_REMOVALS);
        let (ready, prepared) = mpsc::sync_channel(0);

        let store =
            SegmentDir { fs: fs.clone(), dir: dir.to_path_buf(), segment_bytes: options.segment_bytes, entropy };
        let group_bytes = options.group_bytes;
        let waits_for_disk_space = Arc::<AtomicBool>::default();
        let writer = Writer {
            engine: opened.engine,
            index: index.clone(),
            group_bytes,
            prepared,
            store: store.clone(),
            waits_for_disk_space: waits_for_disk_space.clone(),
        };
        let marker = Marker { file: opened.mark, publisher, removals, durable_tail: None };
        let remover = SegmentRemover { store: store.clone(), index: index.clone() };
        let steps = WalStepper { writer, queued, groups, marker, unmarked, remover, freed };

        let total_permits = (options.queue_bytes / BYTES_PER_PERMIT).max(1);
        let wal = Self {
            queue: Mutex::new(Some(queue)),
            index,
            capacity: Arc::new(Semaphore::new(total_permits)),
            total_permits,
            durable,
            threads: Mutex::default(),
            waits_for_disk_space,
        };
        Ok((wal, opened.recovered, steps, SegmentPreparer { store, ready }))
    }

    /// Reserves queue capacity for records of size `bytes`. Waiting callers are served in FIFO order.
    pub async fn admit(&self, bytes: usize) -> Permit {
        let permits = bytes.div_ceil(BYTES_PER_PERMIT).clamp(1, self.total_permits);
        let permit = self.capacity.clone().acquire_many_owned(permits as u32).await;
        Permit(permit.expect("the semaphore is never closed"))
    }

    /// Queues records and returns the last one's LSN. The index contains them at once. `on_durable` runs when all of
    /// them are durable and covered by the high-water mark.
    ///
    /// # Errors
    /// `InvalidInput` if a record is invalid after the preceding ones; nothing is queued then. `BrokenPipe` after
    /// [`Wal::close`].
    pub fn submit(
        &self,
        records: Vec<Record>,
        permit: Option<Permit>,
        on_durable: Option<DurableCallback>,
    ) -> io::Result<Lsn> {
        let queue = self.queue.lock();
        let sender = queue.as_ref().ok_or_else(closed)?;

        let mut index = self.index.lock();
        index.check(&records)?;
        for record in &records {
            index.advance(record);
        }
        let lsn = index.lsn;
        let last = index.last();
        drop(index);

        sender.send(QueuedRecords { records, last, on_durable, permit }).map_err(|_| closed())?;
        Ok(lsn)
    }

    pub fn range(&self) -> Range<u64> {
        self.index.lock().range()
    }

    pub fn purged(&self) -> Option<EntryId> {
        self.index.lock().purged
    }

    /// The last entry, or the last purged one if the log is empty.
    pub fn last(&self) -> Option<EntryId> {
        self.index.lock().last()
    }

    /// LSN of the last submitted record.
    pub fn lsn(&self) -> Lsn {
        self.index.lock().lsn
    }

    /// The term of the entry at `index`, if the log has that entry.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.index.lock().entry(index).map(|entry| entry.term)
    }

    /// The LSN of the entry at `index`, if the log has that entry.
    pub fn lsn_of(&self, index: u64) -> Option<Lsn> {
        self.index.lock().entry(index).map(|entry| entry.lsn)
    }

    /// Bytes that the log's entries take in the segments.
    pub fn bytes(&self) -> u64 {
        self.index.lock().bytes
    }

    /// Whether an entry can be read from its segment.
    pub fn is_written(&self, index: u64) -> bool {
        self.index.lock().entry(index).is_some_and(|entry| entry.position.is_some())
    }

    /// Returns the first entries of `range` that fit into `max_bytes` together, but at least one if the log has any of
    /// them.
    pub fn limit_to_bytes(&self, range: Range<u64>, max_bytes: u64) -> Range<u64> {
        self.index.lock().limit_to_bytes(range, max_bytes)
    }

    /// The newest entry that must be purged, so that the entries up to `last` take at most `max_bytes` together.
    pub fn newest_beyond_bytes(&self, last: u64, max_bytes: u64) -> Option<u64> {
        self.index.lock().newest_beyond_bytes(last, max_bytes)
    }

    /// Returns the last entry of each term in `range`.
    pub fn term_ends(&self, range: Range<u64>) -> Vec<EntryId> {
        self.index.lock().term_ends(range)
    }

    /// Plans a read of entries that are written to segments. Later changes to the log do not affect the plan.
    ///
    /// # Errors
    /// `InvalidInput` if an entry is not in the log or not yet written.
    pub fn plan(&self, range: Range<u64>) -> io::Result<ReadPlan<F::File>> {
        self.index.lock().plan(range)
    }

    /// Returns a handle to read or await the durable point.
    pub fn durable(&self) -> Durable {
        self.durable.clone()
    }

    /// Closes the queue and waits until all submitted records are durable and the threads have ended. Blocks.
    pub fn close(&self) {
        self.waits_for_disk_space.store(false, Ordering::Relaxed);
        // Older releases ignore records that are copied into the mark file (its tail). An empty submission writes a
        // final mark without such a copy, so that those releases see the true high-water mark.
        let _ = self.submit(Vec::new(), None, None);
        self.queue.lock().take();

        for thread in std::mem::take(&mut *self.threads.lock()) {
            // A thread that panicked has already aborted the process.
            let _ = thread.join();
        }
    }
}

fn spawn(name: &'static str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, OpenError> {
    let guarded = move || {
        let _guard = PanicGuard(name);
        run();
    };
    std::thread::Builder::new().name(name.into()).spawn(guarded).map_err(OpenError::io(format!("start {name}")))
}
