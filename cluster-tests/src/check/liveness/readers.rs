//! L8: after a change of leader, a reader of a log that grows gets more of it within five seconds.
//!
//! ```text
//! 20 s    a reader gets lines of job a, which keeps printing
//! 21 s    node 2 becomes leader
//! 27 s    the reader gets the next lines       <- 6 s after the change
//! ```
//!
//! The marks of the job's witness show whether the log grows. A reader is not judged if
//!
//! - a fault affects the job's worker, because the log may then be unreadable for a time;
//! - the reader is slow on purpose;
//! - the reader turns to a node that is cut off from the majority, because the job's worker has gone to another node;
//! - the next fault soon hits the new leader or leaves it without a majority.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Context, SECOND};
use crate::{
    check::{
        Judge,
        timeline::{self, FaultPeriod},
    },
    history::{Note, RecordIndex},
};

/// How long after a change of leader a reader may wait for the next lines.
const RESUME_TIMEOUT_NS: u64 = 5 * SECOND;

/// What one client has received of one job's log.
#[derive(Default)]
struct Reader {
    /// The time and the record of each log message that the reader received.
    received: Vec<(u64, RecordIndex)>,
    has_seen_end: bool,
    is_slow: bool,
    /// The times at which the reader connected to a node without a majority.
    cut_off_visits: Vec<u64>,
}

pub(super) fn check(context: &Context<'_>, judge: &mut Judge<'_>) {
    let changes = leader_changes(context);
    let marks = marks(context);

    for ((_, job), reader) in readers(context).iter().filter(|(_, reader)| !reader.is_slow) {
        let marks = marks.get(job).map_or_default(Vec::as_slice);
        for &change in changes.iter().filter(|change| log_grows(context, marks, **change)) {
            reader.check_resumes(judge, job, change);
        }
    }
}

impl Reader {
    /// If the reader was following the log when the leader changed, it gets more in time.
    fn check_resumes(&self, judge: &mut Judge<'_>, job: &str, change: u64) {
        let deadline = change + RESUME_TIMEOUT_NS;
        let (before, after) = self.received.split_at(self.received.partition_point(|(t_ns, _)| *t_ns <= change));
        let Some(&(last_ns, last_at)) = before.last() else { return };

        let was_idle = last_ns + RESUME_TIMEOUT_NS < change;
        let had_finished = after.is_empty() && self.has_seen_end;
        let asked_minority = self.cut_off_visits.iter().any(|&t_ns| change < t_ns && t_ns <= deadline);
        if was_idle || had_finished || asked_minority {
            return;
        }

        judge.judged(1);
        let resumed_ns = after.first().map(|(t_ns, _)| *t_ns);
        if resumed_ns.is_none_or(|t_ns| t_ns > deadline) {
            let text = format!("the reader of job {job} got nothing for 5 s after the leader changed at {change}");
            judge.late(resumed_ns.map(|t_ns| t_ns - deadline), format!("L8: {}: {text}", judge.line(last_at)));
        }
    }
}

/// All readers, by their process and their job.
fn readers<'a>(context: &Context<'a>) -> BTreeMap<(u32, &'a str), Reader> {
    let mut readers: BTreeMap<_, Reader> = BTreeMap::new();
    for (at, note) in context.evidence.notes() {
        if !matches!(note, Note::LogFrom(_) | Note::Log(_) | Note::LogEnd(_)) {
            continue;
        }

        let record = context.evidence.record(at);
        let reader = readers.entry((record.proc, record.key.as_str())).or_default();
        if let Note::LogFrom(from) = note {
            reader.is_slow |= from.slow;
            if record.node.is_some_and(|node| is_cut_off(context, node, record.t_ns)) {
                reader.cut_off_visits.push(record.t_ns);
            }
        } else {
            reader.received.push((record.t_ns, at));
            reader.has_seen_end |= matches!(note, Note::LogEnd(_));
        }
    }
    readers
}

/// The times at which another node became leader and was not disturbed by the next fault.
fn leader_changes(context: &Context<'_>) -> Vec<u64> {
    let mut changes = Vec::new();
    for pair in timeline::leaders(context.evidence).windows(2) {
        let (.., previous) = pair[0];
        let (t_ns, _, leader) = pair[1];
        if leader != previous && !is_followed_by_fault(context, t_ns, leader) {
            changes.push(t_ns);
        }
    }
    changes
}

/// The marks of each job's witness: time and worker. Jobs that print nothing are left out, because their readers have
/// nothing to get.
fn marks<'a>(context: &Context<'a>) -> HashMap<&'a str, Vec<(u64, &'a str)>> {
    let mut marks: HashMap<&str, Vec<(u64, &str)>> = HashMap::new();
    for (at, note) in context.evidence.notes() {
        if let Note::Witness(mark) = note
            && mark.lines != Some(0)
        {
            let record = context.evidence.record(at);
            marks.entry(&record.key).or_default().push((record.t_ns, &mark.worker));
        }
    }
    marks
}

fn is_cut_off(context: &Context<'_>, node: u64, at_ns: u64) -> bool {
    let is_open = |period: &&FaultPeriod<'_>| period.from_ns <= at_ns && period.to_ns.is_none_or(|to_ns| at_ns < to_ns);
    context.faults.iter().filter(is_open).any(|period| period.fault.minority.contains(&node))
}

/// Whether a fault hits the new leader right after the change, or leaves no majority of unaffected nodes.
fn is_followed_by_fault(context: &Context<'_>, change: u64, leader: u64) -> bool {
    let soon = context.faults.iter().filter(|period| period.from_ns < change + RESUME_TIMEOUT_NS);
    soon.into_iter().any(|period| {
        // Polls show a new leader only some time after its election.
        let hits_leader = period.from_ns + SECOND > change && period.fault.nodes.contains(&leader);
        hits_leader || period.from_ns >= change && !leaves_majority(context, period.from_ns)
    })
}

/// Whether a majority of the nodes is unaffected by faults at this time.
fn leaves_majority(context: &Context<'_>, at_ns: u64) -> bool {
    let is_open = |period: &&FaultPeriod<'_>| period.from_ns <= at_ns && period.to_ns.is_none_or(|to_ns| at_ns < to_ns);
    let open = context.faults.iter().filter(is_open);
    let affected: HashSet<u64> = open.flat_map(|period| period.fault.nodes.iter().copied()).collect();
    let members = timeline::members_at(context.evidence, at_ns).unwrap_or_default();
    let whole = members.iter().filter(|node| !affected.contains(node)).count();
    members.is_empty() || whole * 2 > members.len()
}

/// Whether a reader could expect new lines after the leader changed at `change`. The job must have run until the
/// reader's deadline, and must have printed before it on a worker that no fault affected.
fn log_grows(context: &Context<'_>, marks: &[(u64, &str)], change: u64) -> bool {
    let deadline = change + RESUME_TIMEOUT_NS;
    let is_unaffected = |worker: &str| {
        let mut faults =
            context.faults.iter().filter(|period| period.fault.workers.iter().any(|affected| affected == worker));
        faults.all(|period| period.to_ns.is_some_and(|to_ns| to_ns < change) || deadline < period.from_ns)
    };

    let still_runs = marks.last().is_some_and(|(t_ns, _)| deadline <= *t_ns);
    still_runs && marks.iter().any(|&(t_ns, worker)| change < t_ns && t_ns < deadline - SECOND && is_unaffected(worker))
}
