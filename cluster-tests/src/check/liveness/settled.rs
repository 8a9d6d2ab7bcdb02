//! L2 and L3: after faults are healed, jobs end, all nodes have the same state, and each node serves reads and writes.
//!
//! ```text
//! 10 s    the last fault ends
//! 11 s    submit job a, which runs for 1 s     ok
//! 25 s    job a ends                           <- it had to end by 22 s
//! ```
//!
//! Between two faults, this is judged only if there was enough time and a client tried. After the last fault, clients
//! must have tried.

use std::collections::{BTreeMap, HashSet};

use super::{Context, SETTLE_TIMEOUT_NS, queue, runnable};
use crate::{
    check::{
        Judge,
        observations::{self, Observations},
        timeline,
    },
    history::{Note, Op, Request},
};

/// L2: each job ends in time after the last fault.
pub(super) fn check_jobs_end(context: &Context<'_>, judge: &mut Judge<'_>) {
    // No deadline applies if the run ends with an active fault.
    let healed = context.healed();
    if healed.is_none() && !context.faults.is_empty() {
        return;
    }

    let observations = observations::observations(context.evidence);
    let full_periods = queue::full_periods(context);
    check_all_ended(context, &observations, judge);
    check_jobs_end_between_faults(context, &observations, &full_periods, judge);

    for (op, submit, acknowledged) in runnable(context.evidence) {
        // The deadline allows for the job's run time, and for the time that it waited while all slots were taken.
        let from = acknowledged.max(healed.unwrap_or(0));
        let slot_wait_ns = time_without_free_slot(context, &observations, &full_periods, op.key, from);
        let deadline = from + slot_wait_ns + SETTLE_TIMEOUT_NS + submit.run_ms.unwrap_or(0) * 1_000_000;
        let line = judge.line(op.invoked);

        let ended = observations::first_end(&observations, op.key);
        match ended.map(|observation| (observation, context.evidence.record(observation.at).t_ns)) {
            Some((_, t_ns)) if t_ns <= deadline => judge.judged(1),
            Some((observation, t_ns)) => {
                judge.judged(1);
                let late_ms = (t_ns - deadline) / 1_000_000;
                let text = format!("job {} ended {late_ms} ms too late", op.key);
                judge.invalid(format!("L2: {line}, {}: {text}", judge.line(observation.at)));
            }
            None if context.end_ns < deadline => {
                judge.unknown(format!("L2: {line}: the history ends before job {} had to end", op.key));
            }
            None => {
                judge.judged(1);
                judge.invalid(format!("L2: {line}: job {} never ended", op.key));
            }
        }
    }
}

/// How long a job waited for its first attempt after `from` because all slots were taken. That time is excused: a job
/// that holds a slot for too long gets a finding of its own.
fn time_without_free_slot(
    context: &Context<'_>,
    observations: &Observations<'_>,
    full: &[(u64, u64)],
    job: &str,
    from: u64,
) -> u64 {
    let placed = observations::first_not_pending(observations, job);
    let until = placed.map_or(context.end_ns, |observation| context.evidence.record(observation.at).t_ns);
    full.iter().map(|(begin, end)| (*end).min(until).saturating_sub((*begin).max(from))).sum()
}

/// L2 between faults: a runnable job must end by its deadline, if the cluster stays healthy for that long.
fn check_jobs_end_between_faults(
    context: &Context<'_>,
    observations: &Observations<'_>,
    full_periods: &[(u64, u64)],
    judge: &mut Judge<'_>,
) {
    for (op, submit, acknowledged_ns) in runnable(context.evidence) {
        // The clock starts at the acknowledgement or the healing, whichever is later. The job gets its run time, the
        // settle timeout, and the time in which no slot was free.
        let deadline = |healed_ns: u64| {
            let from_ns = acknowledged_ns.max(healed_ns);
            let queued_ns = time_without_free_slot(context, observations, full_periods, op.key, from_ns);
            let run_ns = submit.run_ms.unwrap_or(0) * 1_000_000;
            from_ns + queued_ns + SETTLE_TIMEOUT_NS + run_ns
        };

        // Judge the job in the first healthy period that lasts beyond its deadline. The caller judges the final period.
        let is_long_enough = |&&(healed, until): &&(u64, u64)| until != u64::MAX && deadline(healed) < until;
        let Some(&(healed, _)) = context.heals.iter().find(is_long_enough) else { continue };

        judge.judged(1);
        let ended = observations::first_end(observations, op.key);
        if ended.is_none_or(|observation| context.evidence.record(observation.at).t_ns > deadline(healed)) {
            let line = judge.line(op.invoked);
            let deadline_ns = deadline(healed);
            judge.invalid(format!("L2: {line}: job {} had not ended by {deadline_ns}, and there was no fault", op.key));
        }
    }
}

