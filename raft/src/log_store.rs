//! Stores Raft's log and vote for openraft in the write-ahead log.
//!
//! Recent entries stay decoded in a bounded cache, which always contains the entries that are not yet written. Older
//! entries are read from the segments, off the async runtime, and their checksums are verified.
//!
//! `append`, `truncate_after` and `purge` return when readers can see the change. `save_vote` returns when the vote is
//! durable, and `append` calls back when the entries are. All four go through one queue, in order.
//!
//! The committed index is not stored. Until a leader sends it, a restarted node's local state may be older than before
//! the restart. No answer that must be current depends on it: [`Handle::read`](crate::Handle::read) waits for the
//! leader's read index, and a leader applies its whole log before it decides anything.

pub mod entry;

use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds, RangeInclusive},
    path::Path,
    sync::Arc,
};

use futures::{FutureExt, Stream, StreamExt, TryStreamExt, future::BoxFuture, stream};
use openraft::{
    EntryPayload, OptionalSend,
    storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage},
    vote::leader_id_std::LeaderId,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::entry::{id, log_id};
use crate::{
    os::{Entropy, Fs, RealFs, blocking},
    timing::WriteLatency,
    types::{Entry, LogId, TypeConfig, Vote},
    wal::{self, DurableCallback, DurablePoint, OpenError, Permit, Record, Recovered, Wal, steps::WalStepper},
};

/// Maximum number of bytes that are read for one replication message, unless one entry is larger.
const MAX_READ_BYTES: u64 = 4 << 20;

/// Options of the log store.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub wal: wal::Options,
    /// Approximate size of the cache of recent entries, in bytes.
    pub cache_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { wal: wal::Options::default(), cache_bytes: 32 << 20 }
    }
}

/// Raft's log and vote. Clones share the same log.
pub struct LogStore<F: Fs = RealFs> {
    inner: Arc<Inner<F>>,
}

impl<F: Fs> Clone for LogStore<F> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

struct Inner<F: Fs> {
    wal: Wal<F>,
    /// Take this lock before any lock of the WAL, so that the cache and the WAL stay consistent.
    cache: Mutex<Cache>,
    writes: Arc<Mutex<WriteLatency>>,
}

/// The current vote, and the newest log entries, which have consecutive indexes.
struct Cache {
    vote: Option<Vote>,
    entries: VecDeque<Entry>,
    bytes: usize,
    limit: usize,
}

impl Cache {
    /// The index of the first cached entry, if the log ends just before the index `end`.
    fn first_index(&self, end: u64) -> u64 {
        end - self.entries.len() as u64
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += approximate_size(&entry);
        self.entries.push_back(entry);
    }

    /// Drops the oldest entries while the cache is too large. Stops at the first entry that is not yet in a segment.
    fn evict(&mut self, is_written: impl Fn(u64) -> bool) {
        while self.bytes > self.limit && self.entries.front().is_some_and(|entry| is_written(entry.log_id.index)) {
            self.drop_front();
        }
    }

    fn drop_front(&mut self) {
        self.bytes -= self.entries.pop_front().as_ref().map_or(0, approximate_size);
    }

    fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= from) {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, approximate_size);
        }
    }

    fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto) {
            self.drop_front();
        }
    }
}

/// Approximate size of an entry in memory, in bytes.
fn approximate_size(entry: &Entry) -> usize {
    let data = if let EntryPayload::Normal(batch) = &entry.payload { batch.commands.len() } else { 0 };
    size_of::<Entry>() + data
}

/// The operations that the handle needs, independent of the log store's file system type.
pub(crate) trait Log: Send + Sync {
    /// The last entry, durable or not, or the last purged one if the log is empty.
    fn last(&self) -> Option<LogId>;
    /// See [`Durable::last`].
    fn last_durable(&self) -> Option<LogId>;
    /// The last entry, if it lies before the end of `snapshot` but has a later term. Such an entry was never committed.
    fn overtaken_entry(&self, snapshot: LogId) -> Option<LogId> {
        self.last().filter(|last| *last > snapshot && last.index < snapshot.index)
    }
    /// See [`Wal::newest_beyond_bytes`].
    fn newest_beyond_bytes(&self, last: u64, max_bytes: u64) -> Option<u64>;
    /// Submits an empty write, to measure the latency of the disk.
    fn probe_disk(&self);
    /// See [`LogStore::close`].
    fn close(&self) -> BoxFuture<'_, io::Result<()>>;
}

