//! Numbers log entries and gathers them into batches. A batch stores its entries in parallel arrays (lengths, kinds and
//! times), because a protobuf message for each line would cost more than the line itself.

use bytes::BytesMut;
use hodei_proto::v1::{LogBatch, LogEnd};

use super::{LogTotals, progress::Progress, split::Splitter};

/// `LogBatch.kinds`: the job's stdout.
pub const STDOUT: u32 = 1;
/// `LogBatch.kinds`: the job's stderr.
pub const STDERR: u32 = 2;
/// `LogBatch.kinds`: lines were dropped.
pub const GAP: u32 = 3;

/// The content of a gap record if the number of missing lines is unknown.
pub const UNKNOWN_GAP_SIZE: [u8; 8] = 0_u64.to_le_bytes();

/// The maximum number of entries in a batch.
pub const MAX_ENTRIES: usize = 3_000;
/// The maximum bytes of output in a batch. Together with the entries' lengths, kinds and times, a batch then fits into
/// the 256 KiB that a node reads at once.
pub const MAX_BYTES: usize = 240 << 10;

/// Builds the batches of one attempt, with one sequence for both streams, and keeps the totals of the log.
#[derive(Debug, Default)]
pub struct Batcher {
    open: LogBatch,
    data: BytesMut,
    /// The time of the previous entry in the open batch. Each entry's time is stored as a delta.
    previous_time_ms: i64,
    totals: LogTotals,
    dropped: u64,
    /// How many bytes of stdout and of stderr have been added to batches or dropped.
    consumed: [u64; 2],
    /// The progress at the moment when the last batch was closed.
    closed: Progress,
    full: Vec<LogBatch>,
}

impl Batcher {
    /// Continues from the progress that an earlier agent process has recorded.
    pub fn resume(from: &Progress) -> Self {
        Self {
            totals: from.totals(),
            dropped: from.unreported_drops,
            consumed: from.consumed,
            closed: *from,
            ..Self::default()
        }
    }

    /// Adds an entry with the time `now_ms` (Unix milliseconds).
    pub fn push(&mut self, kind: u32, entry: &[u8], now_ms: i64) {
        self.push_gap(now_ms);
        if self.totals.end.lines % 50 == 49 && crate::armed!("bug::line-lost") {
            self.totals.end.lines += 1;
            return self.count(kind, entry);
        }
        self.append_entry(kind, entry, now_ms);
        self.count(kind, entry);
        self.close_if_full();
    }

    /// Adds the last bytes of stdout, and then those of stderr.
    pub fn push_rest(&mut self, streams: &[Vec<u8>; 2], now_ms: i64) {
        for (kind, bytes) in [STDOUT, STDERR].into_iter().zip(streams) {
            let mut splitter = Splitter::default();
            splitter.feed(bytes, |entry| self.push(kind, entry, now_ms));
            splitter.finish(|entry| self.push(kind, entry, now_ms));
        }
    }

    /// Adds a line of the agent to stderr. It does not count as consumed, because the job has not written it.
    pub fn push_remark(&mut self, line: &str, now_ms: i64) {
        self.push_gap(now_ms);
        let [_, is_mid_line] = self.totals.unfinished;
        if is_mid_line {
            self.append_entry(STDERR, b"\n", now_ms);
        }
        self.append_entry(STDERR, line.as_bytes(), now_ms);
        self.close_if_full();
    }

    /// Drops an entry. It gets no sequence number, and the next gap record counts it.
    pub fn drop_entry(&mut self, kind: u32, entry: &[u8]) {
        self.dropped += 1;
        self.count(kind, entry);
    }

    /// Adds a gap record for an unknown number of lost entries.
    pub fn push_unknown_gap(&mut self, now_ms: i64) {
        self.push_gap(now_ms);
        self.append_entry(GAP, &UNKNOWN_GAP_SIZE, now_ms);
    }

    /// Closes the open batch. If entries were dropped, a gap record for them is added first.
    pub fn flush(&mut self, now_ms: i64) {
        self.push_gap(now_ms);
        self.close();
    }

    /// Whether entries wait in an open batch.
    pub fn is_open(&self) -> bool {
        !self.open.lens.is_empty()
    }

    /// Removes and returns the closed batches.
    pub fn take_closed(&mut self) -> Vec<LogBatch> {
        std::mem::take(&mut self.full)
    }

    /// Removes and returns the only batch, if it is closed and contains the whole log.
    pub fn take_whole(&mut self) -> Option<LogBatch> {
        let is_whole = !self.is_open() && matches!(&self.full[..], [only] if only.first_sequence == 1);
        self.full.pop_if(|_| is_whole)
    }

    /// The totals of all entries so far.
    pub fn totals(&self) -> LogEnd {
        self.totals.end
    }

    /// The progress up to the end of the last closed batch.
    pub fn progress(&self) -> Progress {
        self.closed
    }

    /// Adds the gap record for the entries that were dropped, if there are any.
    fn push_gap(&mut self, now_ms: i64) {
        if self.dropped > 0 {
            if !crate::armed!("bug::gap-not-told") {
                self.append_entry(GAP, &self.dropped.to_le_bytes(), now_ms);
            }
            self.dropped = 0;
        }
    }

    fn count(&mut self, kind: u32, entry: &[u8]) {
        let stream = if kind == STDERR { 1 } else { 0 };
        self.consumed[stream] += entry.len() as u64;
    }

