//! Validates, slices and iterates over batches of log entries.
//!
//! Entry `i` of a batch has sequence `first_sequence + i`, `kinds[i]` and the next `lens[i]` bytes of `data`. A gap
//! entry stands for lines that are lost. An agent numbers its gaps like any other entry. A gateway writes a gap in
//! place of entries that are lost for good. That gap has the sequence of the last lost entry, so that the next entry
//! follows it directly. It is the only entry before which sequences may be missing.

use bytes::Bytes;
use hodei_proto::v1::LogBatch;

pub const STDOUT: u32 = 1;
pub const STDERR: u32 = 2;
/// Marks lost lines. The data is their count, as a little-endian u64.
pub const GAP: u32 = 3;

/// The maximum size of a batch. Agents stay far below it: they flush at 240 KiB, and an entry has at most 64 KiB.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed log batch: {0}")]
pub struct MalformedBatch(pub &'static str);

/// Checks that a batch's columns (`kinds`, `lens`, `times_ms` and `data`) describe the same valid entries.
///
/// # Errors
/// The columns do not match, or the batch is empty or too large.
pub fn check(batch: &LogBatch) -> Result<(), MalformedBatch> {
    if batch.first_sequence == 0 {
        return Err(MalformedBatch("sequences begin at 1"));
    }
    if batch.lens.is_empty() {
        return Err(MalformedBatch("no entries"));
    }
    let has_valid_times = batch.times_ms.is_empty() || batch.times_ms.len() == batch.lens.len();
    if batch.kinds.len() != batch.lens.len() || !has_valid_times {
        return Err(MalformedBatch("columns of different lengths"));
    }
    if batch.data.len() > MAX_BATCH_BYTES || batch.lens.len() > MAX_BATCH_BYTES {
        return Err(MalformedBatch("too large"));
    }

    let bytes: u64 = batch.lens.iter().map(|&len| u64::from(len)).sum();
    if bytes != batch.data.len() as u64 {
        return Err(MalformedBatch("lengths do not add up to the data"));
    }

    for (kind, len) in batch.kinds.iter().zip(&batch.lens) {
        match *kind {
            STDOUT | STDERR => {}
            GAP if *len == 8 => {}
            GAP => return Err(MalformedBatch("a gap carries one u64")),
            _ => return Err(MalformedBatch("unknown kind of entry")),
        }
    }

    if batch.first_sequence.checked_add(batch.lens.len() as u64).is_none() {
        return Err(MalformedBatch("sequence out of range"));
    }
    Ok(())
}

/// Sequence of the last entry. The batch must not be empty.
pub fn last_sequence(batch: &LogBatch) -> u64 {
    batch.first_sequence + batch.lens.len() as u64 - 1
}

/// Whether appending the batch would silently skip entries, given that the sequence `next` is expected. A batch may
/// start later only if its first entry is a [`GAP`] that accounts for all skipped entries. Otherwise they would never
/// be requested again.
pub fn leaves_hole(batch: &LogBatch, next: u64) -> bool {
    let missing = batch.first_sequence.saturating_sub(next);
    let gap_size = || entries(batch).next().map_or(0, |first| first.lost_lines());
    missing > 0 && gap_size() <= missing
}

/// The batch without the entries before `from`; `None` if nothing is left.
pub fn from_sequence(batch: LogBatch, from: u64) -> Option<LogBatch> {
    if from <= batch.first_sequence {
        return Some(batch);
    }
    if from > last_sequence(&batch) {
        return None;
    }

    let skip = usize::try_from(from - batch.first_sequence).ok()?;
    Some(skip_entries(batch, skip))
}

/// Drops the leading entries that are older than `since_ms`; `None` if nothing is left.
pub fn since(batch: LogBatch, since_ms: i64) -> Option<LogBatch> {
    let mut at = 0i64;
    let position = batch.times_ms.iter().position(|delta| {
        at = at.saturating_add(*delta);
        at >= since_ms
    })?;
    Some(skip_entries(batch, position))
}

/// Keeps only the entries before `sequence`. There must be at least one.
pub fn before(batch: LogBatch, sequence: u64) -> LogBatch {
    let count = usize::try_from(sequence.saturating_sub(batch.first_sequence)).unwrap_or(usize::MAX);
    let count = count.min(batch.lens.len());
    let bytes: usize = batch.lens[..count].iter().map(|&len| len as usize).sum();

    LogBatch {
        attempt: batch.attempt,
        first_sequence: batch.first_sequence,
        lens: batch.lens[..count].to_vec(),
        kinds: batch.kinds[..count].to_vec(),
        data: batch.data.slice(..bytes),
        times_ms: batch.times_ms.get(..count).unwrap_or_default().to_vec(),
    }
}

fn skip_entries(batch: LogBatch, skip: usize) -> LogBatch {
    if skip == 0 {
        return batch;
    }

    let bytes: usize = batch.lens[..skip].iter().map(|&len| len as usize).sum();
    let mut times_ms = batch.times_ms.get(skip..).unwrap_or_default().to_vec();
    if let Some(first) = times_ms.first_mut() {
        // Times are deltas, so the new first entry needs the sum of all deltas up to its own.
        *first = batch.times_ms[..=skip].iter().fold(0i64, |sum, delta| sum.saturating_add(*delta));
    }

    LogBatch {
        attempt: batch.attempt,
        first_sequence: batch.first_sequence + skip as u64,
        lens: batch.lens[skip..].to_vec(),
        kinds: batch.kinds[skip..].to_vec(),
        data: batch.data.slice(bytes..),
        times_ms,
    }
}

/// A batch with a single gap that replaces the lost entries `from..before`.
pub fn gap(from: u64, before: u64, now_ms: i64) -> LogBatch {
    LogBatch {
        attempt: None,
        first_sequence: before - 1,
        lens: vec![8],
        kinds: vec![GAP],
        data: Bytes::copy_from_slice(&(before - from).to_le_bytes()),
        times_ms: vec![now_ms],
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub sequence: u64,
    /// [`STDOUT`], [`STDERR`] or [`GAP`].
    pub kind: u32,
    pub data: &'a [u8],
}

impl Entry<'_> {
    /// The number of lost lines; 0 if it is unknown or the entry is not a gap.
    pub fn lost_lines(&self) -> u64 {
        match <[u8; 8]>::try_from(self.data) {
            Ok(count) if self.kind == GAP => u64::from_le_bytes(count),
            _ => 0,
        }
    }
}

/// The entries of a batch, which must have passed [`check`].
pub fn entries(batch: &LogBatch) -> impl Iterator<Item = Entry<'_>> {
    let mut rest: &[u8] = &batch.data;
    batch.kinds.iter().zip(&batch.lens).zip(batch.first_sequence..).map(move |((&kind, &len), sequence)| {
        let (data, after) = rest.split_at((len as usize).min(rest.len()));
        rest = after;
        Entry { sequence, kind, data }
    })
}

