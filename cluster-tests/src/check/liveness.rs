//! L1 to L8: what must happen in time after faults are healed.
//!
//! ```text
//! 10 s    the last fault ends
//! 14 s    a majority first names one leader    <- L1 allows 3 s
//! ```
//!
//! Faults are healed when the last open fault ends. Permanent faults need not end. If the next fault begins before a
//! bound is over, the bound is not judged. If clients did not ask in time, the verdict is unknown.
//!
//! | promise | what must happen | counted from |
//! | --- | --- | --- |
//! | L1 | a majority names one leader within 3 s | each healing of the faults |
//! | L2 | a job ends within 10 s, plus its run time and the time for which all slots were taken | its acknowledgement, or the first later healing that leaves enough time |
//! | L3 | all nodes have the same state within 10 s, and a new write and a new read succeed on each node | the last healing; for the write and the read, each healing |
//! | L4 | with a minority dead, new jobs are scheduled within 10 s | their acknowledgement |
//! | L5 | a job that needs only a slot is scheduled within 1 s if a worker has a free slot | the time at which both exist and no fault lasts |
//! | L6 | the leader changes at most twice in 30 s | the time at which a node is cut off in one direction |
//! | L7 | a node without a majority answers with a clear error before the deadline, and serves nothing that needs a majority | each request (results that agents send on a stream have no deadline) |
//! | L8 | a reader of a log that grows gets more of it within 5 s | the time at which a new leader is known |

mod minority;
mod queue;
mod readers;
mod settled;

use std::collections::HashMap;

use super::{
    Judge,
    observations::{self, Observations},
    timeline::{self, FaultPeriod, PollRecord},
};
use crate::history::{Effect, Evidence, Op, Reply, Request, Submit};

pub(super) const SECOND: u64 = 1_000_000_000;
/// L1: the time within which a majority must have a leader.
const ELECTION_TIMEOUT_NS: u64 = 3 * SECOND;
/// L2, L3 and L4: the time within which the cluster must serve and run jobs again.
const SETTLE_TIMEOUT_NS: u64 = 10 * SECOND;
/// L6: the window in which changes of leader are counted during a one-way cut.
const ONE_WAY_WINDOW_NS: u64 = 30 * SECOND;

/// The history, and facts that several of the checks need.
pub(super) struct Context<'a> {
    pub(super) evidence: &'a Evidence,
    pub(super) faults: Vec<FaultPeriod<'a>>,
    /// Each time at which faults were healed, and when the next fault began (`u64::MAX` if there was none).
    heals: Vec<(u64, u64)>,
    polls: Vec<PollRecord<'a>>,
    /// The nodes that must serve at the end.
    members: &'a [u64],
    end_ns: u64,
}

impl<'a> Context<'a> {
    fn of(evidence: &'a Evidence) -> Self {
        let faults = timeline::faults(evidence).0;
        Self {
            heals: healthy_periods(&faults),
            polls: timeline::polls(evidence).collect(),
            members: timeline::members(evidence).unwrap_or_default(),
            end_ns: evidence.end_ns(),
            faults,
            evidence,
        }
    }

    /// When faults were healed for the last time. Absent if another fault began later.
    fn healed(&self) -> Option<u64> {
        self.heals.last().filter(|(_, until)| *until == u64::MAX).map(|(at, _)| *at)
    }

    fn polls_within(&self, from_ns: u64, to_ns: u64) -> impl Iterator<Item = &PollRecord<'a>> {
        let first = self.polls.partition_point(|polled| polled.t_ns < from_ns);
        self.polls[first..].iter().take_while(move |polled| polled.t_ns <= to_ns)
    }
}

