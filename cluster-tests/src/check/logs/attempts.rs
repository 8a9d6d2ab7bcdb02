//! When each attempt ran, and which faults may have removed lines of its log.
//!
//! An attempt runs from its scheduling to its reported end. Its log is safe only some time later, because the agent may
//! still hold lines that no node has stored. Only two things can lose lines: a fault of the worker before the log is
//! safe, and the loss of both copies on nodes. So one node that leaves the cluster loses nothing by itself. Neither
//! does a series of reinstallations in which each waits for `doctor`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{
    super::{
        events::{EventLog, MAX_STREAM_LAG_NS},
        timeline::{self, FaultPeriod},
    },
    AttemptId,
};
use crate::{
    history::{Event, Evidence, MarkKind, Note, Record, RecordIndex},
    nemesis::REINSTALL,
};

/// How long an agent may take to upload the last lines of an attempt that has ended. The product waits equally long.
const LOG_UPLOAD_TIMEOUT_NS: u64 = 60_000_000_000;
/// How long nodes may take after a fault until they serve each other again.
const RECOVERY_TIMEOUT_NS: u64 = 10_000_000_000;

/// Where and when an attempt ran.
struct Lifetime<'a> {
    /// The worker of the attempt. Empty if it is unknown.
    worker: &'a str,
    from_ns: u64,
    /// The end of the attempt. Absent if it was not observed.
    to_ns: Option<u64>,
}

/// A node that was a member and is not a member at the end of the history.
struct DepartedNode {
    /// The start of the fault that made the node leave.
    from_ns: u64,
    /// The time from which the node was certainly not a member.
    left_ns: u64,
}

/// All attempts, with everything that may have removed lines of their logs.
pub(super) struct Attempts<'a> {
    lifetimes: HashMap<AttemptId<'a>, Lifetime<'a>>,
    faults: Vec<FaultPeriod<'a>>,
    departed: BTreeMap<u64, DepartedNode>,
    events: EventFacts<'a>,
}

/// What the events say. Everything is empty unless the log of events is known from its beginning.
#[derive(Default)]
struct EventFacts<'a> {
    /// The time up to which the streams must have delivered all events.
    by_ns: Option<u64>,
    scheduled: BTreeSet<AttemptId<'a>>,
    started: HashMap<AttemptId<'a>, RecordIndex>,
    /// Attempts whose lease expired, or that died with their worker's session. The cluster does not know how much they
    /// printed.
    lost: BTreeSet<AttemptId<'a>>,
}

impl<'a> Attempts<'a> {
    pub(super) fn of(evidence: &'a Evidence) -> Self {
        let log = EventLog::of(evidence);
        let faults = timeline::faults(evidence).0;
        let departed = departed_nodes(evidence, &faults);
        Self { lifetimes: lifetimes(evidence, &log), departed, faults, events: EventFacts::of(evidence, &log) }
    }

    /// Whether the node was a member and is not a member at the end. Readers may still have asked it.
    pub(super) fn has_left(&self, node: u64) -> bool {
        self.departed.contains_key(&node)
    }

    /// Whether a node that is not a member at the end may have left by `by_ns`.
    pub(super) fn may_have_left(&self, node: u64, by_ns: u64) -> bool {
        self.departed.get(&node).is_some_and(|gone| gone.from_ns <= by_ns)
    }

    /// Whether an unknown number of lines may be lost by `by_ns`. That requires the death of the attempt's watchdog,
    /// which keeps the lines that the agent has not read yet.
    pub(super) fn may_lose_unknown_number(&self, attempt: AttemptId<'_>, by_ns: u64) -> bool {
        let Some(lifetime) = self.lifetimes.get(&attempt).filter(|lifetime| !lifetime.worker.is_empty()) else {
            return true;
        };
        self.faults.iter().any(|period| {
            let of_worker = period.fault.workers.iter().any(|worker| worker == lifetime.worker);
            let kills = KILLS_WATCHDOGS.iter().any(|kind| period.fault.kind.starts_with(kind));
            of_worker && kills && overlaps(period, lifetime.from_ns, by_ns)
        })
    }

