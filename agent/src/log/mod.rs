//! The output of an attempt, from its pipes to the node.
//!
//! 1. [`capture`] reads stdout and stderr as bytes, through memory that the job's watchdog keeps ([`stream_buffer`]).
//! 2. [`mask`] hides the secrets that the job was given, and [`split`] cuts the bytes into lines.
//! 3. [`batch`] numbers the lines in one sequence for both streams and gathers them into batches. It also keeps the
//!    totals and the checksum that the end of the log is checked against.
//! 4. Each batch is written to the [`spool`] on disk. [`progress`] then records how far the spool goes, so that the
//!    next agent process can continue from there.
//! 5. [`Log::publish`] offers the batch to the session, which takes the next one with [`Log::next_output`]. New batches
//!    are in memory; older ones are read back from the spool.
//!
//! The short log of a job that has ended skips steps 4 and 5: the journal has it, and [`Log::publish_short`] offers it.
//! If the job has ended at once, the watchdog reads that output itself ([`short`]).
//!
//! There are two bounds:
//!
//! - [`MAX_UNDURABLE_BYTES`] is for bytes that are not durable on the nodes yet. When the spool is full, the job waits
//!   or lines are dropped, as the job has chosen.
//! - [`SEND_WINDOW_BYTES`] is for bytes that are sent and not received yet, so that one noisy job cannot starve the
//!   others.

pub mod batch;
pub mod capture;
mod entries;
mod flush_timer;
pub mod mask;
pub mod output;
pub mod pending_bytes;
pub mod progress;
pub mod remainder;
pub mod remarks;
pub mod short;
pub mod split;
pub mod spool;
pub mod stream_buffer;

use std::{collections::VecDeque, path::PathBuf};

use hodei_proto::v1::LogBatch;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::entries::{Entry, LogTotals, entries, last_sequence_of, with_attempt};
use self::{
    entries::{starting_at, weight},
    pending_bytes::PendingBytes,
    remarks::Remarks,
    spool::{FramePosition, Index},
};

/// The spool is full when this many bytes are not yet durable on the nodes.
pub const MAX_UNDURABLE_BYTES: u64 = 64 << 20;
/// The maximum number of bytes that are sent but not yet acknowledged as received.
pub const SEND_WINDOW_BYTES: u64 = 4 << 20;
/// How many bytes of new batches are kept in memory for the session.
const MAX_RECENT_BYTES: u64 = 2 << 20;
/// About how many bytes one read from the spool returns.
const REPLAY_BYTES: u64 = 1 << 20;

/// The log of one attempt. The capture fills it, and the session sends it.
pub struct Log {
    inner: Mutex<Inner>,
    /// Signalled when more of the log has become durable.
    space: Notify,
    pub remarks: Remarks,
}

#[derive(Default)]
struct Inner {
    index: Index,
    /// The newest batches, cached in memory. They are consecutive, and end at the sequence number `last`.
    recent: VecDeque<LogBatch>,
    recent_bytes: u64,
    /// The whole log, if it has no spool.
    short: Option<LogBatch>,
    /// Batches that were read back from the spool, from the cursor on.
    replay: VecDeque<LogBatch>,
    reading: bool,
    /// The next sequence number to send on the current stream; `None` until the node has said where to resume.
    cursor: Option<u64>,
    in_flight: PendingBytes,
    not_yet_durable: PendingBytes,
    last: u64,
    received: u64,
    durable: u64,
    /// The sequence number to which `cursor` must jump in order to skip a damaged part of the spool.
    skip: Option<u64>,
    /// The last sequence according to the job's result. It exceeds `last` only if the end of the spool was lost to a
    /// crash or a full disk.
    final_sequence: u64,
}

/// The result of [`Log::next_output`].
#[derive(Debug)]
pub enum NextOutput {
    Batch(LogBatch),
    /// The agent no longer has the entries that the gateway wants. The log continues at this sequence.
    Resume(u64),
    /// Read this part of the spool and pass it to [`Log::finish_replay`].
    Read(SpoolRange),
    Nothing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpoolRange {
    pub from: u64,
    location: spool::Location,
}

impl SpoolRange {
    /// Reads this part of the spool. Blocking.
    pub fn read(&self) -> std::io::Result<Vec<LogBatch>> {
        spool::read(&self.location, self.from, REPLAY_BYTES)
    }
}

impl Log {
    /// A log without entries, which is sent from its beginning.
    pub fn new() -> Self {
        Self::with(Index::default(), 0, 0, Some(1))
    }

