//! The in-memory index of the log, which readers use.
//!
//! The index is ahead of the disk: it contains every submitted entry, in order. An entry that the writer has not yet
//! written to a segment has no position. Its submitter must keep it readable until then.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;

use super::{
    EntryId, Lsn,
    record::{self, Record},
    segment::Segment,
    summary::{LogSummary, clip},
};
use crate::os::File;

/// Largest gap in bytes between two records that one read may fetch together.
const MAX_GAP_BYTES: u64 = 4096;
/// Maximum number of bytes in one read, unless one record is larger.
const MAX_RUN_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) term: u64,
    pub(crate) lsn: Lsn,
    /// Bytes in the segment; an estimate until the entry has a position.
    pub(crate) len: u32,
    pub(crate) position: Option<RecordPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPosition {
    /// Base LSN of the record's segment.
    pub(crate) segment: Lsn,
    pub(crate) offset: u32,
}

/// An entry that the writer has written to a segment.
#[derive(Debug)]
pub(crate) struct WrittenEntry {
    pub(crate) index: u64,
    pub(crate) lsn: Lsn,
    pub(crate) len: u32,
    pub(crate) position: RecordPosition,
}

/// Terms and positions of the log's entries.
#[derive(Debug)]
pub struct Index<F> {
    pub(crate) lsn: Lsn,
    pub(crate) purged: Option<EntryId>,
    pub(crate) first: u64,
    pub(crate) entries: VecDeque<IndexEntry>,
    pub(crate) segments: BTreeMap<Lsn, Arc<Segment<F>>>,
    pub(crate) bytes: u64,
}

impl<F> Index<F> {
    pub(crate) fn new() -> Self {
        Self { lsn: 0, purged: None, first: 0, entries: VecDeque::new(), segments: BTreeMap::new(), bytes: 0 }
    }

    /// The indexes of the entries in the log.
    pub fn range(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }

    /// The last entry, or the last purged one if the log is empty.
    pub fn last(&self) -> Option<EntryId> {
        let index = self.range().end.wrapping_sub(1);
        self.entries.back().map(|entry| EntryId { term: entry.term, index }).or(self.purged)
    }

    pub(crate) fn entry(&self, index: u64) -> Option<&IndexEntry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Checks that the records are valid as the log's next records.
    pub(crate) fn check(&self, records: &[Record]) -> io::Result<()> {
        let mut summary = LogSummary { lsn: self.lsn, chain: 0, vote: None, purged: self.purged, live: self.range() };
        let invalid = |violation| io::Error::new(io::ErrorKind::InvalidInput, violation);
        records.iter().try_for_each(|record| summary.accept(record, 0).map_err(invalid))
    }

    /// Updates the index with a submitted record.
    pub(crate) fn advance(&mut self, record: &Record) {
        self.lsn += 1;
        match record {
            Record::Append { id, .. } => {
                let entry =
                    IndexEntry { term: id.term, lsn: self.lsn, len: record.approximate_size() as u32, position: None };
                self.push(id.index, entry);
            }
            Record::Vote(_) => {}
            Record::Truncate { from } => self.truncate(*from),
            Record::Purge { upto } => self.purge(*upto),
        }
    }

    pub(crate) fn push(&mut self, index: u64, entry: IndexEntry) {
        if self.entries.is_empty() {
            self.first = index;
        }
        self.bytes += u64::from(entry.len);
        self.entries.push_back(entry);
    }

    fn truncate(&mut self, from: u64) {
        while self.range().end > from {
            let Some(entry) = self.entries.pop_back() else { return };
            self.bytes -= u64::from(entry.len);
        }
    }

    fn purge(&mut self, upto: EntryId) {
        self.purged = Some(upto);
        while self.first <= upto.index {
            let Some(entry) = self.entries.pop_front() else { break };
            self.first += 1;
            self.bytes -= u64::from(entry.len);
        }

        if self.entries.is_empty() {
            self.first = self.first.max(upto.index + 1);
        }
    }

    /// Stores the position of an entry, unless the entry was removed meanwhile.
    pub(crate) fn set_position(&mut self, written: &WrittenEntry) {
        let Some(at) = written.index.checked_sub(self.first) else { return };
        let Some(entry) = self.entries.get_mut(at as usize).filter(|entry| entry.lsn == written.lsn) else { return };
        self.bytes = self.bytes - u64::from(entry.len) + u64::from(written.len);
        entry.len = written.len;
        entry.position = Some(written.position);
    }

    /// Returns the first entries of `range` that fit into `max_bytes` together, but at least one if the log has any of
    /// them.
    pub(crate) fn limit_to_bytes(&self, range: Range<u64>, max_bytes: u64) -> Range<u64> {
        let range = clip(&range, self.range());
        let mut bytes = 0;
        let mut end = range.start;
        while end < range.end {
            bytes += self.entry(end).map_or(0, |entry| u64::from(entry.len));
            if bytes > max_bytes && end > range.start {
                break;
            }
            end += 1;
        }
        range.start..end
    }