    /// Whether lines of an attempt may be lost by a certain time. Always true if it is unknown where the attempt ran.
    pub(super) fn may_lose_lines(&self, attempt: AttemptId<'_>, by_ns: u64) -> bool {
        let Some(lifetime) = self.lifetimes.get(&attempt).filter(|lifetime| !lifetime.worker.is_empty()) else {
            return true;
        };
        let safe_ns = lifetime.to_ns.map_or(u64::MAX, |to| to.saturating_add(LOG_UPLOAD_TIMEOUT_NS)).min(by_ns);
        let harms = |period: &FaultPeriod<'_>| {
            let of_worker = period.fault.workers.iter().any(|worker| worker == lifetime.worker);
            of_worker && overlaps(period, lifetime.from_ns, safe_ns)
        };
        self.faults.iter().any(harms) || self.may_lose_both_copies(attempt, by_ns)
    }

    /// Whether lines may be lost with a node that has left. That requires a second node that has left, or another
    /// fault, which may have kept the second copy from being written or read.
    pub(super) fn may_lose_both_copies(&self, attempt: AttemptId<'_>, by_ns: u64) -> bool {
        if !self.faults.is_empty() && self.faults.iter().all(|period| period.fault.kind == REINSTALL) {
            return false;
        }
        let lifetime = self.lifetimes.get(&attempt);
        let from_ns = lifetime.map_or(0, |lifetime| lifetime.from_ns.saturating_sub(RECOVERY_TIMEOUT_NS));
        let mut gone = self.departed.iter().filter(|(_, gone)| gone.may_have_taken_lines(lifetime, by_ns));
        let Some((node, first)) = gone.next() else { return false };

        let made_it_leave = |period: &FaultPeriod<'_>| period.from_ns == first.from_ns && period.fault.nodes == [*node];
        let is_another = |period: &FaultPeriod<'_>| !made_it_leave(period) && overlaps(period, from_ns, by_ns);
        gone.next().is_some() || self.faults.iter().any(is_another)
    }

    /// Whether the node `missing` may have been unable to send its part of a log to the node `asked`, at any time
    /// between `from` and `to`.
    pub(super) fn may_be_unreachable(
        &self,
        attempt: AttemptId<'_>,
        missing: u64,
        asked: Option<u64>,
        (from, to): (u64, u64),
    ) -> bool {
        let names = |period: &FaultPeriod<'_>| {
            let named = || period.fault.nodes.iter().chain(&period.fault.minority);
            named().any(|node| *node == missing || Some(*node) == asked)
        };
        let from = from.saturating_sub(RECOVERY_TIMEOUT_NS);
        let gone =
            self.departed.get(&missing).is_some_and(|gone| gone.may_have_taken_lines(self.lifetimes.get(&attempt), to));
        gone || self.faults.iter().any(|period| names(period) && overlaps(period, from, to))
    }

    /// Whether a node may have lost a part of a log that it had not yet synced to its disk.
    pub(super) fn may_lose_unsynced(&self, attempt: AttemptId<'_>, by_ns: u64) -> bool {
        let lifetime = self.lifetimes.get(&attempt);
        let from = lifetime.map_or(0, |lifetime| lifetime.from_ns);
        let loses_unsynced =
            |period: &FaultPeriod<'_>| LOSES_UNSYNCED.iter().any(|kind| period.fault.kind.starts_with(kind));
        self.faults.iter().any(|period| loses_unsynced(period) && overlaps(period, from, by_ns))
            || self.departed.values().any(|gone| gone.may_have_taken_lines(lifetime, by_ns))
    }

    /// Whether an event says that the attempt was scheduled. `None` if the events do not cover that time.
    pub(super) fn was_scheduled(&self, attempt: AttemptId<'_>, by_ns: u64) -> Option<bool> {
        self.events.by_ns.filter(|covered| by_ns <= *covered).map(|_| self.events.scheduled.contains(&attempt))
    }

    /// Whether an event reports the attempt as lost. `None` if such an event may still arrive. A loss is reported
    /// before the attempt's end, so the result is certain once the event of the end has arrived.
    pub(super) fn was_lost(&self, attempt: AttemptId<'_>, by_ns: u64) -> Option<bool> {
        let has_ended = self.lifetimes.get(&attempt).is_some_and(|lifetime| lifetime.to_ns.is_some());
        let covered = self.events.by_ns.filter(|covered| has_ended || by_ns <= *covered);
        covered.map(|_| self.events.lost.contains(&attempt))
    }

    /// The event that says that the attempt's process was started.
    pub(super) fn started(&self, attempt: AttemptId<'_>) -> Option<RecordIndex> {
        self.events.started.get(&attempt).copied()
    }
}

/// Faults that make a node lose what it has written and not yet synced: its power is cut, or its disk refuses writes.
const LOSES_UNSYNCED: [&str; 4] = ["power", "sync_fails", "full", "read_only"];

/// Faults that end watchdogs, either directly or by killing their guardians.
const KILLS_WATCHDOGS: [&str; 3] = ["agent_killed_with_watchdogs", "watchdog::", "guardian::"];

/// Whether a fault lasts at any time between `from_ns` and `to_ns`.
fn overlaps(period: &FaultPeriod<'_>, from_ns: u64, to_ns: u64) -> bool {
    period.from_ns <= to_ns && period.to_ns.is_none_or(|end| from_ns <= end)
}

impl DepartedNode {
    /// Whether the node may have held lines of the attempt, and may have left by `by_ns`.
    fn may_have_taken_lines(&self, lifetime: Option<&Lifetime<'_>>, by_ns: u64) -> bool {
        self.from_ns <= by_ns && lifetime.is_none_or(|lifetime| lifetime.from_ns <= self.left_ns)
    }
}

