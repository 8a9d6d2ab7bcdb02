//! Opens a log: reads what is on disk and checks that it contains everything that this replica has acknowledged.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    EntryId, Lsn, OpenError, Options, Quarantine, Vote,
    engine::{self, Engine},
    fatal::Failure,
    index::{Index, IndexEntry, RecordPosition},
    mark::{self, Mark, MarkFile, Tail},
    record::{self, RawRecord, Record},
    segment::{self, FIRST_RECORD, LiveSegment, LoadedSegment, Scan, Segment, ZeroSync},
    summary::LogSummary,
};
use crate::os::{Entropy, File, Fs};

/// What a log contained when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// LSN of the last record.
    pub lsn: Lsn,
    /// Number of valid records above the high-water mark. Opening the log moves the mark over them.
    pub above_mark: u64,
    /// Whether other bytes followed the last valid record. They come from a torn write and were cut off.
    pub torn: bool,
    pub vote: Option<Vote>,
    pub purged: Option<EntryId>,
    /// The last entry, or the last purged one if the log is empty.
    pub last: Option<EntryId>,
}

/// An open log whose threads do not run yet.
pub struct OpenedLog<F: Fs> {
    pub engine: Engine<F>,
    pub mark: MarkFile<F::File>,
    pub index: Index<F::File>,
    pub recovered: Recovered,
}

/// Opens the log in `dir`, or creates one if there is none.
///
/// # Errors
/// [`OpenError::Quarantined`] if data that this replica has acknowledged is missing or damaged.
pub fn open<F: Fs>(fs: &F, dir: &Path, options: &Options, entropy: &dyn Entropy) -> Result<OpenedLog<F>, OpenError> {
    fs.create_dir_all(dir).map_err(OpenError::io(format!("create {}", dir.display())))?;
    let names = fs.list(dir).map_err(OpenError::io(format!("list {}", dir.display())))?;
    for name in names.iter().filter(|name| name.ends_with(".tmp")) {
        fs.remove(&dir.join(name)).map_err(OpenError::io(format!("remove {name}")))?;
    }

    let mut bases: Vec<Lsn> = names.iter().filter_map(|name| segment::base_of(name)).collect();
    bases.sort_unstable();
    let has_mark = names.iter().any(|name| name == mark::FILE);
    let opener = Opener { fs, dir, options, entropy };

    if !has_mark {
        if !bases.is_empty() {
            return Err(OpenError::quarantined(Quarantine::Mark, "there is a log without its high-water mark"));
        }
        if options.must_exist {
            let message = format!("{} holds no log, although this node has served before", dir.display());
            return Err(OpenError::quarantined(Quarantine::Missing, message));
        }
        return opener.create(None);
    }

    let (file, mark, tail) = MarkFile::open(fs, dir)?;
    if !bases.is_empty() {
        opener.recover(&bases, file, mark, tail.as_ref())
    } else if mark.lsn == 0 {
        // The mark is created before the first segment, so the node crashed between the two.
        opener.create(Some((file, mark)))
    } else {
        let message = format!("all log segments are missing, although records up to {} were acknowledged", mark.lsn);
        Err(OpenError::quarantined(Quarantine::Missing, message))
    }
}

struct Opener<'a, F> {
    fs: &'a F,
    dir: &'a Path,
    options: &'a Options,
    entropy: &'a dyn Entropy,
}

