//! The course of a run: faults, leaders, members and polls.

use std::collections::{BTreeMap, HashMap};

use crate::history::{Effect, Evidence, Fault, Note, Phase, Poll, RecordIndex};

/// How long processes may live on after their frozen machine wakes up.
const WAKE_GRACE_PERIOD_NS: u64 = 100_000_000;
/// How long after a machine wakes up the end of the freeze may be recorded.
const MAX_THAW_RECORD_LAG_NS: u64 = 1_000_000_000;

/// A fault from its beginning to its end.
#[derive(Clone, Copy, Debug)]
pub struct FaultPeriod<'a> {
    pub at: RecordIndex,
    pub fault: &'a Fault,
    pub from_ns: u64,
    /// The end of the fault. Absent if it did not end.
    pub to_ns: Option<u64>,
    /// Whether the fault had no effect, such as a failpoint that no process reached.
    pub missed: bool,
}

/// All faults in the order of their beginnings. The second list has the records that begin a fault twice, or end one
/// that never began.
pub fn faults(evidence: &Evidence) -> (Vec<FaultPeriod<'_>>, Vec<RecordIndex>) {
    let mut periods: Vec<FaultPeriod<'_>> = Vec::new();
    let mut open: HashMap<&str, usize> = HashMap::new();
    let mut unmatched = Vec::new();

    for (at, note) in evidence.notes() {
        let Note::Fault(fault) = note else { continue };
        let record = evidence.record(at);
        match fault.phase {
            Phase::Begin => {
                if open.insert(&record.key, periods.len()).is_some() {
                    unmatched.push(at);
                }
                periods.push(FaultPeriod { at, fault, from_ns: record.t_ns, to_ns: None, missed: false });
            }
            Phase::End => match open.remove(record.key.as_str()) {
                Some(period) => {
                    periods[period].to_ns = Some(record.t_ns);
                    periods[period].missed = fault.missed;
                }
                None => unmatched.push(at),
            },
        }
    }
    (periods, unmatched)
}

/// The times (from, to) for which each worker's machine was frozen.
fn frozen(evidence: &Evidence) -> HashMap<&str, Vec<(u64, u64)>> {
    let mut frozen: HashMap<&str, Vec<(u64, u64)>> = HashMap::new();
    for period in faults(evidence).0.iter().filter(|period| period.fault.effect == Effect::Freeze) {
        for worker in &period.fault.workers {
            frozen.entry(worker).or_default().push((period.from_ns, period.to_ns.unwrap_or(u64::MAX)));
        }
    }
    frozen
}

/// For each worker: the short periods (from, to) after a freeze in which its processes may still run. A period starts
/// when the machine wakes up. That is the machine's first mark in the second before the freeze's recorded end, or else
/// the recorded end.
pub fn wakes(evidence: &Evidence) -> HashMap<&str, Vec<(u64, u64)>> {
    let mut wakes = frozen(evidence);
    let mut woken: HashMap<(&str, usize), u64> = HashMap::new();
    for (at, note) in evidence.notes() {
        let Note::Witness(mark) = note else { continue };
        let t_ns = evidence.record(at).t_ns;
        for (number, (from, to)) in wakes.get(mark.worker.as_str()).into_iter().flatten().enumerate() {
            if (to.saturating_sub(MAX_THAW_RECORD_LAG_NS).max(*from)..=*to).contains(&t_ns) {
                woken.entry((&mark.worker, number)).or_insert(t_ns);
            }
        }
    }

    for (worker, periods) in &mut wakes {
        for (number, (from, to)) in periods.iter_mut().enumerate() {
            *from = woken.get(&(*worker, number)).copied().unwrap_or(*to);
            *to = from.saturating_add(WAKE_GRACE_PERIOD_NS);
        }
    }
    wakes
}

/// Whether a time is in one of the worker's periods.
pub fn within(periods: &HashMap<&str, Vec<(u64, u64)>>, worker: &str, t_ns: u64) -> bool {
    let periods = periods.get(worker).into_iter().flatten();
    periods.into_iter().any(|(from, to)| (from..=to).contains(&&t_ns))
}

#[derive(Clone, Copy, Debug)]
pub struct PollRecord<'a> {
    pub at: RecordIndex,
    pub t_ns: u64,
    pub node: u64,
    pub poll: &'a Poll,
}

impl<'a> PollRecord<'a> {
    /// Identifies the state that the node reports: its applied index, feature level and hash.
    pub fn state(&self) -> (u64, u32, &'a str) {
        (self.poll.applied, self.poll.feature_level, &self.poll.hash)
    }
}

/// All polls in the order of time.
pub fn polls(evidence: &Evidence) -> impl Iterator<Item = PollRecord<'_>> {
    evidence.notes().filter_map(|(at, note)| match note {
        Note::Poll(poll) => {
            let record = evidence.record(at);
            Some(PollRecord { at, t_ns: record.t_ns, node: record.node?, poll })
        }
        _ => None,
    })
}

/// The leader of each term, and when a node first named it: (time, term, leader).
pub fn leaders(evidence: &Evidence) -> Vec<(u64, u64, u64)> {
    let mut first: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for polled in polls(evidence) {
        if let Some(leader) = polled.poll.leader {
            first.entry(polled.poll.term).or_insert((polled.t_ns, leader));
        }
    }
    first.into_iter().map(|(term, (t_ns, leader))| (t_ns, term, leader)).collect()
}

/// The members at the end of the history.
pub fn members(evidence: &Evidence) -> Option<&[u64]> {
    members_at(evidence, u64::MAX - MAX_MEMBERS_RECORD_LAG_NS)
}

/// How late a change of members may be recorded. The driver learns a replaced node's new id only when the node answers
/// again.
const MAX_MEMBERS_RECORD_LAG_NS: u64 = 2_000_000_000;

pub fn members_at(evidence: &Evidence, t_ns: u64) -> Option<&[u64]> {
    evidence.notes().rev().find_map(|(at, note)| match note {
        Note::Cluster(members) if evidence.record(at).t_ns <= t_ns + MAX_MEMBERS_RECORD_LAG_NS => {
            Some(members.nodes.as_slice())
        }
        _ => None,
    })
}