/// The healthy periods, each from the healing of the last open fault to the beginning of the next fault. If no fault
/// follows, the period ends at `u64::MAX`.
fn healthy_periods(faults: &[FaultPeriod<'_>]) -> Vec<(u64, u64)> {
    // Each edge is a time, and the change in the number of open faults at that time.
    let mut edges: Vec<(u64, isize)> = Vec::new();
    for period in faults {
        // The cluster must recover from the permanent loss of a node. So that loss ends the current healthy period, but
        // does not prevent later ones. A fault with `Effect::Lasting` does prevent them.
        let is_node_loss = period.fault.permanent && period.to_ns.is_none() && period.fault.effect != Effect::Lasting;
        edges.push((period.from_ns, if is_node_loss { 0 } else { 1 }));
        edges.extend(period.to_ns.map(|to| (to, -1)));
    }

    // At equal times, beginnings come first, so that back-to-back faults have no healing between them.
    edges.sort_unstable_by_key(|&(t_ns, change)| (t_ns, -change));

    // A healthy period starts when the last open fault ends, and lasts until the next fault begins.
    let mut open: isize = 0;
    let mut heals: Vec<(u64, u64)> = Vec::new();
    for (t_ns, change) in edges {
        open += change;
        if change < 0 && open == 0 {
            heals.push((t_ns, u64::MAX));
        } else if change >= 0
            && let Some((_, until)) = heals.last_mut()
            && *until == u64::MAX
        {
            *until = t_ns;
        }
    }
    heals
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let context = Context::of(evidence);
    let mut judged = Vec::new();
    for (name, check_promise) in CHECKS {
        let before = judge.judged;
        check_promise(&context, judge);
        let count = judge.judged - before;
        if count > 0 {
            judge.judged_promise(name);
            judged.push(format!("{name} {count}"));
        }
    }
    judge.remark(judged.join(", "));
}

type Check = fn(&Context<'_>, &mut Judge<'_>);

const CHECKS: [(&str, Check); 8] = [
    ("L1", check_elections),
    ("L2", settled::check_jobs_end),
    ("L3", settled::check_recovery),
    ("L4", check_dead_minorities),
    ("L5", queue::check),
    ("L6", check_one_way_partitions),
    ("L7", minority::check),
    ("L8", readers::check),
];

/// L1: a majority names one leader in time after each healing.
fn check_elections(context: &Context<'_>, judge: &mut Judge<'_>) {
    for &(healed, until) in context.heals.iter().filter(|(healed, until)| until - healed >= ELECTION_TIMEOUT_NS) {
        if context.members.is_empty() || context.end_ns < healed + ELECTION_TIMEOUT_NS {
            judge.unknown(format!(
                "L1: the history ends, or names no members, within 3 s after faults were healed at {healed}"
            ));
            continue;
        }

        judge.judged(1);
        let late_ns =
            first_agreed_leader(context, healed).map(|t_ns| t_ns.saturating_sub(healed + ELECTION_TIMEOUT_NS));
        if late_ns != Some(0) {
            let until = if until == u64::MAX { "nothing happened since".to_owned() } else { format!("until {until}") };
            let text = format!("L1: 3 s after faults were healed at {healed} no majority names a leader ({until})");
            judge.late(late_ns, text);
        }
    }
}

/// The first time from `from_ns` on at which the newest polls of a majority name the same leader in the same term.
fn first_agreed_leader(context: &Context<'_>, from_ns: u64) -> Option<u64> {
    let mut leader_by_node: HashMap<u64, (u64, u64)> = HashMap::new();
    for polled in context.polls_within(from_ns, u64::MAX) {
        let Some(leader) = polled.poll.leader else {
            leader_by_node.remove(&polled.node);
            continue;
        };

        let answer = (polled.poll.term, leader);
        leader_by_node.insert(polled.node, answer);
        let agreeing = leader_by_node.values().filter(|other| **other == answer).count();
        if agreeing * 2 > context.members.len() {
            return Some(polled.t_ns);
        }
    }
    None
}

/// Acknowledged jobs that end by themselves, with the times of their acknowledgements.
fn runnable<'a>(evidence: &'a Evidence) -> impl Iterator<Item = (Op<'a>, &'a Submit, u64)> {
    evidence.ops().filter_map(|op| match (op.request, op.reply()) {
        (Request::Submit(submit), Some(Reply::Submit(done))) if submit.run_ms.is_some() && done.job == op.key => {
            Some((op, submit, op.to_ns?))
        }
        _ => None,
    })
}

/// L4: new jobs are scheduled during each fault that keeps nodes dead.
fn check_dead_minorities(context: &Context<'_>, judge: &mut Judge<'_>) {
    let dead = context.faults.iter().filter(|period| period.fault.permanent && !period.fault.nodes.is_empty());
    let observations = observations::observations(context.evidence);
    for period in dead {
        check_scheduling_without(context, &observations, period, judge);
    }
}

/// While the nodes of this fault are dead, new jobs are scheduled in time.
fn check_scheduling_without(
    context: &Context<'_>,
    observations: &Observations<'_>,
    dead: &FaultPeriod<'_>,
    judge: &mut Judge<'_>,
) {
    let line = judge.line(dead.at);
    let mut has_judged_a_job = false;
    for (op, _, acknowledged) in runnable(context.evidence).filter(|(op, ..)| op.from_ns > dead.from_ns) {
        // If the nodes stay dead forever, other faults may be active too, so the deadline counts from the last healing.
        // If the nodes return, no other fault overlaps, so the deadline counts from the job's acknowledgement.
        let healed = context.healed().filter(|_| dead.to_ns.is_none()).unwrap_or(0);
        let deadline_ns = acknowledged.max(healed) + SETTLE_TIMEOUT_NS;

        // Skip the job if the nodes returned before its deadline.
        if dead.to_ns.is_some_and(|to| to < deadline_ns) {
            continue;
        }

        // Skip a job that is still pending if the history ends before its deadline.
        let scheduled = observations::first_not_pending(observations, op.key);
        if scheduled.is_none() && context.end_ns < deadline_ns {
            continue;
        }

        has_judged_a_job = true;
        judge.judged(1);
        if scheduled.is_none_or(|observation| context.evidence.record(observation.at).t_ns > deadline_ns) {
            let text = format!("job {} was not scheduled within 10 s", op.key);
            judge.invalid(format!("L4: {line}, {}: with a minority dead, {text}", judge.line(op.invoked)));
        }
    }

    if !has_judged_a_job {
        judge.unknown(format!("L4: {line}: no job was submitted after a minority had died"));
    }
}

/// L6: the leader changes at most twice while a node is cut off in one direction.
fn check_one_way_partitions(context: &Context<'_>, judge: &mut Judge<'_>) {
    let leaders = timeline::leaders(context.evidence);
    for period in context.faults.iter().filter(|period| period.fault.effect == Effect::OneWay) {
        judge.judged(1);
        let until = period.to_ns.unwrap_or(u64::MAX).min(period.from_ns + ONE_WAY_WINDOW_NS);
        let changes = leaders.iter().filter(|(t_ns, ..)| period.from_ns < *t_ns && *t_ns <= until).count();
        if changes > 2 {
            let line = judge.line(period.at);
            judge.invalid(format!("L6: {line}: {changes} changes of leader while a node was cut off one way"));
        }
    }
}