impl<F: Fs> Opener<'_, F> {
    /// Creates a log: first the mark, then the first segment.
    fn create(&self, mark: Option<(MarkFile<F::File>, Mark)>) -> Result<OpenedLog<F>, OpenError> {
        let (file, mark) = match mark {
            Some(existing) => existing,
            None => {
                let genesis = u128::from(self.entropy.next_u64()) << 64 | u128::from(self.entropy.next_u64());
                let mark = Mark::from(&LogSummary::empty(genesis));
                (MarkFile::create(self.fs, self.dir, &mark)?, mark)
            }
        };

        let replay = Replay::new(LogSummary::empty(mark.chain));
        self.finish(replay, None, file, &mark)
    }

    /// Replays the segments and checks them against the mark.
    fn recover(
        &self,
        bases: &[Lsn],
        file: MarkFile<F::File>,
        mark: Mark,
        tail: Option<&Tail>,
    ) -> Result<OpenedLog<F>, OpenError> {
        let mut replay: Option<Replay<F::File>> = None;
        let mut last_segment = None;
        for (position, base) in bases.iter().enumerate() {
            let mut loaded = segment::load(self.fs, self.dir, *base)?;
            let next_base = bases.get(position + 1).copied();
            // The mark file may hold a copy of the newest records. Restore them only into the last segment, because
            // only that segment is rewritten to disk.
            if let Some(tail) = tail
                && next_base.is_none()
            {
                tail.restore(&mut loaded);
            }

            // The replay starts from the summary in the first segment's header.
            let replay = replay.get_or_insert_with(|| Replay::new(loaded.summary.clone()));
            replay.enter_segment(&loaded, &mark)?;
            let end_offset = replay.replay_segment(&loaded, next_base, &mark)?;
            last_segment = Some((loaded, end_offset));
        }

        let replay = replay.expect("there is at least one segment");
        replay.check_complete(&mark)?;
        self.finish(replay, last_segment.as_ref(), file, &mark)
    }

    /// Rewrites the last segment as a new file, then writes the mark. The rewrite is needed because the replay may have
    /// read records that were only in the page cache, and they must be durable before the mark covers them.
    ///
    /// `last` is the last segment with the offset after its valid records, or `None` for a new log.
    fn finish(
        &self,
        mut replay: Replay<F::File>,
        last: Option<&(LoadedSegment<F::File>, usize)>,
        mut file: MarkFile<F::File>,
        mark: &Mark,
    ) -> Result<OpenedLog<F>, OpenError> {
        let (base, records, torn) = match last {
            Some((loaded, end)) => {
                let torn = loaded.bytes[*end..].iter().any(|byte| *byte != 0);
                (loaded.summary.clone(), &loaded.bytes[FIRST_RECORD..*end], torn)
            }
            None => (replay.summary.clone(), &[][..], false),
        };

        let segment = self.rewrite(&base, records).map_err(open_error)?;
        hodei_state::failpoint!("wal::opening-before-mark");
        file.write(&Mark::from(&replay.summary)).map_err(open_error)?;
        file.sync().map_err(open_error)?;

        let offset = FIRST_RECORD + records.len();
        replay.add_segment(Arc::new(segment));
        let recovered = Recovered {
            lsn: replay.summary.lsn,
            above_mark: replay.summary.lsn - mark.lsn,
            torn,
            vote: replay.summary.vote,
            purged: replay.summary.purged,
            last: replay.index.last(),
        };
        let engine = Engine {
            fs: self.fs.clone(),
            dir: PathBuf::from(self.dir),
            summary: replay.summary,
            live_segments: replay.live_segments,
            offset,
            buffer: Vec::new(),
        };
        Ok(OpenedLog { engine, mark: file, index: replay.index, recovered })
    }

    fn rewrite(&self, base: &LogSummary, records: &[u8]) -> Result<Segment<F::File>, Failure> {
        let size = self.options.segment_bytes;
        let record_bytes = records.len() as u64;
        let prepared =
            segment::create_zeroed(self.fs, self.dir, self.entropy, size, record_bytes, ZeroSync::OnInstall)?;

        // The new file has a different salt, so each record needs a new CRC.
        let mut copy = records.to_vec();
        let mut at = 0;
        while at < copy.len() {
            let len = record::HEADER_BYTES + payload_len(&copy[at..]);
            record::seal(&mut copy[at..at + len], prepared.salt());
            at += len;
        }

        prepared.write_at(&copy, FIRST_RECORD as u64)?;
        prepared.install(self.fs, self.dir, base)
    }
}

fn payload_len(record: &[u8]) -> usize {
    u32::from_le_bytes(record[4..8].try_into().expect("four bytes")) as usize
}

fn open_error(failure: Failure) -> OpenError {
    OpenError::Io { what: failure.what, source: failure.source }
}

/// The result of the replay so far.
struct Replay<F> {
    summary: LogSummary,
    index: Index<F>,
    live_segments: VecDeque<LiveSegment<F>>,
    /// Whether the replay has reached the mark's record and found the same history there.
    matches_mark: bool,
}

impl<F: File> Replay<F> {
    fn new(summary: LogSummary) -> Self {
        let mut index = Index::new();
        index.lsn = summary.lsn;
        index.purged = summary.purged;
        index.first = summary.live.end;
        Self { summary, index, live_segments: VecDeque::new(), matches_mark: false }
    }

