//! S15: after the removal of an identity is acknowledged, none of its calls is served. S17: a removal that failed
//! removes nobody.
//!
//! ```text
//! remove agent w              ok
//! agent w registers           ok               <- it had to be refused
//! ```
//!
//! Clients record only calls that need an entry in the log, and calls to nodes that have certainly applied the removal.
//! The events must agree: a removed worker gets no job and opens no session, and a drained worker gets no job until it
//! is undrained or registers again.

use std::collections::HashMap;

use super::{
    Judge,
    events::{EventLog, ReceivedEvent},
    timeline,
};
use crate::{
    history::{Evidence, Op, Outcome, RecordIndex, Reply, Request},
    nemesis::REINSTALL,
};

/// Error codes for callers that have been removed: the first comes from the check of certificates, the second from the
/// log.
const REVOKED_CODES: [&str; 2] = ["revoked", "removed"];

/// The RPC with which an agent asks to get no more jobs.
const DRAIN: &str = "WorkerAgentService/UpdateWorkerStatus";

/// Identities (`role/id`) with the operation that removed them.
type Removals<'a> = HashMap<&'a str, Op<'a>>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let removals = first_removals(evidence);
    judge.judged(removals.len());
    check_calls(evidence, judge, &removals);
    check_refusals(evidence, judge);

    let log = EventLog::of(evidence);
    check_results(evidence, judge, &log, &removals);
    check_worker_events(evidence, judge, &log);
}

/// The removal of each identity that was acknowledged first.
fn first_removals(evidence: &Evidence) -> Removals<'_> {
    let mut removals = Removals::new();
    for op in evidence.ops().filter(|op| matches!(op.reply(), Some(Reply::Revoke))) {
        let first = removals.entry(op.key).or_insert(op);
        if op.to_ns < first.to_ns {
            *first = op;
        }
    }
    removals
}

/// No call is served that was sent after the removal of its caller was acknowledged.
fn check_calls(evidence: &Evidence, judge: &mut Judge<'_>, removals: &Removals<'_>) {
    for op in evidence.ops().filter(|op| op.reply().is_some()) {
        if let Request::Call(call) = op.request
            && let Some(removal) = removals.get(op.key)
            && removal.precedes(&op)
        {
            let lines = judge.lines(removal.last_record(), op.last_record());
            let node = op.node.map_or_else(String::new, |node| format!(" by node {node}"));
            judge.invalid(format!("{lines}: {} was revoked, but its {} was served{node}", op.key, call.rpc));
        }
    }
}

/// The result of a job is not accepted from a worker that was removed meanwhile.
fn check_results(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>, removals: &Removals<'_>) {
    let scheduled = log.events.values().filter(|received| received.event.kind == "job_scheduled");
    let workers: HashMap<(&str, u32), &str> =
        scheduled.map(|received| ((received.job, received.event.attempt), received.event.worker.as_str())).collect();

    for op in evidence.ops() {
        let (Request::Result(result), Some(_)) = (op.request, op.reply()) else { continue };
        let worker = workers.get(&(op.key, result.attempt)).map(|worker| format!("agent/{worker}"));
        let revoked = worker.as_deref().and_then(|worker| removals.get(worker));
        if let Some(revoked) = revoked.filter(|revoked| revoked.precedes(&op)) {
            let lines = judge.lines(revoked.last_record(), op.last_record());
            judge.invalid(format!(
                "{lines}: {} was revoked, but its result of job {} was accepted",
                revoked.key, op.key
            ));
        }
    }
}

/// Checks the events about removed and drained workers. Each removal and drain must have been requested before.
fn check_worker_events(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>) {
    let requested = first_worker_requests(evidence);
    let mut removed: HashMap<&str, RecordIndex> = HashMap::new();
    let mut drained: HashMap<&str, RecordIndex> = HashMap::new();

    for &ReceivedEvent { at, job, event } in log.events.values() {
        let worker = event.worker.as_str();
        let kind = event.kind.as_str();
        let line = judge.line(at);
        let scheduled = kind == "job_scheduled";

        // A removed worker gets no job and no further worker event. A drained worker gets no job.
        if let Some(since) = removed.get(worker).filter(|_| scheduled || kind.starts_with("worker_")) {
            let since = judge.line(*since);
            judge.invalid(format!("{since}, {line}: worker {worker} was removed, and {kind} is told of it after that"));
        }
        if let Some(since) = drained.get(worker).filter(|_| scheduled) {
            let since = judge.line(*since);
            judge.invalid(format!("{since}, {line}: worker {worker} was drained, and got job {job}"));
        }

        // Track which workers are removed or drained.
        match kind {
            "worker_removed" => removed.insert(worker, at),
            "worker_drained" => drained.insert(worker, at),
            // A new session cancels a drain that the agent requested itself. Events do not name the requester, so the
            // checker assumes that a new session cancels every drain.
            "worker_undrained" | "worker_registered" => drained.remove(worker),
            _ => None,
        };

        // A request must precede each removal and each drain.
        if ["worker_removed", "worker_drained"].contains(&kind) {
            judge.judged(1);
            if requested.get(&(worker, kind)).is_none_or(|requested_ns| evidence.record(at).t_ns < *requested_ns) {
                judge.invalid(format!("{line}: {kind} is told of worker {worker}, and nobody asked for it"));
            }
        }
    }
}

/// When the removal or the drain of each worker was first requested, by the worker and the kind of the resulting event.
fn first_worker_requests(evidence: &Evidence) -> HashMap<(&str, &str), u64> {
    let mut requests = HashMap::new();
    for op in evidence.ops().filter(|op| !op.failed()) {
        let kind = match op.request {
            Request::Revoke => "worker_removed",
            Request::Call(call) if call.rpc == DRAIN => "worker_drained",
            _ => continue,
        };
        if let Some(worker) = op.key.strip_prefix("agent/") {
            requests.entry((worker, kind)).or_insert(op.from_ns);
        }
    }
    requests
}

/// An identity is refused as removed only if its removal was requested and may have taken effect by then.
fn check_refusals(evidence: &Evidence, judge: &mut Judge<'_>) {
    // For each identity: the earliest time at which it may have been removed.
    let mut removed: HashMap<String, u64> = HashMap::new();
    // A reinstalled node replaces the old member at its address, which counts as a removal of that member.
    for period in timeline::faults(evidence).0.iter().filter(|period| period.fault.kind == REINSTALL) {
        removed.extend(period.fault.nodes.iter().map(|node| (format!("node/{node}"), period.from_ns)));
    }
    for op in evidence.ops() {
        if matches!(op.request, Request::Revoke) && !op.failed() {
            let since = removed.entry(op.key.to_owned()).or_insert(op.from_ns);
            *since = op.from_ns.min(*since);
        }
    }

    // Compare each call that was refused as removed with that time.
    for op in evidence.ops() {
        let (Request::Call(call), Outcome::Fail(failure)) = (op.request, op.outcome) else { continue };
        let is_refused_as_removed =
            REVOKED_CODES.contains(&failure.code.as_str()) && failure.message.starts_with(&format!("{} ", op.key));
        let may_be_removed = removed.get(op.key).is_some_and(|since| op.to_ns.is_none_or(|answered| *since < answered));

        judge.judged(usize::from(is_refused_as_removed));
        if is_refused_as_removed && !may_be_removed {
            let line = judge.answer_line(&op);
            judge.invalid(format!(
                "{line}: {} was turned away as void, from {}, and nobody removed it",
                op.key, call.rpc
            ));
        }
    }
}
