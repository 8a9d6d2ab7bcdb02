//! L8: after a change of leader, a reader of a log that grows gets more of it within five seconds.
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

/// How long after a change of leader a reader may wait for more.
const RESUME_TIMEOUT_NS: u64 = 5 * SECOND;

pub(super) fn check(context: &Context<'_>, judge: &mut Judge<'_>) {
    let mut readers: BTreeMap<(u32, &str), Vec<(u64, RecordIndex)>> = BTreeMap::new();
    let mut ended: HashSet<(u32, &str)> = HashSet::new();
    let mut slow: HashSet<(u32, &str)> = HashSet::new();
    // When each reader turned to a node that was cut off.
    let mut cut_off_visits: BTreeMap<(u32, &str), Vec<u64>> = BTreeMap::new();
    for (at, note) in context.evidence.notes() {
        let record = context.evidence.record(at);
        let reader = (record.proc, record.key.as_str());
        match note {
            Note::LogFrom(from) if from.slow => drop(slow.insert(reader)),
            Note::LogFrom(_) if record.node.is_some_and(|node| is_cut_off(context, node, record.t_ns)) => {
                cut_off_visits.entry(reader).or_default().push(record.t_ns);
            }
            Note::Log(_) => readers.entry(reader).or_default().push((record.t_ns, at)),
            Note::LogEnd(_) => {
                readers.entry(reader).or_default().push((record.t_ns, at));
                ended.insert(reader);
            }
            _ => {}
        }
    }
    let leaders = timeline::leaders(context.evidence);
    let changes = leaders.windows(2).filter(|pair| pair[0].2 != pair[1].2).map(|pair| (pair[1].0, pair[1].2));
    let lasting = changes.filter(|&(change, leader)| !is_followed_by_fault(context, change, leader));
    let changes: Vec<_> = lasting.map(|(change, _)| change).collect();
    let marks = marks(context);
    for (reader, got) in readers.iter().filter(|(reader, _)| !slow.contains(*reader)) {
        let marks = marks.get(reader.1).map(Vec::as_slice).unwrap_or_default();
        let lasts = |change: &&u64| marks.last().is_some_and(|(t_ns, _)| **change + RESUME_TIMEOUT_NS <= *t_ns);
        for &change in changes.iter().filter(lasts) {
            let next = got.partition_point(|(t_ns, _)| *t_ns <= change);
            // Only readers that got something shortly before the change.
            let Some((before, at)) = next.checked_sub(1).map(|last| got[last]) else { continue };
            if before + RESUME_TIMEOUT_NS < change || (next == got.len() && ended.contains(reader)) {
                continue;
            }
            let is_soon_after = |t_ns: &u64| change < *t_ns && *t_ns <= change + RESUME_TIMEOUT_NS;
            if !log_grows(context, marks, change) || cut_off_visits.get(reader).into_iter().flatten().any(is_soon_after)
            {
                continue;
            }
            judge.judged(1);
            if got.get(next).is_none_or(|(t_ns, _)| *t_ns > change + RESUME_TIMEOUT_NS) {
                let text = format!("the reader of job {} got nothing for 5 s after the leader changed", reader.1);
                judge.late(
                    got.get(next).map(|(t_ns, _)| t_ns - change - RESUME_TIMEOUT_NS),
                    format!("L8: {}: {text} at {change}", judge.line(at)),
                );
            }
        }
    }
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

/// Whether no fault affects a majority of the nodes at a certain time.
fn leaves_majority(context: &Context<'_>, at_ns: u64) -> bool {
    let is_open = |period: &&FaultPeriod<'_>| period.from_ns <= at_ns && period.to_ns.is_none_or(|to_ns| at_ns < to_ns);
    let open = context.faults.iter().filter(is_open);
    let affected: HashSet<u64> = open.flat_map(|period| period.fault.nodes.iter().copied()).collect();
    let members = timeline::members_at(context.evidence, at_ns).unwrap_or_default();
    let whole = members.iter().filter(|node| !affected.contains(node)).count();
    members.is_empty() || whole * 2 > members.len()
}

/// Whether a job printed something soon after the change, on a worker that no fault affected.
fn log_grows(context: &Context<'_>, marks: &[(u64, &str)], change: u64) -> bool {
    let soon = marks.iter().filter(|(t_ns, _)| change < *t_ns && *t_ns < change + RESUME_TIMEOUT_NS - SECOND);
    let untouched = |worker: &str| {
        let acted_upon = context.faults.iter().filter(|period| period.fault.workers.iter().any(|of| of == worker));
        let over = |to_ns: Option<u64>| to_ns.is_some_and(|to_ns| to_ns < change);
        acted_upon.into_iter().all(|period| over(period.to_ns) || change + RESUME_TIMEOUT_NS < period.from_ns)
    };
    soon.into_iter().any(|(_, worker)| untouched(worker))
}
