//! Decides whether faults explain what is missing from a log, and whether readers got everything in the end.
//!
//! ```text
//! fault           none on worker w, and no node leaves the cluster
//! reader gets     a gap record for 3 lines of an attempt on w     <- nothing explains the loss
//! ```
//!
//! - Witnessed jobs block when their output cannot be stored, so lines are lost only with a machine that held them.
//!   [`Attempts`] knows which faults can do that. A gap needs such a fault, and so does a log with fewer lines than
//!   the witness printed.
//! - The end of a log lacks its line counts only if the attempt was lost or declined. The job did not succeed in such
//!   an attempt. A lost attempt has an event that says so, and a declined one never started.
//! - A node may be reported as missing only while a fault affects it or the node that was asked. After the faults,
//!   only nodes that have left the cluster may be missing. Only these may be reported as gone for good.
//! - A reader gets everything that earlier readers got, or is told which node is missing.
//! - Only attempts that were scheduled have a log.
//! - If a job has ended, its readers reach the end of each attempt that they began to read, and of the last attempt.
//! - Some logs are also read whole from each node. These reads reach the end, too.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{
    super::{Judge, observations, timeline},
    AttemptId, Problem, Reader,
    attempts::Attempts,
    problem,
};
use crate::history::{Evidence, JobState, LogEnd, LogFrom, LogPart, MarkKind, Note, Part, Record, RecordIndex};

/// How long after the last fault all nodes serve everything that they have.
const SETTLE_TIMEOUT_NS: u64 = 10_000_000_000;
/// How long after a job's end its readers must have got to the end of the log.
const READ_TIMEOUT_NS: u64 = 10_000_000_000;

/// What is known about attempts, workers, nodes and readers.
pub(super) struct Losses<'a> {
    /// The first mark of each attempt.
    began: HashMap<AttemptId<'a>, RecordIndex>,
    /// How many lines each attempt had certainly printed, and the mark that shows it.
    printed: HashMap<AttemptId<'a>, (u64, RecordIndex)>,
    /// The attempt in which each job succeeded, and the record that shows it.
    succeeded: HashMap<&'a str, (u32, RecordIndex)>,
    attempts: Attempts<'a>,
    /// The time from which all nodes must serve all their logs. Absent if a fault did not end.
    settled: Option<u64>,
    /// The last request of each reader.
    asked: HashMap<u32, ReaderRequest>,
    /// For each attempt and node: the record in which the node reported the rest of the log as gone for good, and the
    /// first sequence number of that rest.
    reported_gone_from: HashMap<(AttemptId<'a>, u64), (RecordIndex, u64)>,
    /// For each attempt: every record at which a reader got further than all before it, with that reader's next
    /// sequence number.
    reached: HashMap<AttemptId<'a>, Vec<(RecordIndex, u64)>>,
}

struct ReaderRequest {
    t_ns: u64,
    node: Option<u64>,
    /// The reader pauses on purpose.
    slow: bool,
}

impl<'a> Losses<'a> {
    pub(super) fn of(evidence: &'a Evidence) -> Self {
        let fault_ends: Option<Vec<u64>> = timeline::faults(evidence).0.iter().map(|period| period.to_ns).collect();
        let mut losses = Self {
            began: HashMap::new(),
            printed: HashMap::new(),
            succeeded: HashMap::new(),
            attempts: Attempts::of(evidence),
            settled: fault_ends.map(|times| times.into_iter().max().unwrap_or(0) + SETTLE_TIMEOUT_NS),
            asked: HashMap::new(),
            reported_gone_from: HashMap::new(),
            reached: HashMap::new(),
        };

        losses.witnesses(evidence);
        for (job, observations) in observations::observations(evidence) {
            let end = observations.iter().find(|observation| observation.status.state == JobState::Succeeded);
            losses.succeeded.extend(end.map(|observation| (job, (observation.status.attempt, observation.at))));
        }
        losses
    }