impl<F: Fs> Log for LogStore<F> {
    fn last(&self) -> Option<LogId> {
        self.inner.wal.last().map(log_id)
    }

    fn last_durable(&self) -> Option<LogId> {
        self.durable().last()
    }

    fn newest_beyond_bytes(&self, last: u64, max_bytes: u64) -> Option<u64> {
        self.inner.wal.newest_beyond_bytes(last, max_bytes)
    }

    fn probe_disk(&self) {
        // Fails only once the log is closed.
        let _ = self.write(Vec::new(), None, None);
    }

    fn close(&self) -> BoxFuture<'_, io::Result<()>> {
        LogStore::close(self).boxed()
    }
}

impl<F: Fs> LogStore<F> {
    /// Opens the log in `dir`, or creates one. Blocks.
    ///
    /// # Errors
    /// See [`wal::OpenError`]: a quarantined replica must neither vote nor serve.
    pub fn open(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered), OpenError> {
        let (wal, recovered) = Wal::open(fs, dir, &options.wal, entropy)?;
        let Recovered { lsn, above_mark, torn, .. } = recovered;
        tracing::info!(dir = %dir.display(), lsn, above_mark, torn, bytes = wal.bytes(), "opened the log");
        Ok((Self::new(wal, &recovered, options), recovered))
    }

    /// Like [`LogStore::open`], but starts no threads. The caller performs the writes through [`WalStepper`].
    pub fn open_stepped(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered, WalStepper<F>), OpenError> {
        let (wal, recovered, steps) = Wal::open_stepped(fs, dir, &options.wal, entropy)?;
        Ok((Self::new(wal, &recovered, options), recovered, steps))
    }

    fn new(wal: Wal<F>, recovered: &Recovered, options: &Options) -> Self {
        let vote = recovered.vote.map(vote_from_wal);
        let cache = Cache { vote, entries: VecDeque::new(), bytes: 0, limit: options.cache_bytes };
        Self { inner: Arc::new(Inner { wal, cache: Mutex::new(cache), writes: Arc::default() }) }
    }

    pub(crate) fn writes(&self) -> Arc<Mutex<WriteLatency>> {
        self.inner.writes.clone()
    }

    /// Submits records, and measures how long they take to become durable.
    fn write(
        &self,
        records: Vec<Record>,
        permit: Option<Permit>,
        on_durable: Option<DurableCallback>,
    ) -> io::Result<()> {
        let writes = self.writes();
        let on_durable: DurableCallback = Box::new(move || {
            writes.lock().end();
            if let Some(on_durable) = on_durable {
                on_durable();
            }
        });

        // Hold the lock while submitting, so that the callback cannot record the write's end before its beginning.
        let mut writes = self.inner.writes.lock();
        self.inner.wal.submit(records, permit, Some(on_durable))?;
        writes.begin();
        Ok(())
    }

    /// Returns an object that waits until the log is durable.
    pub fn durable(&self) -> Durable<F> {
        Durable { store: self.clone() }
    }

    /// Bytes of the entries since the last purge.
    pub fn log_bytes(&self) -> u64 {
        self.inner.wal.bytes()
    }

    /// The term of an entry in the log, or of the last purged entry.
    pub fn term(&self, index: u64) -> Option<u64> {
        let purged = self.inner.wal.purged().filter(|purged| purged.index == index);
        self.inner.wal.term(index).or(purged.map(|purged| purged.term))
    }

    /// Writes all submitted records and stops the log's threads. Later changes fail, but reading still works.
    ///
    /// # Errors
    /// Only if the runtime shuts down.
    pub async fn close(&self) -> io::Result<()> {
        let inner = self.inner.clone();
        blocking(move || inner.wal.close()).await
    }

