//! Stores Raft's log and vote for openraft in the write-ahead log.
//!
//! Recent entries stay decoded in a bounded cache, which always contains the entries that are not yet written. Older
//! entries are read from the segments, off the async runtime, and their checksums are verified.
//!
//! `append`, `truncate_after` and `purge` return when readers can see the change. `save_vote` returns when the vote is
//! durable, and `append` calls back when the entries are. All four go through one queue, in order.
//!
//! The committed index is not stored. A restarted node waits until the leader sends it (`Raft::wait_for_recovery`).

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
    timing::Writes,
    types::{Entry, LogId, TypeConfig, Vote},
    wal::{self, Done, EntryId, OpenError, Permit, Record, Recovered, Wal, steps::Steps},
};

/// Maximum number of bytes that are read for one replication message, unless one entry is larger.
const READ_BYTES: u64 = 4 << 20;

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
    recent: Mutex<Recent>,
    writes: Arc<Mutex<Writes>>,
}

/// The vote, and a cache of the newest entries without gaps.
struct Recent {
    vote: Option<Vote>,
    entries: VecDeque<Entry>,
    bytes: usize,
    limit: usize,
}

impl Recent {
    /// The index of the first cached entry, if the log ends just before the index `end`.
    fn start(&self, end: u64) -> u64 {
        end - self.entries.len() as u64
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += weight(&entry);
        self.entries.push_back(entry);
    }

    /// Drops the oldest entries while the cache is too large. Stops at the first entry that is not yet in a segment.
    fn evict(&mut self, is_written: impl Fn(u64) -> bool) {
        while self.bytes > self.limit && self.entries.front().is_some_and(|entry| is_written(entry.log_id.index)) {
            self.drop_front();
        }
    }

    fn drop_front(&mut self) {
        self.bytes -= self.entries.pop_front().as_ref().map_or(0, weight);
    }

    fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= from) {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, weight);
        }
    }

    fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto) {
            self.drop_front();
        }
    }
}

/// Approximate size of an entry in memory, in bytes.
fn weight(entry: &Entry) -> usize {
    let data = if let EntryPayload::Normal(batch) = &entry.payload { batch.commands.len() } else { 0 };
    size_of::<Entry>() + data
}

/// The operations that the handle needs, independent of the log store's file system type.
pub(crate) trait Log: Send + Sync {
    /// The last entry, durable or not, or the last purged one if the log is empty.
    fn last(&self) -> Option<LogId>;
    /// Submits an empty write, to measure the latency of the disk.
    fn try_disk(&self);
    /// See [`LogStore::close`].
    fn close(&self) -> BoxFuture<'_, io::Result<()>>;
}

impl<F: Fs> Log for LogStore<F> {
    fn last(&self) -> Option<LogId> {
        self.inner.wal.last().map(log_id)
    }

    fn try_disk(&self) {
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
        Ok((Self::over(wal, &recovered, options), recovered))
    }

    /// Like [`LogStore::open`], but starts no threads. The caller performs the writes through [`Steps`].
    ///
    /// # Errors
    /// See [`LogStore::open`].
    pub fn open_stepped(
        fs: &F,
        dir: &Path,
        options: &Options,
        entropy: Arc<dyn Entropy>,
    ) -> Result<(Self, Recovered, Steps<F>), OpenError> {
        let (wal, recovered, steps) = Wal::open_stepped(fs, dir, &options.wal, entropy)?;
        Ok((Self::over(wal, &recovered, options), recovered, steps))
    }

    fn over(wal: Wal<F>, recovered: &Recovered, options: &Options) -> Self {
        let vote = recovered.vote.map(from_wal);
        let recent = Recent { vote, entries: VecDeque::new(), bytes: 0, limit: options.cache_bytes };
        Self { inner: Arc::new(Inner { wal, recent: Mutex::new(recent), writes: Arc::default() }) }
    }

    pub(crate) fn writes(&self) -> Arc<Mutex<Writes>> {
        self.inner.writes.clone()
    }

    /// Submits records, and measures how long they take to become durable.
    fn write(&self, records: Vec<Record>, permit: Option<Permit>, done: Option<Done>) -> io::Result<()> {
        let writes = self.writes();
        let done: Done = Box::new(move || {
            writes.lock().end();
            if let Some(done) = done {
                done();
            }
        });

        // Hold the lock while submitting, so that the callback cannot record the write's end before its beginning.
        let mut writes = self.inner.writes.lock();
        self.inner.wal.submit(records, permit, Some(done))?;
        writes.begin();
        Ok(())
    }

    /// Returns an object that waits until the log is durable.
    #[must_use]
    pub fn durable(&self) -> Durable<F> {
        Durable { store: self.clone() }
    }