    /// Collects what the marks of witnesses say.
    fn witnesses(&mut self, evidence: &'a Evidence) {
        let mut beats: HashMap<AttemptId<'_>, u64> = HashMap::new();
        for (at, note) in evidence.notes() {
            let Note::Witness(mark) = note else { continue };
            let attempt = (evidence.record(at).key.as_str(), mark.attempt);
            if mark.mark == MarkKind::Start {
                self.began.entry(attempt).or_insert(at);
            }
            if mark.mark == MarkKind::Beat {
                let beats = beats.entry(attempt).or_default();
                *beats += 1;
                // The witness prints at least one line between two beats.
                let lines = mark.lines.unwrap_or(u64::from(*beats > 1));
                self.printed.insert(attempt, (lines, at));
            }
        }
    }

    pub(super) fn reader_asks(&mut self, record: &Record, from: &LogFrom) {
        self.asked.insert(record.proc, ReaderRequest { t_ns: record.t_ns, node: record.node, slow: from.slow });
    }

    /// A reader of an attempt has got everything before the sequence number `next`.
    pub(super) fn reader_reaches(&mut self, at: RecordIndex, attempt: AttemptId<'a>, next: u64) {
        let reached = self.reached.entry(attempt).or_default();
        if reached.last().is_none_or(|(_, most)| *most < next) {
            reached.push((at, next));
        }
    }

    /// A node reports that everything from the sequence number `next` on is gone for good.
    pub(super) fn reported_gone(&mut self, at: RecordIndex, attempt: AttemptId<'a>, node: Option<u64>, next: u64) {
        if let Some(node) = node {
            self.reported_gone_from.entry((attempt, node)).or_insert((at, next));
        }
    }

    /// A node does not deliver what it has reported as gone for good.
    pub(super) fn check_reported_gone(&self, attempt: AttemptId<'a>, record: &Record, next: u64) -> Option<Problem> {
        let node = self.asked.get(&record.proc)?.node?;
        let &(told, from) = self.reported_gone_from.get(&(attempt, node))?;
        (next > from).then(|| Problem {
            before: told,
            text: format!("node {node} told what follows {} to be gone for good, and gives it", from.saturating_sub(1)),
        })
    }

    /// Checks a part of a log: a gap needs a fault that explains it.
    pub(super) fn check_part(&self, at: RecordIndex, record: &Record, part: &LogPart) -> Option<Problem> {
        let attempt = (record.key.as_str(), part.attempt);
        if part.part == (Part::Gap { lost: 0 }) && !self.attempts.may_lose_unknown_number(attempt, record.t_ns) {
            return problem(at, "nobody knows how much is lost, although who kept it was not killed with who read it");
        }
        if matches!(part.part, Part::Gap { .. }) && !self.attempts.may_lose_lines(attempt, record.t_ns) {
            return problem(at, "a gap, although nothing was done to its worker then, and no node is gone that had it");
        }
        self.check_scheduled(at, attempt, record.t_ns)
    }

    /// Only attempts that were scheduled have a log.
    fn check_scheduled(&self, at: RecordIndex, attempt: AttemptId<'_>, by_ns: u64) -> Option<Problem> {
        match self.attempts.was_scheduled(attempt, by_ns) {
            Some(false) => problem(at, "there is a log, and no stream tells that it was scheduled"),
            Some(true) | None => None,
        }
    }

    /// Checks the message that tells a reader the end of a log.
    pub(super) fn check_end(
        &self,
        evidence: &Evidence,
        at: RecordIndex,
        end: &LogEnd,
        reader: &Reader,
    ) -> Option<Problem> {
        let record = evidence.record(at);
        let attempt = (record.key.as_str(), end.attempt);
        self.check_scheduled(at, attempt, record.t_ns)
            .or_else(|| if end.lost { self.check_lost_attempt(at, attempt, record, end) } else { None })
            .or_else(|| self.check_missing_nodes(at, attempt, record, end))
            .or_else(|| self.check_other_readers(evidence, attempt, record, end, reader))
            .or_else(|| self.check_witness(attempt, record, end, reader))
    }