/// The entries of a batch with their times.
pub fn entries_with_times(batch: &LogBatch) -> impl Iterator<Item = (i64, Entry<'_>)> {
    let mut at = 0i64;
    let times = batch.times_ms.iter().map(move |delta| {
        at = at.saturating_add(*delta);
        at
    });
    times.chain(std::iter::repeat(0)).zip(entries(batch))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hodei_test_support::batches::lines;

    #[test]
    fn a_batch_is_cut_at_a_sequence() {
        let batch = lines(5, &["a\n", "bb\n", "ccc\n"]);
        assert_eq!(from_sequence(batch.clone(), 3), Some(batch.clone()));
        let cut = from_sequence(batch.clone(), 6).unwrap();
        assert_eq!(check(&cut), Ok(()));
        assert_eq!((cut.first_sequence, &cut.data[..], cut.times_ms), (6, &b"bb\nccc\n"[..], vec![1_010, 10]));
        assert_eq!(from_sequence(batch, 8), None);
    }

    #[test]
    fn the_parts_of_a_batch_are_the_whole() {
        let batch = lines(5, &["a\n", "bb\n", "ccc\n"]);
        let first = before(batch.clone(), 7);
        assert_eq!((check(&first), last_sequence(&first), &first.data[..]), (Ok(()), 6, &b"a\nbb\n"[..]));
        assert_eq!(before(batch.clone(), 8), batch);
    }

    #[test]
    fn a_batch_is_cut_at_a_time() {
        let batch = lines(1, &["a\n", "b\n", "c\n"]);
        assert_eq!(since(batch.clone(), 1_011).unwrap().first_sequence, 3);
        assert_eq!(since(batch.clone(), 0).unwrap(), batch);
        assert_eq!(since(batch, 2_000), None);
    }

    #[test]
    fn a_gap_stands_for_what_is_missing_before_it() {
        let gap = gap(3, 10, 0);
        assert_eq!(check(&gap), Ok(()));
        assert_eq!((gap.first_sequence, last_sequence(&gap)), (9, 9));
        assert_eq!(entries(&gap).next().unwrap().lost_lines(), 7);
        assert!([3, 4, 9, 10].iter().all(|next| !leaves_hole(&gap, *next)));
        assert!(leaves_hole(&gap, 2), "one entry more is missing");
        assert!(leaves_hole(&lines(3, &["c\n"]), 2) && !leaves_hole(&lines(3, &["c\n"]), 3));
    }

    #[test]
    fn columns_that_do_not_fit_are_refused() {
        let good = lines(1, &["a\n", "b\n"]);
        assert_eq!(check(&good), Ok(()));
        for bad in [
            LogBatch { first_sequence: 0, ..good.clone() },
            LogBatch { kinds: vec![STDOUT], ..good.clone() },
            LogBatch { kinds: vec![STDOUT, 9], ..good.clone() },
            LogBatch { kinds: vec![STDOUT, GAP], ..good.clone() },
            LogBatch { lens: vec![2, 3], ..good.clone() },
            LogBatch { lens: vec![], kinds: vec![], ..good.clone() },
            LogBatch { times_ms: vec![1], ..good.clone() },
            LogBatch { first_sequence: u64::MAX, ..good },
        ] {
            assert!(check(&bad).is_err(), "{bad:?}");
        }
    }
}