    /// The newest entry that must be purged, so that the entries up to `last` take at most `max_bytes` together.
    pub(crate) fn newest_beyond_bytes(&self, last: u64, max_bytes: u64) -> Option<u64> {
        let mut bytes = 0;
        clip(&(0..last.saturating_add(1)), self.range()).rev().find(|index| {
            bytes += self.entry(*index).map_or(0, |entry| u64::from(entry.len));
            bytes > max_bytes
        })
    }

    /// Returns the last entry of each term in `range`.
    pub(crate) fn term_ends(&self, range: Range<u64>) -> Vec<EntryId> {
        let mut ends: Vec<EntryId> = Vec::new();
        for index in clip(&range, self.range()) {
            let Some(entry) = self.entry(index) else { break };
            if ends.last().is_some_and(|before| before.term == entry.term) {
                ends.pop();
            }
            ends.push(EntryId { term: entry.term, index });
        }
        ends
    }

    /// Plans the reads for a range of entries that are written to segments.
    ///
    /// # Errors
    /// `InvalidInput` if an entry is not in the log or not yet written.
    pub fn plan(&self, range: Range<u64>) -> io::Result<ReadPlan<F>> {
        let mut runs: Vec<ReadRun<F>> = Vec::new();
        for index in range {
            let entry = self.entry(index).ok_or_else(|| invalid_entry(index, "is not in the log"))?;
            let position = entry.position.ok_or_else(|| invalid_entry(index, "is not written yet"))?;
            let item = PlannedEntry { index, term: entry.term, lsn: entry.lsn, offset: position.offset };
            let start = u64::from(position.offset);
            let end = start + u64::from(entry.len);

            // Fetch neighbouring records with one read.
            match runs.last_mut().filter(|run| run.can_extend(position.segment, start, end)) {
                Some(run) => {
                    run.span.end = end;
                    run.items.push(item);
                }
                None => {
                    let segment =
                        self.segments.get(&position.segment).ok_or_else(|| invalid_entry(index, "has no segment"))?;
                    runs.push(ReadRun { segment: segment.clone(), span: start..end, items: vec![item] });
                }
            }
        }
        Ok(ReadPlan { runs })
    }
}

fn invalid_entry(index: u64, message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("entry {index} {message}"))
}

/// The reads for a range of entries. The plan keeps the segments open, so a later truncation or purge cannot affect it.
#[derive(Debug)]
pub struct ReadPlan<F> {
    runs: Vec<ReadRun<F>>,
}

/// Neighbouring records of one segment that one read fetches.
#[derive(Debug)]
struct ReadRun<F> {
    segment: Arc<Segment<F>>,
    span: Range<u64>,
    items: Vec<PlannedEntry>,
}

#[derive(Debug)]
struct PlannedEntry {
    index: u64,
    term: u64,
    lsn: Lsn,
    offset: u32,
}

impl<F> ReadRun<F> {
    fn can_extend(&self, segment: Lsn, start: u64, end: u64) -> bool {
        self.segment.base == segment
            && (self.span.end..=self.span.end + MAX_GAP_BYTES).contains(&start)
            && end - self.span.start <= MAX_RUN_BYTES
    }
}

impl<F: File> ReadPlan<F> {
    /// Reads and verifies the entries. Blocks.
    ///
    /// # Errors
    /// `InvalidData` if a record is damaged. The node must then stop; opening the log again checks all of it.
    pub fn read(&self) -> io::Result<Vec<(EntryId, Bytes)>> {
        let mut entries = Vec::new();
        for run in &self.runs {
            let mut bytes = vec![0; (run.span.end - run.span.start) as usize];
            run.segment.file.read_at(&mut bytes, run.span.start)?;
            let bytes = Bytes::from(bytes);
            for item in &run.items {
                entries.push(item.extract(&bytes, run)?);
            }
        }
        Ok(entries)
    }
}

impl PlannedEntry {
    fn extract<F>(&self, bytes: &Bytes, run: &ReadRun<F>) -> io::Result<(EntryId, Bytes)> {
        let at = (u64::from(self.offset) - run.span.start) as usize;
        let raw = record::read(bytes, at, run.segment.salt).ok().filter(|raw| raw.lsn == self.lsn);
        let expected = EntryId { term: self.term, index: self.index };
        match raw.and_then(|raw| Record::decode(raw.kind, &raw.payload)) {
            Some(Record::Append { id, body }) if id == expected => Ok((id, body.to_bytes())),
            _ => {
                let message = format!("entry {expected} at offset {} of {:?} is damaged", self.offset, run.segment);
                Err(io::Error::new(io::ErrorKind::InvalidData, message))
            }
        }
    }
}
