//! S9: every reader gets the log of an attempt without gaps, in order and without repetitions, from every node and also
//! after failovers. A gap record stands for lost lines and gives their number. Only at the very end of a log may the
//! number be unknown.
//!
//! ```text
//! reader gets     lines 0 to 9 of stdout
//! reader gets     lines 12 to 19 of stdout     <- two lines are missing, without a gap record
//! ```
//!
//! Witnessed jobs print [seeded lines](crate::history::seeded), which are numbered in each of the two output streams.
//! Readers record what they get as ranges of such lines. The checker verifies that
//!
//! - the sequence numbers that a reader gets are consecutive, except that one gap record may replace several;
//! - the line numbers of each stream are consecutive, except for as many lines as gap records report;
//! - a complete log has as many lines as the witness says that it printed;
//! - all readers get the same line at the same sequence number.
//!
//! The module `losses` decides whether a log may have a gap, be incomplete or have no end.

mod attempts;
mod losses;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use self::losses::Losses;
use super::{Judge, timeline};
use crate::history::{Evidence, LogEnd, LogFrom, LogPart, MarkKind, Note, Part, RecordIndex};

/// Greater sequence numbers are refused, which limits the memory for comparing readers.
const MAX_SEQUENCE: u64 = 1 << 24;

/// A job's id and the number of the attempt.
type AttemptId<'a> = (&'a str, u32);

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut replay = Replay::new(evidence);
    for (at, note) in evidence.notes() {
        // Replay each step of a reader. Only received messages count as judged, not the reader's requests.
        let (attempt, problem) = match note {
            Note::LogFrom(from) => (from.attempt, replay.request(at, from)),
            Note::Log(part) => (part.attempt, replay.part(at, part)),
            Note::LogEnd(end) => (end.attempt, replay.end(at, end)),
            _ => continue,
        };
        if !matches!(note, Note::LogFrom(_)) {
            judge.judged(1);
        }

        if let Some(Problem { before, text }) = problem {
            let lines = if before == at { judge.line(at) } else { judge.lines(before, at) };
            judge.invalid(format!("{lines}: log of attempt {attempt} of job {}: {text}", evidence.record(at).key));
        }
    }

    losses::check_readers(evidence, judge, &replay.readers);
    losses::check_whole_logs(evidence, judge, &replay.readers);

    // Each member must have served at least one complete log.
    if !replay.readers.is_empty() {
        let members = timeline::members(evidence).unwrap_or_default();
        for node in members.iter().filter(|node| !replay.nodes_with_complete_log.contains(node)) {
            judge.unknown(format!("node {node} never gave a whole log"));
        }
    }
}

/// Follows all readers through the history. Each method takes the next note of a reader, and returns what is wrong with it.
struct Replay<'a> {
    evidence: &'a Evidence,
    printed: HashMap<AttemptId<'a>, (u64, RecordIndex)>,
    losses: Losses<'a>,
    /// The state of each reader, by its process and the attempt that it reads.
    readers: BTreeMap<(u32, AttemptId<'a>), Reader>,
    contents: HashMap<AttemptId<'a>, Contents>,
    nodes_with_complete_log: BTreeSet<u64>,
}

impl<'a> Replay<'a> {
    fn new(evidence: &'a Evidence) -> Self {
        Self {
            evidence,
            printed: printed(evidence),
            losses: Losses::of(evidence),
            readers: BTreeMap::new(),
            contents: HashMap::new(),
            nodes_with_complete_log: BTreeSet::new(),
        }
    }

    fn request(&mut self, at: RecordIndex, from: &LogFrom) -> Option<Problem> {
        let record = self.evidence.record(at);
        self.losses.reader_asks(record, from);
        self.readers.entry((record.proc, (record.key.as_str(), from.attempt))).or_default().from(at, from.sequence)
    }

    fn part(&mut self, at: RecordIndex, part: &LogPart) -> Option<Problem> {
        let record = self.evidence.record(at);
        let attempt = (record.key.as_str(), part.attempt);
        let reader = self.readers.entry((record.proc, attempt)).or_default();

        let differs_from_others = self.contents.entry(attempt).or_default().put(at, part);
        let breaks_sequence = reader.part(at, part);
        self.losses.reader_reaches(at, attempt, reader.next);

        breaks_sequence
            .or(differs_from_others)
            .or_else(|| self.losses.check_part(at, record, part))
            .or_else(|| self.losses.check_reported_gone(attempt, record, reader.next))
    }