    /// Checks that a segment continues exactly where the ones before it end.
    fn enter_segment(&mut self, loaded: &LoadedSegment<F>, mark: &Mark) -> Result<(), OpenError> {
        if self.summary != loaded.summary {
            let message =
                format!("records between {} and the {:?} are missing or damaged", self.summary.lsn, loaded.segment);
            return Err(OpenError::quarantined(Quarantine::Damaged, message));
        }
        self.add_segment(loaded.segment.clone());
        self.check_mark(mark)
    }

    /// Adds a segment, or replaces the last one by its rewritten file.
    fn add_segment(&mut self, segment: Arc<Segment<F>>) {
        self.index.segments.insert(segment.base, segment.clone());
        match self.live_segments.back_mut().filter(|last| last.segment.base == segment.base) {
            Some(last) => last.segment = segment,
            None => self
                .live_segments
                .push_back(LiveSegment { segment, live: self.summary.live.end..self.summary.live.end }),
        }
    }

    /// Replays one segment's records up to `next`, the base LSN of the following segment, and ignores any later ones.
    /// Returns the offset after the last valid record.
    fn replay_segment(
        &mut self,
        loaded: &LoadedSegment<F>,
        next: Option<Lsn>,
        mark: &Mark,
    ) -> Result<usize, OpenError> {
        let mut scan = Scan::new(loaded);
        while next.is_none_or(|next| self.summary.lsn < next) {
            let Some((offset, raw)) = scan.next(self.summary.lsn, self.summary.chain) else { break };
            self.replay_record(&raw, RecordPosition { segment: loaded.segment.base, offset: offset as u32 })?;
            self.check_mark(mark)?;
        }
        Ok(scan.offset())
    }

    fn replay_record(&mut self, raw: &RawRecord, position: RecordPosition) -> Result<(), OpenError> {
        let Some(record) = Record::decode(raw.kind, &raw.payload) else {
            let message = format!("record {} has a kind or version that this program does not support", raw.lsn);
            return Err(OpenError::quarantined(Quarantine::Newer, message));
        };
        self.summary.accept(&record, raw.chain).map_err(|violation| {
            OpenError::quarantined(Quarantine::Contradiction, format!("record {}: {violation}", raw.lsn))
        })?;

        engine::update_live_ranges(&mut self.live_segments, &record);
        if let Record::Append { id, .. } = record {
            self.index.lsn += 1;
            let entry = IndexEntry { term: id.term, lsn: raw.lsn, len: raw.len() as u32, position: Some(position) };
            self.index.push(id.index, entry);
        } else {
            self.index.advance(&record);
        }
        Ok(())
    }

    /// At the mark's record, checks that log and mark have the same history.
    fn check_mark(&mut self, mark: &Mark) -> Result<(), OpenError> {
        if self.summary.lsn != mark.lsn {
            return Ok(());
        }
        if Mark::from(&self.summary) != *mark {
            let message = format!("the log's history at record {} does not match the high-water mark", mark.lsn);
            return Err(OpenError::quarantined(Quarantine::Contradiction, message));
        }
        self.matches_mark = true;
        Ok(())
    }

    /// After the last record, checks that every acknowledged record was found and that no entry is missing.
    fn check_complete(&self, mark: &Mark) -> Result<(), OpenError> {
        let lsn = self.summary.lsn;
        let acknowledged = mark.lsn;
        if hodei_state::armed!("bug::mark-unchecked") {
            return Ok(());
        }

        if lsn < acknowledged {
            let message = format!("the log ends at record {lsn}, but records up to {acknowledged} were acknowledged");
            return Err(OpenError::quarantined(Quarantine::Damaged, message));
        }
        if !self.matches_mark {
            let message = format!("the high-water mark at record {acknowledged} is older than the whole log");
            return Err(OpenError::quarantined(Quarantine::Contradiction, message));
        }

        let expected = &self.summary.live;
        let actual = self.index.range();
        if *expected != actual && !(expected.is_empty() && actual.is_empty()) {
            let message = format!("the log should contain entries {expected:?}, but contains {actual:?}");
            return Err(OpenError::quarantined(Quarantine::Damaged, message));
        }
        Ok(())
    }
}