    /// Returns the entries of the range that are in the log, but only as many as fit into `max_bytes`.
    async fn read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Vec<Entry>> {
        // Take the newer entries from the cache, and plan the disk reads for the older ones under the same lock.
        let (plan, cached) = {
            let cache = self.inner.cache.lock();
            let wal = &self.inner.wal;
            let wanted = wal.limit_to_bytes(range, max_bytes);

            let cache_start = cache.first_index(wal.range().end);
            // The wanted entries before `split_index` come from the disk, and the rest from the cache.
            let split_index = cache_start.clamp(wanted.start, wanted.end);
            let cache_offset = split_index.saturating_sub(cache_start) as usize;
            let cached_count = (wanted.end - split_index) as usize;
            let cached: Vec<Entry> = cache.entries.iter().skip(cache_offset).take(cached_count).cloned().collect();

            let older = wanted.start..split_index;
            if older.is_empty() {
                return Ok(cached);
            }
            (wal.plan(older)?, cached)
        };

        let read_older = move || {
            let bodies = plan.read()?;
            let corrupt = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            bodies.iter().map(|(id, body)| entry::decode(*id, body).map_err(corrupt)).collect::<io::Result<Vec<_>>>()
        };
        let mut entries = blocking(read_older).await??;
        entries.extend(cached);
        Ok(entries)
    }

    /// Submits a vote, a truncation or a purge. `apply` makes the same change to the cache.
    async fn submit(
        &self,
        record: Record,
        on_durable: Option<DurableCallback>,
        apply: impl FnOnce(&mut Cache),
    ) -> io::Result<()> {
        let permit = self.inner.wal.admit(record.approximate_size()).await;
        let mut cache = self.inner.cache.lock();
        self.write(vec![record], Some(permit), on_durable)?;
        apply(&mut cache);
        Ok(())
    }
}

fn vote_from_wal(vote: wal::Vote) -> Vote {
    let leader_id = LeaderId { term: vote.term, voted_for: vote.node };
    Vote { leader_id, committed: vote.committed }
}

fn vote_to_wal(vote: &Vote) -> wal::Vote {
    wal::Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}

impl<F: Fs> RaftLogReader<TypeConfig> for LogStore<F> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(to_range(&range), u64::MAX).await
    }

    /// Fails if the entry at `start` is purged, because later entries would leave a gap in the follower's log. openraft
    /// purges no entry that it is replicating.
    ///
    /// A range beyond the end of the log is no error, which would stop the node: a deposed leader may truncate its log
    /// while its last read begins, and openraft then discards the result.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start..end.max(start), MAX_READ_BYTES).await?;
        let has_start = entries.first().is_some_and(|first| first.log_id.index == start);
        if !has_start && start < end.min(self.inner.wal.range().start) {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("entry {start} is purged")));
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.inner.cache.lock().vote)
    }

    /// Reads in chunks, because the range to apply after a restart may be the whole log.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let store = self.clone();
        let chunks = stream::try_unfold((store, to_range(&range)), |(store, range)| async move {
            let entries = store.read(range.clone(), MAX_READ_BYTES).await?;
            let Some(last) = entries.last().map(|entry| entry.log_id.index) else { return Ok(None) };
            let rest = (last + 1).min(range.end)..range.end;
            Ok::<_, io::Error>(Some((stream::iter(entries).map(Ok::<_, io::Error>), (store, rest))))
        });
        chunks.try_flatten().boxed()
    }

    /// Returns the last entry of each term. That is what openraft's own implementation does, although its documentation
    /// says the first.
    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> Result<Vec<LogId>, io::Error> {
        let ends = self.inner.wal.term_ends(range.start().index..range.end().index.saturating_add(1));
        Ok(ends.into_iter().map(log_id).collect())
    }
}

