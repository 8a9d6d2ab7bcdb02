//! Completes the log of a job that exited while no agent was running: the output that the watchdog has saved goes into
//! the spool. Also appends the agent's own remarks to finished logs. All functions are blocking.

use std::{io, path::Path};

use hodei_proto::v1::{LogBatch, LogEnd};

use super::{
    Log, LogTotals,
    batch::{Batcher, GAP, UNKNOWN_GAP_SIZE},
    entries,
    progress::Progress,
    spool::{self, FramePosition, Index, Writer},
};
use crate::host::{clock::wall_ms, disk::damaged};

/// Appends the `rest` of stdout and stderr to a spool that ends at `from`. Idempotent.
///
/// # Errors
/// Of kind `InvalidData` if the spool lacks entries.
pub fn complete(dir: &Path, from: &Progress, rest: &[Vec<u8>; 2]) -> io::Result<(Index, LogEnd)> {
    let (mut index, last) = spool::recover(dir, from.last_sequence)?;
    if last != from.last_sequence {
        return Err(damaged(dir, &format!("the spool ends at {last} instead of {}", from.last_sequence)));
    }

    let mut batcher = Batcher::resume(from);
    batcher.push_rest(rest, wall_ms());

    let end = append(dir, &mut index, batcher)?;
    Ok((index, end))
}

/// Completes a spool that lacks an unknown amount of output, by appending a gap record without a line count. The count
/// is not guessed, because reporting one lost line could hide the loss of hundreds. Idempotent.
pub fn complete_with_gap(dir: &Path) -> io::Result<(Index, LogEnd)> {
    let (mut index, last) = spool::recover(dir, u64::MAX)?;
    let (totals, ends_with_gap) = read_totals(&index, last)?;
    if ends_with_gap {
        return Ok((index, totals.end));
    }

    let mut batcher = Batcher::resume(&Progress::of(&totals, 0, [0; 2]));
    batcher.push_unknown_gap(wall_ms());
    let end = append(dir, &mut index, batcher)?;
    Ok((index, end))
}

/// Lines that [`append_remark`] has added to a finished log. They are on disk, but not offered for sending yet.
pub struct PendingRemark {
    pub end: LogEnd,
    batches: Vec<LogBatch>,
    positions: Vec<FramePosition>,
    index: Index,
}

/// Appends lines to the stderr of a finished log whose totals are `end`. A `short` log is moved to a new spool.
pub fn append_remark(dir: &Path, end: LogEnd, short: Option<LogBatch>, lines: &[String]) -> io::Result<PendingRemark> {
    let mut batcher = Batcher::resume(&Progress::of(&LogTotals { end, ..LogTotals::default() }, 0, [0; 2]));
    for line in lines {
        batcher.push_remark(line, wall_ms());
    }
    batcher.flush(wall_ms());
    let batches: Vec<_> = short.into_iter().chain(batcher.take_closed()).collect();

    let (mut writer, index) = Writer::new(dir);
    let positions = writer.append(&batches)?;
    writer.sync()?;
    Ok(PendingRemark { end: batcher.totals(), batches, positions, index })
}

impl PendingRemark {
    pub fn publish(self, log: &Log) {
        if log.ends_at(0) {
            log.set_index(self.index);
        }
        // Obsolete spool files need no removal here: they are deleted with the attempt's record.
        log.publish(self.batches, self.positions);
    }
}

/// The totals of the readable part of a spool, and whether it ends with a gap record without a count.
fn read_totals(index: &Index, last: u64) -> io::Result<(LogTotals, bool)> {
    let mut totals = LogTotals::default();
    let mut ends_with_gap = false;
    let mut from = index.first_available().unwrap_or(last + 1);

    while from <= last {
        let Some(location) = index.locate(from) else { break };
        let batches = spool::read(&location, from, u64::MAX)?;
        for batch in &batches {
            for entry in entries(batch).unwrap_or_default().into_iter().filter(|entry| entry.sequence >= from) {
                totals.add(entry.sequence, entry.kind, &entry.data);
                ends_with_gap = entry.kind == GAP && *entry.data == UNKNOWN_GAP_SIZE;
            }
        }
        match batches.last() {
            Some(batch) => from = super::last_sequence_of(batch) + 1,
            None => break,
        }
    }

    totals.end.last_sequence = last;
    Ok((totals, ends_with_gap))
}

fn append(dir: &Path, index: &mut Index, mut batcher: Batcher) -> io::Result<LogEnd> {
    batcher.flush(wall_ms());
    let (mut writer, _) = Writer::new(dir);
    for position in writer.append(&batcher.take_closed())? {
        index.add_frame(position);
    }
    writer.sync()?;
    Ok(batcher.totals())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::batch::{STDERR, STDOUT};

    #[test]
    fn a_log_can_be_completed_repeatedly_with_the_same_result() {
        let dir = tempfile::tempdir().unwrap();
        let mut batcher = Batcher::default();
        batcher.push(STDOUT, b"one\n", 1);
        batcher.flush(1);
        let progress = batcher.progress();
        // These entries are in the spool, but were never published.
        batcher.push(STDOUT, b"two\n", 1);
        batcher.flush(1);
        Writer::new(dir.path()).0.append(&batcher.take_closed()).unwrap();
        let mut whole = batcher;
        whole.push(STDOUT, b"three", 1);
        whole.push(STDERR, b"err\n", 1);
        for _ in 0..2 {
            let (index, end) = complete(dir.path(), &progress, &[b"two\nthree".to_vec(), b"err\n".to_vec()]).unwrap();
            assert_eq!(end, whole.totals());
            let all: Vec<_> = (1..=4).map(|at| index.locate(at).is_some()).collect();
            assert_eq!(all, [true; 4]);
        }
    }

    #[test]
    fn an_unknown_loss_leaves_one_gap_record_however_often() {
        let dir = tempfile::tempdir().unwrap();
        let mut batcher = Batcher::default();
        batcher.push(STDOUT, b"one\n", 1);
        batcher.flush(1);
        Writer::new(dir.path()).0.append(&batcher.take_closed()).unwrap();
        batcher.push_unknown_gap(1);
        for _ in 0..2 {
            let (index, end) = complete_with_gap(dir.path()).unwrap();
            assert_eq!(end, batcher.totals());
            assert_eq!((end.last_sequence, end.lines, end.dropped), (2, 1, 0));
            let batches = spool::read(&index.locate(2).unwrap(), 2, u64::MAX).unwrap();
            let last = entries(batches.last().unwrap()).unwrap().pop().unwrap();
            assert_eq!((last.sequence, last.kind, &*last.data), (2, GAP, &UNKNOWN_GAP_SIZE[..]));
        }
        let empty = tempfile::tempdir().unwrap();
        assert_eq!(complete_with_gap(empty.path()).unwrap().1.last_sequence, 1);
    }

    #[test]
    fn a_spool_that_lacks_published_entries_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let progress = Progress { last_sequence: 3, ..Progress::default() };
        assert!(complete(dir.path(), &progress, &Default::default()).is_err());
    }
}