    fn end(&mut self, at: RecordIndex, end: &LogEnd) -> Option<Problem> {
        let record = self.evidence.record(at);
        let attempt = (record.key.as_str(), end.attempt);
        let reader = self.readers.entry((record.proc, attempt)).or_default();

        let printed = self.printed.get(&attempt).copied();
        let problem = reader.end(at, end, printed).or_else(|| self.losses.check_end(self.evidence, at, end, reader));
        if end.complete && problem.is_none() {
            self.nodes_with_complete_log.extend(record.node);
        }

        // The log of a lost attempt is never final: its agent may return.
        if end.gone && !end.lost {
            self.losses.reported_gone(at, attempt, record.node, reader.next);
        }
        problem
    }
}

/// How many lines each finished attempt printed, and the mark that says so.
fn printed(evidence: &Evidence) -> HashMap<AttemptId<'_>, (u64, RecordIndex)> {
    let ends = evidence.notes().filter_map(|(at, note)| match note {
        Note::Witness(mark) if mark.mark == MarkKind::End => {
            Some(((evidence.record(at).key.as_str(), mark.attempt), (mark.lines?, at)))
        }
        _ => None,
    });
    ends.collect()
}

/// What is wrong with a log, and the earlier record that shows it.
struct Problem {
    before: RecordIndex,
    text: String,
}

fn problem(before: RecordIndex, text: impl Into<String>) -> Option<Problem> {
    Some(Problem { before, text: text.into() })
}

/// What a reader has received of an attempt's log.
#[derive(Default)]
struct Reader {
    last: Option<RecordIndex>,
    /// Whether the reader was told that the log ends here.
    ended: bool,
    /// The sequence number that the reader expects next.
    next: u64,
    /// The reader began in the middle, so the first line numbers are unknown.
    began_midway: bool,
    /// The next line number of each stream. A stream is absent until its first line.
    lines: HashMap<u32, u64>,
    /// How many lines the reader has received.
    seen: u64,
    /// How many lines the gap records stand for.
    lost: u64,
    /// How many lines are missing, according to the line numbers.
    missing: u64,
    /// Whether there was a gap record with an unknown number of lines.
    has_uncounted_gap: bool,
}

impl Reader {
    /// Checks the position from which the reader begins or resumes the log.
    fn from(&mut self, at: RecordIndex, sequence: u64) -> Option<Problem> {
        let sequence = sequence.max(1);
        let Some(before) = self.last.replace(at) else {
            self.next = sequence;
            self.began_midway = sequence > 1;
            return None;
        };
        // A reader must resume exactly where it stopped.
        (sequence != self.next)
            .then(|| Problem { before, text: format!("asks for {sequence} after {}", self.next - 1) })
    }

    /// Checks that a part continues the log where the reader stands, and advances the reader.
    fn part(&mut self, at: RecordIndex, part: &LogPart) -> Option<Problem> {
        let before = self.last.replace(at).unwrap_or(at);
        let next = self.next.max(1);
        let sequence = part.sequence;
        let skipped = sequence.saturating_sub(next);

        // A part must not repeat entries, and must not follow a gap of unknown size, which ends a log.
        if sequence < next {
            return problem(before, format!("sequence {sequence} again"));
        }
        if self.has_uncounted_gap {
            return problem(before, "it goes on after a gap without a count");
        }

        match &part.part {
            Part::Lines { stream, first, count } => {
                self.next = sequence.saturating_add(*count);
                if skipped > 0 {
                    return problem(before, format!("sequences {next} to {} are missing", sequence - 1));
                }
                self.lines(before, *stream, *first, *count)
            }

            // A count of 0 means that the number of lost lines is unknown, which only the end of a log may have.
            Part::Gap { lost: 0 } => {
                self.next = sequence + 1;
                self.has_uncounted_gap = true;
                (skipped > 0).then(|| Problem { before, text: "a gap without a count hides sequences".to_owned() })
            }

            Part::Gap { lost } => {
                self.next = sequence + 1;
                self.lost = self.lost.saturating_add(*lost);
                // A gap record may replace several entries, and then has the sequence number of the last one. It must
                // report at least one lost line for each entry that it replaces.
                let stands_for = skipped + u64::from(skipped > 0);
                if *lost < stands_for.max(1) {
                    return problem(before, format!("a gap of {lost} lines stands for {stands_for} sequences"));
                }
                None
            }
            Part::Remark => {
                self.next = sequence + 1;
                (skipped > 0)
                    .then(|| Problem { before, text: format!("sequences {next} to {} are missing", sequence - 1) })
            }
            Part::Damaged { text } => {
                self.next = sequence + 1;
                problem(at, format!("sequence {sequence} is damaged: {text:?}"))
            }
        }
    }

