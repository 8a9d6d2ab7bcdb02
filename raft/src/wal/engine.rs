//! Writes groups of records into segments. The engine has no threads; [`super::pipeline`] drives it.

use std::{collections::VecDeque, path::PathBuf, sync::Arc, time::Instant};

use super::{
    EntryId, Lsn,
    fatal::Failure,
    index::{RecordPosition, WrittenEntry},
    mark::{MAX_TAIL_BYTES, Mark, Tail},
    record::{self, HEADER_BYTES, Record},
    segment::{FIRST_RECORD, LiveSegment, PreparedSegment, Segment},
    summary::{LogSummary, clip},
};
use crate::{
    metrics,
    os::{File, Fs},
};

/// The writer at the end of the log.
pub struct Engine<F: Fs> {
    pub(crate) fs: F,
    pub(crate) dir: PathBuf,
    pub(crate) summary: LogSummary,
    /// All segments, oldest first. New records go into the last one.
    pub(crate) live_segments: VecDeque<LiveSegment<F::File>>,
    /// Offset of the next write in the last segment.
    pub(crate) offset: usize,
    /// Records that are encoded and not yet written.
    pub(crate) buffer: Vec<u8>,
}

/// A group of records that is durable in the segments. It may be acknowledged when `mark` is durable, too.
#[derive(Debug)]
pub struct WrittenGroup<F> {
    /// The high-water mark to write for this group.
    pub mark: Mark,
    /// Positions of the group's entries.
    pub(crate) entries: Vec<WrittenEntry>,
    /// Segments that were created for the group.
    pub(crate) new_segments: Vec<Arc<Segment<F>>>,
    /// Base LSNs of the segments without live entries. Remove them oldest first, and only after the mark is durable.
    pub freed: Vec<Lsn>,
}

impl<F: Fs> Engine<F> {
    /// The summary of the log up to the last record written.
    pub fn summary(&self) -> &LogSummary {
        &self.summary
    }

    /// Writes the records and makes them durable.
    ///
    /// `prepare` returns a new segment with space for a record of the given size. If the records fit into a slot of the
    /// mark file, `copy_tail` receives them before they are written, so that both files can be synced at once.
    ///
    /// # Errors
    /// If the disk fails. The process must then abort.
    ///
    /// # Panics
    /// If a record is invalid after the preceding ones. The caller must check that first.
    pub fn write<'r>(
        &mut self,
        records: impl IntoIterator<Item = &'r Record>,
        mut prepare: impl FnMut(u64) -> Result<PreparedSegment<F::File>, Failure>,
        copy_tail: impl FnOnce(Tail) -> Result<(), Failure>,
    ) -> Result<WrittenGroup<F::File>, Failure> {
        let before = Mark::from(&self.summary);
        let mut entries = Vec::new();
        let mut new_segments = Vec::new();

        for record in records {
            let mut start = self.buffer.len();
            let chain = record.encode(self.summary.lsn + 1, self.summary.chain, &mut self.buffer);

            // If the record does not fit, flush the earlier ones and continue in a new segment.
            if (self.offset + self.buffer.len()) as u64 > self.active().size {
                let encoded = self.buffer.split_off(start);
                self.flush()?;
                let segment = self.roll_segment(prepare(encoded.len() as u64)?)?;
                new_segments.push(segment);
                self.buffer = encoded;
                start = 0;
            }

            // The CRC depends on the segment, so it can only be computed now.
            let salt = self.active().salt;
            record::seal(&mut self.buffer[start..], salt);
            self.summary.accept(record, chain).expect("submitted records follow each other");
            if let Record::Append { id, .. } = record {
                entries.push(self.written_entry(*id, start));
            }
            update_live_ranges(&mut self.live_segments, record);
        }

        // Copy a small group into the high-water mark's file, so that the mark and the segment can be synced at once.
        let mark = Mark::from(&self.summary);
        let fits_into_mark = new_segments.is_empty() && (1..=MAX_TAIL_BYTES).contains(&self.buffer.len());
        if fits_into_mark {
            let location = (self.active().base, self.active().salt, self.offset as u64);
            copy_tail(Tail { before, after: mark, location, records: self.buffer.clone() })?;
        }

        self.flush()?;
        Ok(WrittenGroup { mark, entries, new_segments, freed: self.take_freed() })
    }

    fn active(&self) -> &Segment<F::File> {
        &self.live_segments.back().expect("there is always a segment to write to").segment
    }

    fn written_entry(&self, id: EntryId, start: usize) -> WrittenEntry {
        WrittenEntry {
            index: id.index,
            lsn: self.summary.lsn,
            len: (self.buffer.len() - start) as u32,
            position: RecordPosition { segment: self.active().base, offset: (self.offset + start) as u32 },
        }
    }

    /// Writes and syncs the encoded records.
    fn flush(&mut self) -> Result<(), Failure> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        debug_assert!(self.buffer.len() > HEADER_BYTES, "only whole records are flushed");

        let file = &self.active().file;
        hodei_state::failpoint!("wal::before-write");
        file.write_at(&self.buffer, self.offset as u64).map_err(Failure::write("write to the log"))?;

        hodei_state::failpoint!("wal::before-fsync");
        if !hodei_state::armed!("bug::log-not-synced") {
            let started = Instant::now();
            file.sync_data().map_err(Failure::sync("fdatasync of the log"))?;
            metrics::fsync_latency().observe(started.elapsed().as_secs_f64());
        }
        hodei_state::failpoint!("wal::after-fsync");

        self.offset += self.buffer.len();
        self.buffer.clear();
        Ok(())
    }

    /// Continues in a new segment. Everything before it must be durable.
    fn roll_segment(&mut self, prepared: PreparedSegment<F::File>) -> Result<Arc<Segment<F::File>>, Failure> {
        debug_assert!(self.buffer.is_empty(), "a segment's existence proves that all before it is durable");

        hodei_state::failpoint!("wal::before-new-segment");
        let segment = Arc::new(prepared.install(&self.fs, &self.dir, &self.summary)?);
        let live = self.summary.live.end..self.summary.live.end;
        hodei_state::failpoint!("wal::after-new-segment");

        self.live_segments.push_back(LiveSegment { segment: segment.clone(), live });
        self.offset = FIRST_RECORD;
        Ok(segment)
    }

    /// Removes the leading segments without live entries from the list and returns their bases.
    fn take_freed(&mut self) -> Vec<Lsn> {
        let mut freed = Vec::new();
        while self.live_segments.len() > 1 && self.live_segments[0].live.is_empty() {
            freed.extend(self.live_segments.pop_front().map(|live| live.segment.base));
        }
        freed
    }
}

/// Updates each segment's range of live entries (neither truncated nor purged) after a record was written to the last
/// segment. A range suffices, because live entries with a higher index are always later in the log.
pub(crate) fn update_live_ranges<F>(live_segments: &mut VecDeque<LiveSegment<F>>, record: &Record) {
    match record {
        Record::Append { id, .. } => {
            if let Some(last) = live_segments.back_mut() {
                let start = if last.live.is_empty() { id.index } else { last.live.start };
                last.live = start..id.index + 1;
            }
        }
        Record::Vote(_) => {}
        Record::Truncate { from } => {
            for segment in live_segments {
                segment.live = clip(&segment.live, 0..*from);
            }
        }
        Record::Purge { upto } => {
            for segment in live_segments {
                segment.live = clip(&segment.live, upto.index + 1..u64::MAX);
            }
        }
    }
}
