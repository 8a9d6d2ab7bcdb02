//! L7: a node without a majority returns an error in time, and serves nothing that needs a majority.
//!
//! ```text
//! 10 s    node 3 is cut off from all others
//! 12 s    get job a at node 3     ok           <- the answer may be stale
//! ```

use super::{Context, SECOND};
use crate::{
    check::{Judge, observations, timeline::FaultPeriod},
    history::{Body, Effect, Op, Outcome, Request},
};

/// How long a client may take to notice that its deadline is over.
const DEADLINE_MARGIN_NS: u64 = SECOND / 2;
/// How long clients may keep using a connection that broke when a node was unplugged. TCP notices this late, because
/// its retransmissions back off.
const DETECTION_TIMEOUT_NS: u64 = 10 * SECOND;
/// Requests this close to the start or the end of a fault may be served. A node that has just been cut off may still
/// have a majority's confirmation, and a reconnected node has a majority shortly before the fault's end is recorded.
const FAULT_MARGIN_NS: u64 = SECOND;

pub(super) fn check(context: &Context<'_>, judge: &mut Judge<'_>) {
    for cut_off in context.faults.iter().filter(|period| !period.fault.minority.is_empty()) {
        check_nothing_is_served(context, cut_off, judge);
        check_errors(context, cut_off, judge);
    }
}

/// The node answers each request with a clear error before the deadline.
fn check_errors(context: &Context<'_>, cut_off: &FaultPeriod<'_>, judge: &mut Judge<'_>) {
    let deadline_ns = context.evidence.run().deadline_ms * 1_000_000;
    let allowed_ns = deadline_ns + DEADLINE_MARGIN_NS;
    let fault_end_ns = cut_off.to_ns.unwrap_or(u64::MAX);

    let is_judged = |op: &Op<'_>| {
        let is_at_minority = op.node.is_some_and(|node| cut_off.fault.minority.contains(&node));
        let has_deadline = !matches!(op.request, Request::Result(_));
        let is_during_fault = cut_off.from_ns < op.from_ns && op.from_ns.saturating_add(allowed_ns) < fault_end_ns;
        is_at_minority && has_deadline && is_during_fault && !is_starting(context, op)
    };
    let requests: Vec<_> = context.evidence.ops().filter(is_judged).collect();
    judge.judged(requests.len());

    // An unclear error is excused if a fault has broken or delayed the client's own connection.
    for op in &requests {
        let what = format!("L7: {}: {} on a node without a majority", judge.answer_line(op), op.request.name());
        let took_ns = op.to_ns.map(|to_ns| to_ns - op.from_ns);
        if took_ns.is_none_or(|took_ns| took_ns > allowed_ns) {
            judge.late(took_ns.map(|took_ns| took_ns - deadline_ns), format!("{what} was not answered in time"));
        } else if !is_clear_answer(context, op) && !was_unplugged(context, op) && !was_delayed(context, op) {
            judge.invalid(format!("{what} got no clear error"));
        }
    }

    // If the fault lasted long enough for a request, a client must have sent one.
    if requests.is_empty() && fault_end_ns.saturating_sub(cut_off.from_ns) > 2 * allowed_ns {
        judge.unknown(format!("L7: {}: nobody asked a node without a majority", judge.line(cut_off.at)));
    }
}

/// The node answers no request that needs a majority.
fn check_nothing_is_served(context: &Context<'_>, cut_off: &FaultPeriod<'_>, judge: &mut Judge<'_>) {
    let until = cut_off.to_ns.unwrap_or(u64::MAX);
    let is_during_fault = |op: &Op<'_>| {
        cut_off.from_ns + FAULT_MARGIN_NS < op.from_ns
            && op.to_ns.is_some_and(|to_ns| to_ns.saturating_add(FAULT_MARGIN_NS) < until)
    };
    let is_at_minority = |op: &Op<'_>| op.node.is_some_and(|node| cut_off.fault.minority.contains(&node));
    // A node may answer the calls of agents and of removed identities from its local state.
    let needs_majority = |op: &Op<'_>| {
        observations::is_linearizable(op.request) && !matches!(op.request, Request::Call(_) | Request::Result(_))
    };

    for op in context
        .evidence
        .ops()
        .filter(|op| op.reply().is_some() && is_at_minority(op) && is_during_fault(op) && needs_majority(op))
    {
        let line = judge.answer_line(&op);
        judge.invalid(format!("L7: {line}: {} was served by a node without a majority", op.request.name()));
    }
}

/// Whether the request was sent before the node's process had answered its first poll. The node may not have been
/// listening yet.
fn is_starting(context: &Context<'_>, op: &Op<'_>) -> bool {
    let of_node = || context.polls.iter().filter(|polled| Some(polled.node) == op.node);
    let next = of_node().find(|polled| polled.t_ns >= op.from_ns);
    next.is_some_and(|next| !of_node().any(|other| other.t_ns < op.from_ns && other.poll.start == next.poll.start))
}

/// Whether the client's connection to the node may have been broken, so that the request never arrived.
fn was_unplugged(context: &Context<'_>, op: &Op<'_>) -> bool {
    let breaks = |period: &&FaultPeriod<'_>| {
        period.fault.effect == Effect::Unplugged && op.node.is_some_and(|node| period.fault.nodes.contains(&node))
    };
    let detected =
        |period: FaultPeriod<'_>| period.to_ns.map_or(u64::MAX, |to| to.saturating_add(DETECTION_TIMEOUT_NS));
    context.faults.iter().filter(breaks).any(|period| period.from_ns < op.from_ns && op.from_ns < detected(*period))
}

/// Whether a fault may have delayed the request or its answer beyond the margin that nodes leave before a deadline.
fn was_delayed(context: &Context<'_>, op: &Op<'_>) -> bool {
    let overlaps = |period: &FaultPeriod<'_>| {
        op.to_ns.is_none_or(|to| period.from_ns < to) && period.to_ns.is_none_or(|to| op.from_ns < to)
    };
    context.faults.iter().any(|period| period.fault.effect == Effect::Delayed && overlaps(period))
}

/// Whether the answer is an error of the product, whose codes are in lower case. Errors of the transport are not clear.
/// [`check_nothing_is_served`] judges answers that are not errors.
fn is_clear_answer(context: &Context<'_>, op: &Op<'_>) -> bool {
    if matches!(op.outcome, Outcome::Ok(_)) {
        return true;
    }
    let answer = op.returned.map(|at| &context.evidence.record(at).body);
    let Some(Body::Fail(failure) | Body::Info(failure)) = answer else { return false };
    !failure.message.is_empty() && !failure.code.is_empty() && !failure.code.contains(|c: char| c.is_ascii_uppercase())
}