/// L2: when the run has settled, all jobs have ended, also those whose submission was never answered or whose worker is
/// gone.
fn check_all_ended(context: &Context<'_>, observations: &Observations<'_>, judge: &mut Judge<'_>) {
    let is_last = |note: &Note| matches!(note, Note::Inventory(inventory) if !inventory.busy);
    let settled = context.evidence.notes().find(|(_, note)| is_last(note));
    let Some((settled, _)) = settled else { return };
    for (job, observations) in observations {
        judge.judged(1);
        if !observations.iter().any(|observation| observation.status.state.is_terminal())
            && let Some(last) = observations.last()
        {
            let lines = judge.lines(last.at, settled);
            judge.invalid(format!("L2: {lines}: job {job} is {} when all has settled", last.status));
        }
    }
}

/// L3: after each healing, every member serves writes and reads in time. After the last one, all have the same state.
pub(super) fn check_recovery(context: &Context<'_>, judge: &mut Judge<'_>) {
    let Some(healed) = context.healed() else { return };
    judge.judged(1);
    check_same_state(context, judge, healed);

    let deadline_ns = context.evidence.run().deadline_ms * 1_000_000;
    for &(healed, next) in context.heals.iter().filter(|(healed, next)| next - healed > SETTLE_TIMEOUT_NS) {
        // Between two faults, a node is blamed only for requests that leave it a full request timeout before the bound.
        // After the last fault, every request within the bound counts.
        let is_last = next == u64::MAX;
        let asked_by = healed + if is_last { SETTLE_TIMEOUT_NS } else { SETTLE_TIMEOUT_NS.saturating_sub(deadline_ns) };

        // Take the members at the end of the bound, when a replaced node is recorded under its new id.
        for &node in timeline::members_at(context.evidence, healed + SETTLE_TIMEOUT_NS).unwrap_or_default() {
            check_node_serves(context, judge, node, (healed, asked_by), is_last);
        }
    }
}

/// All members report the same state within `SETTLE_TIMEOUT_NS` after the faults were healed.
fn check_same_state(context: &Context<'_>, judge: &mut Judge<'_>, healed: u64) {
    let polls = context.polls_within(healed, healed + SETTLE_TIMEOUT_NS);
    let mut nodes_by_state: BTreeMap<_, HashSet<u64>> = BTreeMap::new();
    for polled in polls.filter(|polled| !polled.poll.hash.is_empty()) {
        nodes_by_state.entry(polled.state()).or_default().insert(polled.node);
    }

    if nodes_by_state.is_empty() {
        judge.unknown(format!("L3: no poll shows a node's state within 10 s after faults were healed at {healed}"));
    } else if !nodes_by_state.values().any(|nodes| context.members.iter().all(|node| nodes.contains(node))) {
        judge.invalid(format!("L3: 10 s after faults were healed at {healed} the nodes never had one state"));
    }
}

/// A new write and a new read succeed on a node, if a client tried them in time.
fn check_node_serves(
    context: &Context<'_>,
    judge: &mut Judge<'_>,
    node: u64,
    (healed, asked_by): (u64, u64),
    is_last: bool,
) {
    let bound = healed + SETTLE_TIMEOUT_NS;
    let is_at_node = |op: &Op<'_>| op.node == Some(node) && healed <= op.from_ns;
    let is_write = |op: &Op<'_>| matches!(op.request, Request::Submit(_));
    let is_read = |op: &Op<'_>| matches!(op.request, Request::Get(how) | Request::List(how) if !how.stale);

    for (kind, is_of_kind) in [("write", &is_write as &dyn Fn(&Op<'_>) -> bool), ("read", &is_read)] {
        let requests: Vec<_> = context.evidence.ops().filter(|op| is_at_node(op) && is_of_kind(op)).collect();
        // Any successful request shows that the node serves. The node is blamed only if it got a request by `asked_by`.
        let served_at = requests.iter().filter(|op| op.reply().is_some()).filter_map(|op| op.to_ns).min();
        match requests.iter().rfind(|op| op.from_ns <= asked_by) {
            None if is_last => judge.unknown(format!("L3: no client tried a new {kind} on node {node} after {healed}")),
            Some(last) if served_at.is_none_or(|at| at > bound) => {
                let line = judge.line(last.invoked);
                let late_ns = served_at.or_else(|| replaced_at(context, node)).and_then(|at| at.checked_sub(bound));
                judge.late(late_ns, format!("L3: {line}: no fresh {kind} passes on node {node} 10 s after {healed}"));
            }
            None | Some(_) => {}
        }
    }
}

/// The time at which a replaced node left the list of members. Until then, clients have no address for it.
fn replaced_at(context: &Context<'_>, node: u64) -> Option<u64> {
    let members = context.evidence.notes().filter_map(|(at, note)| match note {
        Note::Cluster(members) => Some((at, members.nodes.contains(&node))),
        _ => None,
    });
    let (at, _) = members.skip_while(|(_, is_member)| !is_member).find(|(_, is_member)| !is_member)?;
    Some(context.evidence.record(at).t_ns)
}