    /// Checks the line numbers of a part.
    fn lines(&mut self, before: RecordIndex, stream: u32, first: u64, count: u64) -> Option<Problem> {
        self.seen = self.seen.saturating_add(count);
        let known = self.lines.insert(stream, first.saturating_add(count));
        let next = known.or((!self.began_midway).then_some(0))?;
        if first < next {
            return problem(before, format!("line {first} of stream {stream} again"));
        }

        self.missing = self.missing.saturating_add(first - next);
        if self.missing > self.lost {
            let text = format!("lines {next} to {} of stream {stream} are missing", first - 1);
            return problem(before, format!("{text}, and gap records stand for {} in all", self.lost));
        }
        None
    }

    /// Checks the position at which the reader is told that the log ends.
    fn end(&mut self, at: RecordIndex, end: &LogEnd, printed: Option<(u64, RecordIndex)>) -> Option<Problem> {
        let before = self.last.replace(at).unwrap_or(at);
        self.ended = true;
        if end.complete && self.has_uncounted_gap {
            return problem(before, "is complete, although nobody knows how much of it is lost");
        }
        if !end.complete && !end.lost && end.missing.is_empty() && !self.has_uncounted_gap {
            return problem(before, "is not complete, although nobody is missing who had it");
        }

        // If the number of lost lines is known, received and lost lines must add up to what the witness printed.
        let (printed, witness) = printed?;
        let adds_up = end.complete || end.entries_lost.is_some();
        let lost = self.lost + end.entries_lost.unwrap_or(0);
        if !adds_up || self.began_midway || self.seen + lost == printed {
            return None;
        }
        problem(witness, format!("{printed} lines were printed, {} are there and {lost} told lost", self.seen))
    }
}

/// The entries of an attempt's log, as the first reader of each entry got them.
#[derive(Default)]
struct Contents {
    /// By sequence number: the stream and the number of the line. Stream 0 stands for a gap record. `None` if no reader
    /// has got the entry.
    lines: Vec<Option<(u32, u64)>>,
    /// The first record of this log.
    first: Option<RecordIndex>,
}

impl Contents {
    /// Adds a part, and compares it with what other readers got.
    fn put(&mut self, at: RecordIndex, part: &LogPart) -> Option<Problem> {
        let before = *self.first.get_or_insert(at);

        // A gap record is stored as one entry of stream 0, with its count of lost lines in place of a line number.
        let (stream, first, count) = match part.part {
            Part::Lines { stream, first, count } => (stream, first, count),
            Part::Gap { lost } => (0, lost, 1),
            Part::Remark => (0, u64::MAX, 1),
            Part::Damaged { .. } => return None,
        };
        if part.sequence.saturating_add(count) > MAX_SEQUENCE {
            return problem(at, format!("sequence {} is too large", part.sequence));
        }

        // Store each entry that no reader has received yet, and compare the others with the stored ones.
        for i in 0..count {
            let place = usize::try_from(part.sequence + i).unwrap_or(0);
            if self.lines.len() <= place {
                self.lines.resize(place + 1, None);
            }
            let line = (stream, first + i);
            let known = *self.lines[place].get_or_insert(line);
            if known != line {
                return problem(before, format!("sequence {place} is not what another reader has"));
            }
        }
        None
    }
}
