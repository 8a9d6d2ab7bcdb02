//! The rules for which record may follow which.
//!
//! The writer and recovery both advance a [`LogSummary`] record by record, so both apply the same rules.

use std::ops::Range;

use super::{EntryId, Lsn, Vote, record::Record};

/// A summary of a log up to some LSN. A segment's header holds the summary of the log before the segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSummary {
    /// LSN of the last record.
    pub lsn: Lsn,
    /// Hash over the whole history up to `lsn`. It starts as a random number, so no two logs share it.
    pub chain: u128,
    pub vote: Option<Vote>,
    pub purged: Option<EntryId>,
    /// The indexes of the entries that are present.
    pub live: Range<u64>,
}

/// Why a record is invalid after the preceding ones.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// An entry that would leave a gap.
    #[error("expected entry {expected}, found {found}")]
    Hole { expected: u64, found: EntryId },
    /// A purge up to an earlier entry than the last purge.
    #[error("a purge up to {found} after one up to {purged}")]
    Purged { purged: EntryId, found: EntryId },
}

impl LogSummary {
    /// An empty log whose chain starts from `genesis`.
    pub fn empty(genesis: u128) -> Self {
        Self { lsn: 0, chain: genesis, vote: None, purged: None, live: 0..0 }
    }

    /// The index that the next entry must have. `None` if the log is empty and was never purged: it may start anywhere.
    pub fn next_index(&self) -> Option<u64> {
        if self.live.is_empty() { self.purged.map(|purged| purged.index + 1) } else { Some(self.live.end) }
    }

    /// Advances over a record whose chain hash is `chain`.
    ///
    /// # Errors
    /// Returns a [`Violation`] if the record is invalid here; the summary is then unchanged.
    pub fn accept(&mut self, record: &Record, chain: u128) -> Result<(), Violation> {
        match record {
            Record::Append { id, .. } => self.append(*id)?,
            Record::Vote(vote) => self.vote = Some(*vote),
            Record::Truncate { from } => self.live = clip(&self.live, self.live.start..*from),
            Record::Purge { upto } => self.purge(*upto)?,
        }

        self.lsn += 1;
        self.chain = chain;
        Ok(())
    }

    fn append(&mut self, id: EntryId) -> Result<(), Violation> {
        match self.next_index() {
            Some(expected) if expected != id.index => Err(Violation::Hole { expected, found: id }),
            _ => {
                let start = if self.live.is_empty() { id.index } else { self.live.start };
                self.live = start..id.index + 1;
                Ok(())
            }
        }
    }

    fn purge(&mut self, upto: EntryId) -> Result<(), Violation> {
        if let Some(purged) = self.purged.filter(|purged| purged.index > upto.index) {
            return Err(Violation::Purged { purged, found: upto });
        }
        self.purged = Some(upto);
        self.live = clip(&self.live, upto.index + 1..u64::MAX);
        Ok(())
    }
}

/// Returns the intersection of `range` and `window`. Even an empty result starts at the greater of their starts.
pub(crate) fn clip(range: &Range<u64>, window: Range<u64>) -> Range<u64> {
    let start = range.start.max(window.start);
    start..range.end.min(window.end).max(start)
}
