//! The running totals of a log. At its end they are compared with the totals that the agent reports.

use hodei_api_types::log_entries::{self, GAP, STDERR};
use hodei_common::checksum;
use hodei_proto::v1::{LogBatch, LogEnd};

/// The totals of all entries so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Sequence of the last entry; 0: none.
    pub last_sequence: u64,
    /// The number of lines, including unfinished ones.
    pub lines: u64,
    /// Entries that continue an unfinished line: what follows a prompt, or a further part of a line that is longer than
    /// an entry.
    pub continued: u64,
    /// For stdout and stderr: whether the newest line is unfinished.
    pub unfinished: [bool; 2],
    /// Lines that are lost, as counted by gap records.
    pub dropped: u64,
    /// Whether a gap record stands for an unknown number of lines.
    pub uncounted: bool,
    /// Bytes of output.
    pub bytes: u64,
    /// The checksum of all entries, computed like the `LogEnd.checksum` that the agent reports.
    pub checksum: u32,
}

/// How a batch continues a log.
#[derive(Clone, Debug, PartialEq)]
pub enum Continuation {
    /// The batch adds these entries, which may be only its last ones.
    With(LogBatch),
    /// The log already has all entries of the batch.
    Nothing,
    /// Entries before the batch are missing, starting at this sequence.
    Hole(u64),
}

impl Tally {
    pub fn next(&self) -> u64 {
        self.last_sequence + 1
    }

    /// Adds a batch that [`Tally::continues`] has returned.
    pub fn add(&mut self, batch: &LogBatch) {
        let entries = log_entries::entries(batch);
        let entries = entries.map(|entry| (entry.sequence, u8::try_from(entry.kind).unwrap_or(u8::MAX), entry.data));
        self.checksum = checksum::add_all(self.checksum, entries);

        for entry in log_entries::entries(batch) {
            let len = u32::try_from(entry.data.len()).unwrap_or(u32::MAX);
            if entry.kind == GAP {
                self.dropped = self.dropped.saturating_add(entry.lost_lines());
                self.uncounted |= entry.lost_lines() == 0;
                self.unfinished = [false; 2];
            } else {
                let unfinished = &mut self.unfinished[usize::from(entry.kind == STDERR)];
                if *unfinished {
                    self.continued += 1;
                } else {
                    self.lines += 1;
                }
                *unfinished = !entry.data.ends_with(b"\n");
                self.bytes += u64::from(len);
            }
            self.last_sequence = entry.sequence;
        }
    }

    /// Which part of a batch is new. Sequences before the batch may only be missing if it begins with a gap record that
    /// stands for all of them.
    pub fn continues(&self, batch: LogBatch) -> Continuation {
        if log_entries::leaves_hole(&batch, self.next()) && !hodei_state::armed!("bug::hole-in-log-accepted") {
            return Continuation::Hole(self.next());
        }
        if hodei_state::armed!("bug::repeated-lines-kept") {
            return Continuation::With(batch);
        }
        log_entries::from_sequence(batch, self.next()).map_or(Continuation::Nothing, Continuation::With)
    }

    /// Whether these totals are exactly the figures that the agent reported, and the number of lost lines is known. The
    /// number of lines is not compared: agents of version 0.1.0 count them differently, and the checksum covers every
    /// entry.
    pub fn matches(&self, end: &LogEnd) -> bool {
        !self.uncounted
            && (self.last_sequence, self.dropped, self.bytes, self.checksum)
                == (end.last_sequence, end.dropped, end.bytes, end.checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hodei_test_support::batches::lines;

    #[test]
    fn the_figures_do_not_depend_on_how_entries_are_batched() {
        let mut one = Tally::default();
        one.add(&lines(1, &["a\n", "b\n", "c\n"]));
        let mut two = Tally::default();
        two.add(&lines(1, &["a\n"]));
        two.add(&lines(2, &["b\n", "c\n"]));
        assert_eq!(one, two);
        assert_eq!((one.last_sequence, one.lines, one.bytes), (3, 3, 6));
    }

    #[test]
    fn duplicates_are_dropped_and_holes_are_seen() {
        let mut tally = Tally::default();
        tally.add(&lines(1, &["a\n", "b\n"]));
        assert_eq!(tally.continues(lines(1, &["a\n", "b\n"])), Continuation::Nothing);
        assert!(
            matches!(tally.continues(lines(2, &["b\n", "c\n"])), Continuation::With(batch) if batch.first_sequence == 3)
        );
        assert_eq!(tally.continues(lines(4, &["d\n"])), Continuation::Hole(3));
        assert_eq!(tally.continues(log_entries::gap(4, 9, 0)), Continuation::Hole(3));
        let gap = log_entries::gap(3, 9, 0);
        assert_eq!(tally.continues(gap.clone()), Continuation::With(gap));
    }

    #[test]
    fn what_lacks_nobody_knows_how_much_is_not_complete() {
        let mut tally = Tally::default();
        tally.add(&LogBatch {
            kinds: vec![GAP],
            data: 0_u64.to_le_bytes().to_vec().into(),
            ..lines(1, &["8 bytes\n"])
        });
        let Tally { last_sequence, lines, dropped, bytes, checksum, .. } = tally;
        assert_eq!((last_sequence, lines, dropped), (1, 0, 0));
        let end = LogEnd { last_sequence, lines, dropped, bytes, checksum };
        assert!(!tally.matches(&end) && Tally { uncounted: false, ..tally }.matches(&end));
    }
}