    /// Bytes of the entries since the last purge.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.inner.wal.bytes()
    }

    /// The term of an entry in the log, or of the last purged entry.
    #[must_use]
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
            let recent = self.inner.recent.lock();
            let wal = &self.inner.wal;
            let wanted = wal.fitting(range, max_bytes);

            let cache_start = recent.start(wal.range().end);
            let first_cached = cache_start.clamp(wanted.start, wanted.end);
            let skip = first_cached.saturating_sub(cache_start) as usize;
            let count = (wanted.end - first_cached) as usize;
            let cached: Vec<Entry> = recent.entries.iter().skip(skip).take(count).cloned().collect();

            let older = wanted.start..first_cached;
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
    async fn submit(&self, record: Record, done: Option<Done>, apply: impl FnOnce(&mut Recent)) -> io::Result<()> {
        let permit = self.inner.wal.admit(record.weight()).await;
        let mut recent = self.inner.recent.lock();
        self.write(vec![record], Some(permit), done)?;
        apply(&mut recent);
        Ok(())
    }
}

fn from_wal(vote: wal::Vote) -> Vote {
    let leader_id = LeaderId { term: vote.term, voted_for: vote.node };
    Vote { leader_id, committed: vote.committed }
}

fn to_wal(vote: &Vote) -> wal::Vote {
    wal::Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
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
        self.read(bounds(&range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start..end.max(start), READ_BYTES).await?;
        // openraft sends these entries as the ones after `start - 1`. If a purge has removed `start`, return nothing:
        // the entries that are left do not follow the follower's log.
        Ok(if entries.first().is_some_and(|first| first.log_id.index == start) { entries } else { Vec::new() })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.inner.recent.lock().vote)
    }

    /// Reads in chunks, because the range to apply after a restart may be the whole log.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let store = self.clone();
        let pieces = stream::try_unfold((store, bounds(&range)), |(store, range)| async move {
            let entries = store.read(range.clone(), READ_BYTES).await?;
            let Some(last) = entries.last().map(|entry| entry.log_id.index) else { return Ok(None) };
            let rest = (last + 1).min(range.end)..range.end;
            Ok::<_, io::Error>(Some((stream::iter(entries).map(Ok::<_, io::Error>), (store, rest))))
        });
        pieces.try_flatten().boxed()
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
        let _guard = self.inner.recent.lock();
        let wal = &self.inner.wal;
        Ok(LogState { last_purged_log_id: wal.purged().map(log_id), last_log_id: wal.last().map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        hodei_state::failpoint!("vote::before-save");

        let (sender, durable) = oneshot::channel();
        let done: Done = Box::new(move || {
            // The receiver may be gone; the vote is durable anyway.
            let _ = sender.send(());
        });

        let vote = *vote;
        if hodei_state::armed!("bug::vote-not-saved") {
            self.inner.recent.lock().vote = Some(vote);
            return Ok(());
        }

        self.submit(Record::Vote(to_wal(&vote)), Some(done), move |recent| recent.vote = Some(vote)).await?;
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

        let permit = self.inner.wal.admit(records.iter().map(Record::weight).sum()).await;
        let mut recent = self.inner.recent.lock();
        let done: Done = Box::new(move || callback.io_completed(Ok(())));
        if hodei_state::armed!("bug::acknowledged-before-synced") {
            self.write(records, Some(permit), None)?;
            done();
        } else {
            self.write(records, Some(permit), Some(done))?;
        }

        for entry in entries {
            recent.push(entry);
        }
        recent.evict(|index| self.inner.wal.is_written(index));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |last| last.index + 1);
        if from >= self.inner.wal.range().end {
            return Ok(());
        }

        hodei_state::failpoint!("log::before-truncate");
        if hodei_state::armed!("bug::truncation-not-logged") {
            self.inner.recent.lock().truncate(from);
            return Ok(());
        }
        self.submit(Record::Truncate { from }, None, |recent| recent.truncate(from)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let upto = id(&upto);
        if self.inner.wal.purged().is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }

        hodei_state::failpoint!("log::before-purge");
        self.submit(Record::Purge { upto }, None, |recent| recent.purge(upto.index)).await
    }
}

/// Waits until the log is durable up to some point. Clones see the same point.
#[derive(Clone)]
pub struct Durable<F: Fs = RealFs> {
    store: LogStore<F>,
}

impl<F: Fs> Durable<F> {
    /// The last entry of the durable log, or the last purged one if that log is empty.
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.store.inner.wal.durable().now().last.map(log_id)
    }

    /// Waits until the log is durable up to the entry `through`. The entry must be committed, so that no truncation can
    /// remove it.
    ///
    /// # Errors
    /// If the log closes first.
    pub async fn wait(&self, through: LogId) -> io::Result<()> {
        let through = id(&through);
        self.store.inner.wal.durable().wait(|point| reaches(point.last, through)).await
    }

    /// Like [`Durable::wait`], but blocks the thread.
    ///
    /// # Errors
    /// If the log closes first.
    pub fn wait_blocking(&self, through: LogId) -> io::Result<()> {
        let through = id(&through);
        self.store.inner.wal.durable().wait_blocking(|point| reaches(point.last, through))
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

/// Whether a log that ends with `last` contains the committed entry `through`. By Raft's log matching property,
/// comparing the ids suffices.
fn reaches(last: Option<EntryId>, through: EntryId) -> bool {
    last.is_some_and(|last| last >= through)
}
