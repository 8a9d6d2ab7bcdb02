//! Reads what is left of a log that cannot be opened, for an operator who accepts the loss of the rest.
//!
//! It checks records like [`super::recover`], but continues after damage: the header of the next segment says where
//! that segment's records continue. It reports damage and never guesses at lost records. It writes nothing.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;

use super::{
    EntryId, OpenError, Vote,
    mark::{self, Mark, MarkFile},
    record::Record,
    segment::{self, LoadedSegment, Scan},
    summary::LogSummary,
};
use crate::os::{File, Fs};

/// The readable part of a log.
#[derive(Debug, Default)]
pub struct SalvagedLog {
    /// The intact parts of the log, oldest first, each with its entries by index. The damaged records between two parts
    /// may have replaced entries of an earlier part.
    pub intact_parts: Vec<BTreeMap<u64, (EntryId, Bytes)>>,
    /// The newest readable vote.
    pub vote: Option<Vote>,
    /// Descriptions of the damage for the operator. Empty if the log is complete.
    pub damage: Vec<String>,
}

/// Reads the log in `dir` as far as possible.
pub fn salvage<F: Fs>(fs: &F, dir: &Path) -> Result<SalvagedLog, OpenError> {
    let names = match fs.list(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(OpenError::io(format!("list {}", dir.display()))(error)),
    };
    let mut bases: Vec<_> = names.iter().filter_map(|name| segment::base_of(name)).collect();
    bases.sort_unstable();

    let mut reader = Reader::default();
    let mut tail = None;
    if names.iter().any(|name| name == mark::FILE) {
        match MarkFile::open(fs, dir) {
            Ok((_, mark, mark_tail)) => {
                reader.mark = Some(mark);
                tail = mark_tail;
            }
            Err(error) => reader.salvaged.damage.push(error.to_string()),
        }
    } else {
        reader.salvaged.damage.push("the high-water mark is missing".to_owned());
    }

    for (position, base) in bases.iter().enumerate() {
        match segment::load(fs, dir, *base) {
            Ok(mut loaded) => {
                let next = bases.get(position + 1).copied();
                if let Some(tail) = &tail
                    && next.is_none()
                {
                    tail.restore(&mut loaded);
                }
                reader.read_segment(&loaded, next);
            }
            Err(error) => reader.salvaged.damage.push(error.to_string()),
        }
    }

    reader.check_complete();
    Ok(reader.salvaged)
}

#[derive(Default)]
struct Reader {
    mark: Option<Mark>,
    /// Whether the log contains the mark's record, with the same chain hash and vote.
    matches_mark: bool,
    /// The summary of the log up to the last record that was read.
    summary: Option<LogSummary>,
    salvaged: SalvagedLog,
}

impl Reader {
    fn read_segment<F: File>(&mut self, loaded: &LoadedSegment<F>, next: Option<u64>) {
        let mut summary = self.enter_segment(loaded);
        self.check_mark(&summary);

        let mut scan = Scan::new(loaded);
        while next.is_none_or(|next| summary.lsn < next) {
            let Some((_, raw)) = scan.next(summary.lsn, summary.chain) else { break };
            if let Some(record) = Record::decode(raw.kind, &raw.payload)
                && summary.accept(&record, raw.chain).is_ok()
            {
                self.apply_record(record);
                self.check_mark(&summary);
            } else {
                self.salvaged.damage.push(format!("record {} is invalid", raw.lsn));
                break;
            }
        }
        self.summary = Some(summary);
    }

    /// Returns the summary in a segment's header. If it does not match the records read so far, reports the gap and
    /// starts a new intact part.
    fn enter_segment<F>(&mut self, loaded: &LoadedSegment<F>) -> LogSummary {
        let before = self.summary.take();
        if let Some(before) = &before
            && *before != loaded.summary
        {
            let lsn = before.lsn;
            self.salvaged.damage.push(format!("records between {lsn} and the {:?} are damaged", loaded.segment));
        }
        if before.as_ref() != Some(&loaded.summary) {
            self.salvaged.intact_parts.push(BTreeMap::new());
        }

        self.salvaged.vote = loaded.summary.vote.or(self.salvaged.vote);
        loaded.summary.clone()
    }

    fn apply_record(&mut self, record: Record) {
        let entries = self.salvaged.intact_parts.last_mut();
        match (record, entries) {
            (Record::Append { id, body }, Some(entries)) => drop(entries.insert(id.index, (id, body.to_bytes()))),
            (Record::Truncate { from }, Some(entries)) => drop(entries.split_off(&from)),
            (Record::Vote(vote), _) => self.salvaged.vote = Some(vote),
            // Purged entries are still valid, so keep them.
            _ => {}
        }
    }

    /// At the mark's record, checks that log and mark have the same history.
    fn check_mark(&mut self, summary: &LogSummary) {
        self.matches_mark |= self.mark.as_ref().is_some_and(|mark| *mark == Mark::from(summary));
    }

    /// After the last record, reports missing entries, and a log that does not contain the mark's record.
    fn check_complete(&mut self) {
        if let (Some(summary), Some(last_part)) = (&self.summary, self.salvaged.intact_parts.last()) {
            let missing = summary.live.clone().filter(|index| !last_part.contains_key(index)).count();
            if missing > 0 {
                self.salvaged.damage.push(format!("{missing} of the entries {:?} are missing", summary.live));
            }
        }

        let Some(mark) = &self.mark else { return };
        let last_lsn = self.summary.as_ref().map_or(0, |summary| summary.lsn);
        if mark.lsn > last_lsn {
            let message =
                format!("records up to {} were acknowledged, but only those up to {last_lsn} are readable", mark.lsn);
            self.salvaged.damage.push(message);
        } else if !self.matches_mark && self.summary.is_some() {
            let message = format!("the log's history at record {} does not match the high-water mark", mark.lsn);
            self.salvaged.damage.push(message);
        }

        // The mark may hold a newer vote than the readable records.
        let term = |vote: &Vote| vote.term;
        if mark.vote.as_ref().map(term) > self.salvaged.vote.as_ref().map(term) {
            self.salvaged.vote = mark.vote;
        }
    }
}