    /// Checks the end of a log that has no line counts, which means that the attempt was lost or declined.
    fn check_lost_attempt(
        &self,
        at: RecordIndex,
        attempt: AttemptId<'_>,
        record: &Record,
        end: &LogEnd,
    ) -> Option<Problem> {
        // A complete log without line counts means that the attempt was declined, so it must never have started.
        if end.complete {
            let began = self.began.get(&attempt).copied().or_else(|| self.attempts.started(attempt));
            if let Some(began) = began {
                return problem(began, "it never ran, as its end says, and it began");
            }
        }

        // An attempt that was lost or declined cannot have succeeded, and a loss must have an event.
        let succeeded = self.succeeded.get(attempt.0).filter(|(number, _)| *number == attempt.1);
        if let Some((_, seen)) = succeeded {
            return problem(*seen, "the attempt is told lost in which the job succeeded");
        }
        if !end.complete && self.attempts.was_lost(attempt, record.t_ns) == Some(false) {
            return problem(at, "the attempt is told lost, and no stream tells that it was");
        }
        None
    }

    /// Checks the nodes that are reported as missing.
    fn check_missing_nodes(
        &self,
        at: RecordIndex,
        attempt: AttemptId<'_>,
        record: &Record,
        end: &LogEnd,
    ) -> Option<Problem> {
        // Only a node that has left the cluster may be reported as permanently gone.
        if end.gone
            && let Some(node) = end.missing.iter().find(|node| !self.attempts.may_have_left(**node, record.t_ns))
        {
            let why =
                if self.attempts.has_left(*node) { "before anything made it leave" } else { "and it is a member" };
            return problem(at, format!("node {node} is told to be gone for good, {why}"));
        }

        // After the cluster has recovered from all faults, no member may be missing.
        let request = self.asked.get(&record.proc);
        let (asked_ns, slow) = request.map_or((record.t_ns, false), |request| (request.t_ns, request.slow));
        let is_healed = self.settled.is_some_and(|settled| asked_ns > settled);
        if is_healed && let Some(node) = end.missing.iter().find(|node| !self.attempts.has_left(**node)) {
            return problem(at, format!("node {node} is missing, although all is healed and it is a member"));
        }

        // A fault must explain each missing node. A slow reader receives the message late, so any fault since its
        // request counts.
        let period = (if slow { asked_ns } else { record.t_ns }, record.t_ns);
        let mut missing = end.missing.iter();
        if let Some(node) = missing.find(|node| !self.attempts.may_be_unreachable(attempt, **node, record.node, period))
        {
            return problem(at, format!("node {node} is missing, and nothing was done to it or to who was asked"));
        }

        // Lines may be permanently lost only if faults can have destroyed both copies. A lost attempt is exempt: the
        // cluster cannot know whether the missing node had more of its log.
        let node = end.missing.first()?;
        let is_permanent_loss = (is_healed || end.gone) && !end.complete && !end.lost;
        if !is_permanent_loss {
            return None;
        }
        if self.attempts.may_lose_both_copies(attempt, record.t_ns) {
            return None;
        }
        problem(at, format!("lines are gone with node {node}, although nothing was done to their second copy"))
    }

    /// The reader must not get less than others had got before it asked.
    fn check_other_readers(
        &self,
        evidence: &Evidence,
        attempt: AttemptId<'_>,
        record: &Record,
        end: &LogEnd,
        reader: &Reader,
    ) -> Option<Problem> {
        let asked_ns = self.asked.get(&record.proc)?.t_ns;
        let reached = self.reached.get(&attempt)?;
        let known = reached.partition_point(|(before, _)| evidence.record(*before).t_ns < asked_ns);
        let &(before, next) = reached[..known].last()?;

        let is_loss_explained =
            !end.complete && (!end.missing.is_empty() || self.attempts.may_lose_unsynced(attempt, record.t_ns));
        if reader.next >= next || is_loss_explained {
            return None;
        }
        let read_by_others = next - 1;
        let received = reader.next.saturating_sub(1);
        problem(before, format!("sequences up to {read_by_others} had been read, and the end is told after {received}"))
    }

    /// The reader must not get less than the witness had printed.
    fn check_witness(&self, attempt: AttemptId<'_>, record: &Record, end: &LogEnd, reader: &Reader) -> Option<Problem> {
        let &(printed, beat) = self.printed.get(&attempt)?;
        let seen = reader.seen;
        let lost = reader.lost;
        let is_whole = end.complete && !end.lost && !reader.began_midway;
        if !is_whole || seen + lost >= printed || self.attempts.may_lose_lines(attempt, record.t_ns) {
            return None;
        }
        problem(beat, format!("{printed} lines or more were printed, {seen} are there and {lost} told lost"))
    }
}