    /// A log found on disk. Nothing is sent until the gateway has named the first sequence that it needs.
    pub fn recovered(index: Index, last: u64, final_sequence: u64) -> Self {
        Self::with(index, last, final_sequence, None)
    }

    fn with(index: Index, last: u64, final_sequence: u64, cursor: Option<u64>) -> Self {
        let inner = Inner { index, cursor, last, final_sequence, ..Inner::default() };
        Self { inner: Mutex::new(inner), space: Notify::new(), remarks: Remarks::default() }
    }

    pub fn set_index(&self, index: Index) {
        self.inner.lock().index = index;
    }

    /// The sequence of the newest entry, in the spool or according to the job's result.
    pub fn last_sequence(&self) -> u64 {
        let inner = self.inner.lock();
        inner.last.max(inner.final_sequence)
    }

    /// Whether `last` is the sequence of the newest published entry.
    pub fn ends_at(&self, last: u64) -> bool {
        self.inner.lock().last == last
    }

    /// Records that the job's result gives `last` as the final sequence, although the spool ends earlier.
    pub fn set_final_sequence(&self, last: u64) {
        self.inner.lock().final_sequence = last;
    }

    /// Whether everything in the spool is durable on the nodes.
    pub fn all_durable(&self) -> bool {
        let inner = self.inner.lock();
        inner.durable >= inner.last
    }

    pub fn has_space(&self) -> bool {
        self.inner.lock().not_yet_durable.total() < MAX_UNDURABLE_BYTES
    }

    /// Waits until the spool has space.
    pub async fn wait_for_space(&self) {
        loop {
            let notified = self.space.notified();
            if self.has_space() {
                return;
            }
            notified.await;
        }
    }

    /// Adds batches that have been written to the spool. Returns spool files that are no longer needed, to be removed.
    pub fn publish(&self, batches: Vec<LogBatch>, positions: Vec<FramePosition>) -> Vec<PathBuf> {
        let mut inner = self.inner.lock();
        for (batch, location) in batches.into_iter().zip(positions) {
            debug_assert_eq!(batch.first_sequence, inner.last + 1, "batches are contiguous");
            inner.last = last_sequence_of(&batch);
            inner.index.add_frame(location);

            let last = inner.last;
            let bytes = weight(&batch);
            inner.not_yet_durable.add(last, bytes);
            inner.recent_bytes += bytes;
            inner.recent.push_back(batch);
        }

        inner.trim_recent();
        inner.index.trim_oldest()
    }

    /// Publishes a complete log that has no spool. It stays in memory, because the next gateway may ask for it again.
    pub fn publish_short(&self, whole: LogBatch) {
        let mut inner = self.inner.lock();
        inner.last = last_sequence_of(&whole);
        inner.short = Some(whole);
    }

    /// Pauses sending when a new stream opens, until the gateway has named the first sequence that it needs.
    pub fn detach(&self) {
        self.inner.lock().restart(None);
    }

    /// Resumes sending at the sequence `from`, as the gateway has requested.
    pub fn send_from(&self, from: u64) {
        self.inner.lock().restart(Some(from.max(1)));
    }

    /// Records how much of the log the nodes have received, and how much of it is durable there.
    pub fn acknowledge(&self, received: u64, durable: u64) {
        let mut inner = self.inner.lock();
        inner.received = inner.received.max(received);
        inner.durable = inner.durable.max(durable);

        let received = inner.received;
        let durable = inner.durable;
        inner.in_flight.acknowledge(received);
        inner.not_yet_durable.acknowledge(durable);
        while inner.recent.front().is_some_and(|batch| last_sequence_of(batch) <= received) {
            inner.pop_recent();
        }

        drop(inner);
        self.space.notify_waiters();
    }

    /// What to send next on the current stream.
    pub fn next_output(&self) -> NextOutput {
        self.inner.lock().take()
    }

