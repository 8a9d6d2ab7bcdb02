//! L7: a node without a majority says so in time, and serves nothing that needs a majority.

use super::{Context, SECOND};
use crate::{
    check::{Judge, observations, timeline::FaultPeriod},
    history::{Body, Effect, Op, Outcome, Request},
};

/// How long a client may take to notice that its deadline is over.
const DEADLINE_MARGIN_NS: u64 = SECOND / 2;
/// How long clients may keep using a connection that broke when a node was unplugged. TCP repeats lost packets ever
/// more rarely.
const DETECTION_TIMEOUT_NS: u64 = 10 * SECOND;
/// A node that has just been cut off may still have the consent of its majority. A node that is reconnected has a
/// majority shortly before the end of the fault is recorded.
const FAULT_MARGIN_NS: u64 = SECOND;

pub(super) fn check(context: &Context<'_>, judge: &mut Judge<'_>) {
    let within = context.evidence.run().deadline_ms * 1_000_000;
    let cut_off = context.faults.iter().filter(|period| !period.fault.minority.is_empty());
    for period in cut_off {
        let to_ns = period.to_ns.unwrap_or(u64::MAX);
        let mut any = false;
        let asked = |op: &Op<'_>| {
            let there = op.node.is_some_and(|node| period.fault.minority.contains(&node));
            let has_deadline = !matches!(op.request, Request::Result(_));
            there
                && has_deadline
                && !is_starting(context, op)
                && period.from_ns < op.from_ns
                && op.from_ns.saturating_add(within + DEADLINE_MARGIN_NS) < to_ns
        };
        check_nothing_is_served(context, period, judge);
        for op in context.evidence.ops().filter(asked) {
            any = true;
            judge.judged(1);
            let line = judge.line(op.returned.unwrap_or(op.invoked));
            let took = op.to_ns.map(|to| to - op.from_ns);
            if took.is_none_or(|took| took > within + DEADLINE_MARGIN_NS) {
                judge.late(
                    took.map(|took| took - within),
                    format!("L7: {line}: {} on a node without a majority was not answered in time", op.request.name()),
                );
            } else if !is_clear_answer(context, &op) && !was_unplugged(context, &op) && !was_delayed(context, &op) {
                judge.invalid(format!(
                    "L7: {line}: {} on a node without a majority got no clear error",
                    op.request.name()
                ));
            }
        }
        if !any && to_ns.saturating_sub(period.from_ns) > 2 * (within + DEADLINE_MARGIN_NS) {
            judge.unknown(format!("L7: {}: nobody asked a node without a majority", judge.line(period.at)));
        }
    }
}

/// The node answers no request that needs a majority.
fn check_nothing_is_served(context: &Context<'_>, cut_off: &FaultPeriod<'_>, judge: &mut Judge<'_>) {
    let until = cut_off.to_ns.unwrap_or(u64::MAX);
    let within = |op: &Op<'_>| {
        cut_off.from_ns + FAULT_MARGIN_NS < op.from_ns
            && op.to_ns.is_some_and(|to_ns| to_ns.saturating_add(FAULT_MARGIN_NS) < until)
    };
    let there = |op: &Op<'_>| op.node.is_some_and(|node| cut_off.fault.minority.contains(&node));
    // A node may answer calls of agents and of removed parties from its own knowledge.
    let needs_majority = |op: &Op<'_>| {
        observations::is_linearizable(op.request) && !matches!(op.request, Request::Call(_) | Request::Result(_))
    };
    for op in context.evidence.ops().filter(|op| op.reply().is_some() && there(op) && within(op) && needs_majority(op))
    {
        let line = judge.line(op.returned.unwrap_or(op.invoked));
        judge.invalid(format!("L7: {line}: {} was served by a node without a majority", op.request.name()));
    }
}

/// Whether the node had been started and not yet answered a poll. It does not listen then.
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

/// Whether the request or its answer may have been on its way for longer than a node allows for.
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
