//! Batches and their entries, as `worker.proto` and `job.proto` define them.

use bytes::Bytes;
use hodei_common::checksum;
use hodei_proto::v1::{AttemptRef, LogBatch, LogEnd};

use super::batch::{GAP, STDERR};

pub fn last_sequence_of(batch: &LogBatch) -> u64 {
    batch.first_sequence + batch.lens.len() as u64 - 1
}

/// The size with which a batch counts against the log's limits: its data, plus 16 bytes of metadata per entry.
pub(super) fn weight(batch: &LogBatch) -> u64 {
    (batch.data.len() + 16 * batch.lens.len()) as u64
}

/// The batch without its entries before `from`; `None` if it does not contain `from`.
pub(super) fn starting_at(mut batch: LogBatch, from: u64) -> Option<LogBatch> {
    if from == batch.first_sequence {
        return Some(batch);
    }
    if from < batch.first_sequence || from > last_sequence_of(&batch) {
        return None;
    }

    let skip = usize::try_from(from - batch.first_sequence).ok()?;
    let bytes: usize = batch.lens[..skip].iter().map(|len| *len as usize).sum();
    // Times are deltas, so the new first entry needs the sum of all times up to its own.
    let elapsed: i64 = batch.times_ms[..=skip].iter().sum();

    batch.first_sequence = from;
    batch.lens.drain(..skip);
    batch.kinds.drain(..skip);
    batch.times_ms.drain(..skip);
    if let Some(first) = batch.times_ms.first_mut() {
        *first = elapsed;
    }
    batch.data = batch.data.split_off(bytes.min(batch.data.len()));
    Some(batch)
}

/// Sets the attempt of a batch before it is sent.
pub fn with_attempt(mut batch: LogBatch, attempt: &AttemptRef) -> LogBatch {
    batch.attempt = Some(attempt.clone());
    batch
}

/// One entry of a batch.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    pub sequence: u64,
    /// 1: stdout, 2: stderr, 3: gap record.
    pub kind: u32,
    pub data: Bytes,
}

/// Splits a batch into its entries; `None` if its `lens` do not match its `kinds` or its `data`.
pub fn entries(batch: &LogBatch) -> Option<Vec<Entry>> {
    let total: u64 = batch.lens.iter().map(|len| u64::from(*len)).sum();
    if batch.lens.len() != batch.kinds.len() || total != batch.data.len() as u64 {
        return None;
    }

    let mut at = 0;
    let pairs = batch.lens.iter().zip(&batch.kinds).zip(batch.first_sequence..);
    let entries = pairs.map(|((len, kind), sequence)| {
        let end = at + *len as usize;
        let data = batch.data.slice(at..end);
        at = end;
        Entry { sequence, kind: *kind, data }
    });
    Some(entries.collect())
}

/// The running totals of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LogTotals {
    /// The counts and the checksum, as `job.proto` defines them.
    pub end: LogEnd,
    /// Whether stdout and stderr end in the middle of a line.
    pub unfinished: [bool; 2],
}

impl LogTotals {
    pub fn add(&mut self, sequence: u64, kind: u32, data: &[u8]) {
        let Self { end, unfinished } = self;
        end.checksum = checksum::add(end.checksum, sequence, u8::try_from(kind).unwrap_or(u8::MAX), data);
        end.last_sequence = sequence;

        if kind == GAP {
            let count = data.try_into().map_or(0, u64::from_le_bytes);
            end.dropped += count;
            *unfinished = [false; 2];
            return;
        }

        let unfinished = &mut unfinished[usize::from(kind == STDERR)];
        end.lines += u64::from(!*unfinished);
        end.bytes += data.len() as u64;
        *unfinished = !data.ends_with(b"\n");
    }
}