    /// Accepts the batches that were read for [`NextOutput::Read`]. Discards them if the cursor has moved meanwhile.
    pub fn finish_replay(&self, from: u64, batches: Vec<LogBatch>) {
        let mut inner = self.inner.lock();
        inner.reading = false;
        if inner.cursor != Some(from) {
            return;
        }

        if batches.is_empty() {
            // This place in the spool is damaged. Continue with the next entry that can be read; the gateway records a
            // gap.
            inner.skip = Some(inner.next_after(from));
        }
        inner.replay = batches.into();
    }
}

impl Default for Log {
    fn default() -> Self {
        Self::new()
    }
}

impl Inner {
    fn restart(&mut self, cursor: Option<u64>) {
        self.cursor = cursor;
        self.replay.clear();
        self.skip = None;
        self.in_flight = PendingBytes::default();
    }

    /// The first sequence after `from` that can still be read.
    fn next_after(&self, from: u64) -> u64 {
        let recent = self.recent.front().map(|batch| batch.first_sequence).filter(|first| *first > from);
        let on_disk = self.index.next_file_after(from);
        recent.into_iter().chain(on_disk).min().unwrap_or(self.last.max(from) + 1)
    }

    fn pop_recent(&mut self) {
        if let Some(batch) = self.recent.pop_front() {
            self.recent_bytes -= weight(&batch);
        }
    }

    fn trim_recent(&mut self) {
        while self.recent_bytes > MAX_RECENT_BYTES && self.recent.len() > 1 {
            self.pop_recent();
        }
    }

    fn take(&mut self) -> NextOutput {
        let Some(cursor) = self.cursor else { return NextOutput::Nothing };
        if let Some(next) = self.skip.take() {
            self.cursor = Some(next);
            return NextOutput::Resume(next);
        }
        if cursor > self.last {
            return self.take_past_the_end(cursor);
        }
        if self.in_flight.total() >= SEND_WINDOW_BYTES {
            return NextOutput::Nothing;
        }

        let found = self.take_from_replay(cursor).or_else(|| self.take_from_recent(cursor));
        if let Some(batch) = found {
            let next = last_sequence_of(&batch) + 1;
            self.in_flight.add(next - 1, weight(&batch));
            self.cursor = Some(next);
            return NextOutput::Batch(batch);
        }
        self.take_from_disk(cursor)
    }

    /// Skips entries that the job's result counts but that a crash has cut from the spool. The gateway records a gap.
    fn take_past_the_end(&mut self, cursor: u64) -> NextOutput {
        if cursor > self.final_sequence {
            return NextOutput::Nothing;
        }
        self.cursor = Some(self.final_sequence + 1);
        NextOutput::Resume(self.final_sequence + 1)
    }

    fn take_from_replay(&mut self, cursor: u64) -> Option<LogBatch> {
        while let Some(batch) = self.replay.pop_front() {
            if last_sequence_of(&batch) >= cursor {
                return starting_at(batch, cursor);
            }
        }
        None
    }

    fn take_from_recent(&self, cursor: u64) -> Option<LogBatch> {
        let at = self.recent.partition_point(|batch| last_sequence_of(batch) < cursor);
        starting_at(self.recent.get(at).or(self.short.as_ref())?.clone(), cursor)
    }

    fn take_from_disk(&mut self, cursor: u64) -> NextOutput {
        let first = self.index.first_available().unwrap_or(self.last + 1);
        if cursor < first {
            self.cursor = Some(first);
            return NextOutput::Resume(first);
        }

        if self.reading {
            return NextOutput::Nothing;
        }
        match self.index.locate(cursor) {
            Some(location) => {
                self.reading = true;
                NextOutput::Read(SpoolRange { from: cursor, location })
            }
            None => NextOutput::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        batch::{Batcher, STDOUT},
        spool::Writer,
        *,
    };

    struct Fixture {
        _dir: tempfile::TempDir,
        log: Log,
        writer: Writer,
        batcher: Batcher,
    }

    impl Fixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let (writer, index) = Writer::new(dir.path());
            let log = Log::new();
            log.set_index(index);
            Self { _dir: dir, log, writer, batcher: Batcher::default() }
        }