/// When each job was first seen to have ended, and the number of its last attempt.
fn ended(evidence: &Evidence) -> HashMap<&str, (u64, u32)> {
    let observations = observations::observations(evidence);
    let ended = observations.into_iter().filter_map(|(job, observations)| {
        let end = observations.iter().find(|observation| observation.status.state.is_terminal())?;
        Some((job, (evidence.record(end.at).t_ns, end.status.attempt)))
    });
    ended.collect()
}

/// If a job has ended, its readers have got to the end of each attempt that they began to read, and of the last
/// attempt.
pub(super) fn check_readers(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    readers: &BTreeMap<(u32, AttemptId<'_>), Reader>,
) {
    let ended = ended(evidence);
    let end_of_history = evidence.end_ns();

    for ((reader, (job, attempt)), state) in readers.iter().filter(|(_, state)| !state.ended) {
        let Some(&(end_ns, last_attempt)) = ended.get(job) else { continue };
        // A reader may have asked for the attempt after the last one, which does not exist and so has no end.
        if *attempt <= last_attempt && end_ns + READ_TIMEOUT_NS < end_of_history {
            let line = state.last.map_or_default(|at| judge.line(at));
            let text = format!("reader {reader} never came to the end of attempt {attempt} of job {job}");
            judge.invalid(format!("{line}: {text}, which has ended"));
        }
    }

    // A reader that follows a whole job must reach the job's last attempt. Readers of single attempts, which write a
    // `LogRead` note, are exempt.
    let read_notes = evidence.notes().filter(|(_, note)| matches!(note, Note::LogRead(_)));
    let single_attempt_readers: BTreeSet<u32> = read_notes.map(|(at, _)| evidence.record(at).proc).collect();
    let followers: BTreeSet<(u32, &str)> = readers.keys().map(|(reader, (job, _))| (*reader, *job)).collect();
    for (reader, job) in followers.into_iter().filter(|(reader, _)| !single_attempt_readers.contains(reader)) {
        let Some(&(end_ns, last_attempt)) = ended.get(job) else { continue };
        if last_attempt > 0
            && end_ns + READ_TIMEOUT_NS < end_of_history
            && !readers.contains_key(&(reader, (job, last_attempt)))
        {
            judge.invalid(format!(
                "reader {reader} of job {job}, which has ended, never came to attempt {last_attempt}"
            ));
        }
    }
}

/// Each read of a whole log from a single node reached the log's end, and every member was asked for that log.
pub(super) fn check_whole_logs(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    readers: &BTreeMap<(u32, AttemptId<'_>), Reader>,
) {
    let ended = ended(evidence);
    let mut nodes_by_attempt: BTreeMap<AttemptId<'_>, BTreeSet<u64>> = BTreeMap::new();
    let mut has_successful_read = false;

    for (at, note) in evidence.notes() {
        let Note::LogRead(log_read) = note else { continue };
        let record = evidence.record(at);
        let attempt = (record.key.as_str(), log_read.attempt);
        if let Some(node) = record.node {
            has_successful_read |= log_read.failure.is_none();
            nodes_by_attempt.entry(attempt).or_default().insert(node);
        }

        let subject = format!("{}: the log of attempt {} of job {}", judge.line(at), attempt.1, attempt.0);
        match &log_read.failure {
            // A failed read counts only if the job has ended, because the log of a running job has no end.
            Some(why) if ended.contains_key(attempt.0) => judge.invalid(format!("{subject} could not be read: {why}")),
            None if !readers.get(&(record.proc, attempt)).is_some_and(|reader| reader.ended) => {
                judge.invalid(format!("{subject} was read, and nobody was told its end"));
            }
            _ => {}
        }
    }

    if !has_successful_read {
        judge.missing("S9", "no log was read whole from one node");
    }

    // A log that was read from one node must have been read from every member.
    for ((job, attempt), nodes) in nodes_by_attempt {
        for node in timeline::members(evidence).unwrap_or_default().iter().filter(|node| !nodes.contains(node)) {
            judge.unknown(format!("the log of attempt {attempt} of job {job} was not read at node {node}"));
        }
    }
}