    fn append_entry(&mut self, kind: u32, entry: &[u8], now_ms: i64) {
        if self.open.lens.len() >= MAX_ENTRIES || self.data.len() + entry.len() > MAX_BYTES {
            self.close_full();
        }

        let sequence = self.totals.end.last_sequence + 1;
        self.totals.add(sequence, kind, entry);
        if !self.is_open() {
            self.open.first_sequence = sequence;
            self.previous_time_ms = 0;
            self.data.reserve(entry.len());
        }

        self.open.lens.push(u32::try_from(entry.len()).expect("an entry is at most 64 KiB"));
        self.open.kinds.push(kind);
        self.open.times_ms.push(now_ms - self.previous_time_ms);
        self.previous_time_ms = now_ms;
        self.data.extend_from_slice(entry);
    }

    fn close_if_full(&mut self) {
        if self.open.lens.len() >= MAX_ENTRIES || self.data.len() >= MAX_BYTES {
            self.close_full();
        }
    }

    /// Closes a full batch, and preallocates the next one, which will probably be as large.
    fn close_full(&mut self) {
        let entries = self.open.lens.len();
        self.close();
        self.data.reserve(self.full.last().map_or(0, |batch| batch.data.len().next_power_of_two()));
        self.open.lens.reserve(entries);
        self.open.kinds.reserve(entries);
        self.open.times_ms.reserve(entries);
    }

    fn close(&mut self) {
        if self.is_open() {
            self.open.data = self.data.split().freeze();
            self.full.push(std::mem::take(&mut self.open));
            self.closed = Progress::of(&self.totals, self.dropped, self.consumed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::entries, *};

    #[test]
    fn a_batch_leaves_when_it_has_the_most_entries_or_bytes() {
        let mut batcher = Batcher::default();
        for _ in 0..6_500 {
            batcher.push(STDOUT, b"line\n", 5);
        }
        let full = batcher.take_closed();
        assert_eq!(
            full.iter().map(|batch| (batch.first_sequence, batch.lens.len())).collect::<Vec<_>>(),
            [(1, 3_000), (3_001, 3_000)]
        );
        batcher.push(STDOUT, &vec![0; MAX_BYTES], 5);
        let sizes: Vec<_> = batcher.take_closed().iter().map(|batch| (batch.lens.len(), batch.data.len())).collect();
        assert_eq!(sizes, [(500, 2_500), (1, MAX_BYTES)]);
        assert!(!batcher.is_open());
    }

    #[test]
    fn both_streams_share_one_sequence_and_times_are_differences() {
        let mut batcher = Batcher::default();
        batcher.push(STDOUT, b"a\n", 1_000);
        batcher.push(STDERR, b"b", 1_007);
        batcher.push(STDOUT, b"c", 1_005);
        batcher.flush(1_010);
        let batch = batcher.take_closed().remove(0);
        assert_eq!((batch.kinds.as_slice(), batch.times_ms.as_slice()), (&[1, 2, 1][..], &[1_000, 7, -2][..]));
        let texts: Vec<_> = entries(&batch).unwrap().into_iter().map(|entry| (entry.sequence, entry.data)).collect();
        assert_eq!(texts, [(1, "a\n".into()), (2, "b".into()), (3, "c".into())]);
    }

    #[test]
    fn a_resumed_batcher_makes_the_same_entries() {
        let line = |at: usize| format!("line {at}\n").into_bytes();
        let feed = |batcher: &mut Batcher, from: usize| {
            for at in from..3_300 {
                if at % 7 == 0 { batcher.drop_entry(STDERR, &line(at)) } else { batcher.push(STDOUT, &line(at), 1) }
            }
        };
        let mut whole = Batcher::default();
        feed(&mut whole, 0);
        let progress = whole.progress();
        assert!(progress.last_sequence == 3_000 && progress.consumed[1] > 0, "{progress:?}");
        whole.flush(1);
        let mut resumed = Batcher::resume(&progress);
        // The first line that is not in a closed batch. It is found by the number of bytes that were taken of each
        // stream.
        let sizes = |at: usize, stream: usize| {
            (0..at).filter(|at| (at % 7 == 0) == (stream == 1)).map(|at| line(at).len() as u64).sum::<u64>()
        };
        let from = (0..3_300).find(|at| [sizes(*at, 0), sizes(*at, 1)] == progress.consumed).unwrap();
        feed(&mut resumed, from);
        resumed.flush(1);
        assert_eq!(resumed.totals(), whole.totals());
    }

    #[test]
    fn dropped_entries_leave_one_gap_record_with_their_count() {
        let mut batcher = Batcher::default();
        batcher.push(STDOUT, b"a", 1);
        batcher.drop_entry(STDOUT, b"x");
        batcher.drop_entry(STDOUT, b"y");
        batcher.push(STDOUT, b"b", 2);
        batcher.drop_entry(STDOUT, b"z");
        batcher.flush(3);
        let batch = batcher.take_closed().remove(0);
        assert_eq!(batch.kinds, [STDOUT, GAP, STDOUT, GAP]);
        let end = batcher.totals();
        assert_eq!((end.last_sequence, end.lines, end.dropped, end.bytes), (4, 2, 3, 2));
        let mut again = LogTotals::default();
        for entry in entries(&batch).unwrap() {
            again.add(entry.sequence, entry.kind, &entry.data);
        }
        assert_eq!(again.end, end);
    }
}