        fn write(&mut self, lines: usize, len: usize) {
            for _ in 0..lines {
                self.batcher.push(STDOUT, &vec![b'x'; len], 1);
            }
            self.batcher.flush(1);
            let batches = self.batcher.take_closed();
            let positions = self.writer.append(&batches).unwrap();
            self.log.publish(batches, positions);
        }

        /// Everything that can be sent now, as ranges of sequences; disk reads are answered.
        fn sent(&self) -> Vec<(u64, u64)> {
            let mut ranges = Vec::new();
            loop {
                match self.log.next_output() {
                    NextOutput::Batch(batch) => ranges.push((batch.first_sequence, last_sequence_of(&batch))),
                    NextOutput::Read(wanted) => self.log.finish_replay(wanted.from, wanted.read().unwrap()),
                    NextOutput::Resume(_) => panic!("nothing is missing"),
                    NextOutput::Nothing => return ranges,
                }
            }
        }
    }

    #[test]
    fn a_new_log_is_sent_at_once_and_a_new_stream_waits_for_the_gateways_request() {
        let mut fixture = Fixture::new();
        fixture.write(3_500, 10);
        assert_eq!(fixture.sent(), [(1, 3_000), (3_001, 3_500)]);
        fixture.log.detach();
        fixture.write(10, 10);
        assert_eq!(fixture.sent(), []);
        fixture.log.send_from(42);
        assert_eq!(fixture.sent(), [(42, 3_000), (3_001, 3_500), (3_501, 3_510)]);
    }

    #[test]
    fn unacknowledged_bytes_are_bounded() {
        let mut fixture = Fixture::new();
        fixture.write(200, 60_000);
        let first = fixture.sent();
        let last = first.last().unwrap().1;
        assert!((60..80).contains(&last), "4 MiB are about 70 lines of 60,000 bytes, got {last}");
        assert_eq!(fixture.sent(), []);
        fixture.log.acknowledge(last, 0);
        assert_eq!(fixture.sent().first().unwrap().0, last + 1);
    }

    #[test]
    fn older_batches_are_read_from_disk_without_gap_or_repetition() {
        let mut fixture = Fixture::new();
        fixture.write(5_000, 1_000);
        fixture.log.send_from(7);
        let mut next = 7;
        while next <= 5_000 {
            for (first, last) in fixture.sent() {
                assert_eq!(first, next);
                next = last + 1;
            }
            fixture.log.acknowledge(next - 1, next - 1);
        }
        assert!(fixture.log.all_durable());
    }

    #[test]
    fn a_full_spool_has_space_again_when_it_is_durable() {
        let mut fixture = Fixture::new();
        for _ in 0..MAX_UNDURABLE_BYTES / (64 << 10) {
            fixture.write(1, 64 << 10);
        }
        assert!(!fixture.log.has_space());
        fixture.log.acknowledge(500, 0);
        assert!(!fixture.log.has_space(), "received is not durable");
        fixture.log.acknowledge(500, 500);
        assert!(fixture.log.has_space());
    }

    #[test]
    fn a_log_without_a_spool_is_sent_to_each_gateway_that_asks() {
        let mut fixture = Fixture::new();
        (0..3).for_each(|_| fixture.batcher.push(STDOUT, b"line\n", 1));
        assert_eq!(fixture.batcher.take_whole(), None, "the batch is still open");
        fixture.batcher.flush(1);
        fixture.log.publish_short(fixture.batcher.take_whole().unwrap());
        assert_eq!((fixture.sent(), fixture.log.all_durable()), (vec![(1, 3)], false));
        fixture.log.acknowledge(3, 3);
        assert_eq!((fixture.sent(), fixture.log.all_durable()), (vec![], true));
        fixture.log.send_from(2);
        assert_eq!(fixture.sent(), [(2, 3)]);
        fixture.batcher.push(STDOUT, b"more\n", 1);
        fixture.batcher.flush(1);
        assert_eq!(fixture.batcher.take_whole(), None, "the beginning is elsewhere");
    }

    #[test]
    fn a_tail_lost_in_a_crash_is_reported_as_a_gap() {
        let log = Log::recovered(Index::default(), 0, 12);
        log.send_from(1);
        assert!(matches!(log.next_output(), NextOutput::Resume(13)));
        assert!(matches!(log.next_output(), NextOutput::Nothing));
    }
}