/// The nodes that were members and are not members at the end.
fn departed_nodes(evidence: &Evidence, faults: &[FaultPeriod<'_>]) -> BTreeMap<u64, DepartedNode> {
    let members: BTreeSet<u64> = timeline::members(evidence).unwrap_or_default().iter().copied().collect();

    // For each former member: the time of the first list of members that lacks it.
    let mut left_times: BTreeMap<u64, Option<u64>> = BTreeMap::new();
    for (at, note) in evidence.notes() {
        let Note::Cluster(member_list) = note else { continue };
        for node in member_list.nodes.iter().filter(|node| !members.contains(node)) {
            left_times.insert(*node, None);
        }
        for (_, left) in
            left_times.iter_mut().filter(|(node, left)| left.is_none() && !member_list.nodes.contains(node))
        {
            *left = Some(evidence.record(at).t_ns);
        }
    }

    let left = left_times.into_iter().filter_map(|(node, left)| Some((node, left?)));
    // A node's departure begins with the earliest fault on that node that was active shortly before the list changed.
    let departed = left.map(|(node, left_ns)| {
        let node_faults = faults.iter().filter(|period| period.fault.nodes.contains(&node));
        let causes =
            node_faults.filter(|period| overlaps(period, left_ns.saturating_sub(RECOVERY_TIMEOUT_NS), left_ns));
        (node, DepartedNode { from_ns: causes.map(|period| period.from_ns).min().unwrap_or(left_ns), left_ns })
    });
    departed.collect()
}

/// The lifetime of each attempt that appears in an event or in a witness's mark.
fn lifetimes<'a>(evidence: &'a Evidence, log: &EventLog<'a>) -> HashMap<AttemptId<'a>, Lifetime<'a>> {
    let mut lifetimes: HashMap<AttemptId<'a>, Lifetime<'a>> = HashMap::new();
    let marks = || {
        evidence.notes().filter_map(|(at, note)| match note {
            Note::Witness(mark) => Some((evidence.record(at), mark)),
            _ => None,
        })
    };

    // An attempt begins when it is scheduled, or at its first mark if a client got that event later.
    let mut begins = |attempt: AttemptId<'a>, t_ns: u64, worker: &'a str| {
        let lifetime = lifetimes.entry(attempt).or_insert(Lifetime { worker, from_ns: t_ns, to_ns: None });
        lifetime.from_ns = lifetime.from_ns.min(t_ns);
        if lifetime.worker.is_empty() {
            lifetime.worker = worker;
        }
    };
    for received in log.events.values().filter(|received| received.event.kind == "job_scheduled") {
        begins((received.job, received.event.attempt), evidence.record(received.at).t_ns, &received.event.worker);
    }
    for (Record { key, t_ns, .. }, mark) in marks().filter(|(_, mark)| mark.mark == MarkKind::Start) {
        begins((key, mark.attempt), *t_ns, &mark.worker);
    }

    // An attempt ends when its job is requeued or ends.
    let ends =
        log.events.values().filter(|received| ["job_requeued", "job_ended"].contains(&received.event.kind.as_str()));
    for received in ends {
        if let Some(lifetime) = lifetimes.get_mut(&(received.job, received.event.attempt)) {
            lifetime.to_ns = Some(evidence.record(received.at).t_ns);
        }
    }

    // A frozen attempt may live on after its end was reported.
    for (Record { key, t_ns, .. }, mark) in marks() {
        if let Some(lifetime) = lifetimes.get_mut(&(key.as_str(), mark.attempt)) {
            lifetime.to_ns = lifetime.to_ns.map(|to| to.max(*t_ns));
        }
    }
    lifetimes
}

impl<'a> EventFacts<'a> {
    fn of(evidence: &Evidence, log: &EventLog<'a>) -> Self {
        // Missing events prove something only if the log of events is complete from its beginning.
        let [((0, 0), _)] = log.covered()[..] else { return Self::default() };
        let end_ns = evidence.end_ns();
        let registered: BTreeSet<(&str, u64)> =
            log.events.values().map(|received| received.event).filter_map(registered).collect();

        let mut facts = Self { by_ns: end_ns.checked_sub(MAX_STREAM_LAG_NS), ..Self::default() };
        for received in log.events.values() {
            let attempt = (received.job, received.event.attempt);
            match received.event.kind.as_str() {
                "job_scheduled" => {
                    facts.scheduled.insert(attempt);
                }
                "job_started" => {
                    facts.started.insert(attempt, received.at);
                }
                "attempt_lost" => {
                    facts.lost.insert(attempt);
                }
                // If an attempt ends in the log entry that registers its worker again, it was lost with the old
                // session.
                "job_requeued" | "job_ended" if registered.contains(&(&received.event.worker, received.event.at.0)) => {
                    facts.lost.insert(attempt);
                }
                _ => {}
            }
        }
        facts
    }
}

/// The worker and the log index, if the event says that a worker registered.
fn registered(event: &Event) -> Option<(&str, u64)> {
    (event.kind == "worker_registered").then_some((event.worker.as_str(), event.at.0))
}
