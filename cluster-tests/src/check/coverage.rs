//! Checks that the run did what it was planned to do: it had enough operations and all planned faults, and faults hit
//! the leader and deposed it if the plan said so.
//!
//! ```text
//! run       requires the faults kill_leader and loss
//! fault     kill_leader begins, and ends
//! end of the history                           <- there was no loss: unknown
//! ```
//!
//! If something planned did not happen, the verdict is unknown, because the run proves nothing. If the driver of the
//! run noticed a failure, such as a node that does not come back or a client that does not end, the verdict is invalid.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{
    CHECKERS, Judge,
    timeline::{self, FaultPeriod, PollRecord},
};
use crate::{
    history::{Evidence, Note, Outcome, Run},
    nemesis::{self, Kind},
};

/// How long after a fault a node may still end because of it. If a disk has failed, the node may notice only at its
/// next write.
const FAULT_GRACE_PERIOD_NS: u64 = 2_000_000_000;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let run = evidence.run();

    // The run must have a plan, and the checkers that the plan requires must exist.
    if !evidence.notes().any(|(_, note)| matches!(note, Note::Run(_))) {
        judge.unknown("the history does not say what its run was planned to do");
    }
    for name in run.requires.iter().filter(|name| CHECKERS.iter().all(|checker| checker.name != name.as_str())) {
        judge.unknown(format!("the run requires {name}, and there is no such checker"));
    }

    // Enough operations must have succeeded.
    let mut ok = 0;
    let mut fail = 0;
    let mut info = 0;
    for op in evidence.ops() {
        match op.outcome {
            Outcome::Ok(_) => ok += 1,
            Outcome::Fail(_) => fail += 1,
            Outcome::Info => info += 1,
        }
    }
    judge.judged(ok);
    if ok < run.least_operations {
        judge.unknown(format!("{ok} operations ended well, the floor is {}", run.least_operations));
    }

    let (faults, unmatched) = timeline::faults(evidence);
    check_node_exits(evidence, judge, &faults);

    // Each fault must begin once, and must end unless it is permanent.
    for at in unmatched {
        judge.unknown(format!("{}: a fault begins twice, or ends without a beginning", judge.line(at)));
    }
    for period in faults.iter().filter(|period| period.to_ns.is_none() && !period.fault.permanent) {
        judge.unknown(format!("{}: {} was never healed", judge.line(period.at), period.fault.kind));
    }

    // Report the failures that the driver noticed during the run.
    for (at, note) in evidence.notes() {
        if let Note::Violation(violation) = note {
            judge.invalid(format!("{}: {}", judge.line(at), violation.what));
        }
    }

    let kinds = check_fault_kinds(judge, run, &faults);
    let changes = check_leader_faults(evidence, judge, run, &faults);
    judge.remark(format!("ok {ok}, fail {fail}, info {info}; {changes} changes of leader; faults: {kinds}"));
}

/// Reports each node that restarted without a fault that explains the restart.
fn check_node_exits(evidence: &Evidence, judge: &mut Judge<'_>, faults: &[FaultPeriod<'_>]) {
    // A failpoint (`area::what`) can end any node: the first one that reaches it.
    let affects =
        |period: &FaultPeriod<'_>, node| period.fault.nodes.contains(&node) || period.fault.kind.contains("::");

    let mut last_polls: HashMap<u64, PollRecord<'_>> = HashMap::new();
    for polled in timeline::polls(evidence) {
        // A node has restarted if two consecutive polls show different start counts.
        let Some(before) = last_polls.insert(polled.node, polled) else { continue };
        if before.poll.start == polled.poll.start {
            continue;
        }

        // The restart is expected if a fault that can kill the node was active between the two polls.
        let is_recent = |period: &FaultPeriod<'_>| {
            period.from_ns <= polled.t_ns
                && period.to_ns.is_none_or(|to_ns| to_ns + FAULT_GRACE_PERIOD_NS >= before.t_ns)
        };
        let node_faults: Vec<_> =
            faults.iter().filter(|period| is_recent(period) && affects(period, polled.node)).collect();
        if node_faults.iter().any(|period| may_end_nodes(period)) {
            continue;
        }

        let during_fault = node_faults
            .first()
            .map_or_else(String::new, |fault| format!(" in {}, which nodes survive", fault.fault.kind));
        let lines = judge.lines(before.at, polled.at);
        judge.invalid(format!("{lines}: node {} ended by itself{during_fault}", polled.node));
    }
}

/// Whether a fault may end nodes. An unknown kind, as in an old history, is assumed to do so.
fn may_end_nodes(period: &FaultPeriod<'_>) -> bool {
    nemesis::kinds().find(|kind| kind.name == period.fault.kind).is_none_or(Kind::ends_nodes)
}

/// Checks that each planned kind of fault occurred. Returns how often each kind did, as text.
fn check_fault_kinds(judge: &mut Judge<'_>, run: &Run, faults: &[FaultPeriod<'_>]) -> String {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for period in faults.iter().filter(|period| !period.missed) {
        *kinds.entry(&period.fault.kind).or_default() += 1;
    }
    for kind in run.least_faults.iter().filter(|kind| !kinds.contains_key(kind.as_str())) {
        judge.unknown(format!("there was no {kind}"));
    }

    if kinds.is_empty() {
        return "none".to_owned();
    }
    kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect::<Vec<_>>().join(", ")
}

/// Checks that a fault hit the leader and that the leader changed, if the run requires it. Returns the number of
/// changes.
fn check_leader_faults(evidence: &Evidence, judge: &mut Judge<'_>, run: &Run, faults: &[FaultPeriod<'_>]) -> usize {
    let leaders = timeline::leaders(evidence);
    let changes = leaders.windows(2).filter(|pair| pair[0].2 != pair[1].2).count();
    if run.changes_leader && changes == 0 {
        judge.unknown("the leader never changed");
    }

    let hit = |period: &FaultPeriod<'_>| {
        let known = leaders.iter().filter(|(t_ns, ..)| *t_ns <= period.from_ns).max_by_key(|(_, term, _)| *term);
        let targets: HashSet<_> = period.fault.nodes.iter().collect();
        known.is_some_and(|(.., leader)| targets.contains(leader))
    };
    if run.hits_leader && !faults.iter().filter(|period| !period.missed).any(hit) {
        judge.unknown("no fault hit the leader");
    }
    changes
}