impl<F: Fs> RaftLogStorage<TypeConfig> for LogStore<F> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let _guard = self.inner.cache.lock();
        let wal = &self.inner.wal;
        Ok(LogState { last_purged_log_id: wal.purged().map(log_id), last_log_id: wal.last().map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        hodei_state::failpoint!("vote::before-save");

        let (sender, durable) = oneshot::channel();
        let on_durable: DurableCallback = Box::new(move || {
            // The receiver may be gone; the vote is durable anyway.
            let _ = sender.send(());
        });

        let vote = *vote;
        if hodei_state::armed!("bug::vote-not-saved") {
            self.inner.cache.lock().vote = Some(vote);
            return Ok(());
        }

        self.submit(Record::Vote(vote_to_wal(&vote)), Some(on_durable), move |cache| cache.vote = Some(vote)).await?;
        durable
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the log closed before the vote was durable"))?;
        hodei_state::failpoint!("vote::after-save");
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        hodei_state::failpoint!("log::before-append");

        let entries: Vec<Entry> = entries.into_iter().collect();
        let record = |entry: &Entry| Record::Append { id: id(&entry.log_id), body: entry::encode(entry) };
        let records: Vec<Record> = entries.iter().map(record).collect();

        let permit = self.inner.wal.admit(records.iter().map(Record::approximate_size).sum()).await;
        let mut cache = self.inner.cache.lock();
        let on_durable: DurableCallback = Box::new(move || callback.io_completed(Ok(())));
        if hodei_state::armed!("bug::acknowledged-before-synced") {
            self.write(records, Some(permit), None)?;
            on_durable();
        } else {
            self.write(records, Some(permit), Some(on_durable))?;
        }

        for entry in entries {
            cache.push(entry);
        }
        cache.evict(|index| self.inner.wal.is_written(index));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |last| last.index + 1);
        if from >= self.inner.wal.range().end {
            return Ok(());
        }

        hodei_state::failpoint!("log::before-truncate");
        if hodei_state::armed!("bug::truncation-not-logged") {
            self.inner.cache.lock().truncate(from);
            return Ok(());
        }
        self.submit(Record::Truncate { from }, None, |cache| cache.truncate(from)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let upto = id(&upto);
        if self.inner.wal.purged().is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }

        hodei_state::failpoint!("log::before-purge");
        self.submit(Record::Purge { upto }, None, |cache| cache.purge(upto.index)).await
    }
}

/// A handle for waiting until log entries are durable. Clones observe the same log.
#[derive(Clone)]
pub struct Durable<F: Fs = RealFs> {
    store: LogStore<F>,
}

impl<F: Fs> Durable<F> {
    /// The last entry of the durable log, or the last purged one if that log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.store.inner.wal.durable().now().last.map(log_id)
    }

    /// Waits until the log is durable up to the entry `through`. The entry must be committed, so that no truncation can
    /// remove it.
    ///
    /// # Errors
    /// If the log closes first.
    pub async fn wait(&self, through: LogId) -> io::Result<()> {
        self.store.inner.wal.durable().wait(self.covers(through)).await
    }

    /// Like [`Durable::wait`], but blocks the thread.
    ///
    /// # Errors
    /// If the log closes first.
    pub fn wait_blocking(&self, through: LogId) -> io::Result<()> {
        self.store.inner.wal.durable().wait_blocking(self.covers(through))
    }

    /// Returns a test of whether a durable point includes the committed entry `through`. Comparing ids does not
    /// suffice: until a truncation is durable, the log on disk may end with an uncommitted entry of a later term.
    fn covers(&self, through: LogId) -> impl Fn(&DurablePoint) -> bool {
        let lsn = self.store.inner.wal.lsn_of(through.index).unwrap_or_default();
        move |point| point.lsn >= lsn && point.last >= Some(id(&through))
    }

    /// Waits until all records submitted so far are durable, truncations included.
    ///
    /// # Errors
    /// If the log closes first.
    pub async fn barrier(&self) -> io::Result<()> {
        let lsn = self.store.inner.wal.lsn();
        self.store.inner.wal.durable().wait(|point| point.lsn >= lsn).await
    }

    /// Like [`Durable::barrier`], but blocks the thread.
    ///
    /// # Errors
    /// If the log closes first.
    pub fn barrier_blocking(&self) -> io::Result<()> {
        let lsn = self.store.inner.wal.lsn();
        self.store.inner.wal.durable().wait_blocking(|point| point.lsn >= lsn)
    }
}
