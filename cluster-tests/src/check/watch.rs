//! S10: a stream of events delivers exactly the events that match its filter, in order and once each, also when it is
//! resumed on another node.
//!
//! ```text
//! stream A gets     the events at 5, 6 and 7
//! stream B gets     the events at 5 and 7      <- it has missed one
//! ```
//!
//! The checker puts the log of events together from all streams. Up to the position for which a stream claims to be
//! complete, it must have delivered every event of that log that matches its filter, and nothing else.
//!
//! Streams stay open until the history ends. So each event that is known `MAX_STREAM_LAG_NS` before the end must have arrived by
//! then. An event is known if
//!
//! - another stream delivered it;
//! - its cause was acknowledged: a submission, a cancel, or the removal of a worker;
//! - a read shows its effect: each attempt was scheduled, a job that runs or has succeeded was started, and a job that
//!   has ended has an event of its end.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    ops::Bound::{Excluded, Included},
};

use super::{
    Judge,
    events::{EventLog, MAX_STREAM_LAG_NS, ReceivedEvent, Subscription},
    observations,
};
use crate::history::{Body, Event, EventPosition, Evidence, JobState, JobView, RecordIndex, Reply, Request, Subscribe};

type Events<'a> = BTreeMap<EventPosition, ReceivedEvent<'a>>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let log = EventLog::of(evidence);
    for at in &log.orphans {
        judge.unknown(format!("{}: an event of a stream that never began", judge.line(*at)));
    }

    let mut by_job: HashMap<&str, Events<'_>> = HashMap::new();
    for (position, received) in &log.events {
        by_job.entry(received.job).or_default().insert(*position, *received);
    }

    check_streams(evidence, judge, &log, &by_job);
    check_operations(evidence, judge, &log, &by_job);
}

/// Whether streams had enough time to deliver an event that was known at `t_ns`.
fn is_due(t_ns: u64, history_end_ns: u64) -> bool {
    t_ns.saturating_add(MAX_STREAM_LAG_NS) <= history_end_ns
}

/// Checks that no stream misses an event that matches its filter and that any other stream has delivered.
fn check_streams(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>, by_job: &HashMap<&str, Events<'_>>) {
    let end_ns = evidence.end_ns();

    // Find the last event that was known early enough for every stream to deliver it before the history ended.
    let last_due = log.events.iter().rfind(|(_, received)| is_due(evidence.record(received.at).t_ns, end_ns));
    let last_due = last_due.map_or_default(|(position, _)| *position);

    let process = |subscription: &Subscription<'_>| evidence.record(subscription.at).proc;
    let last_subscriptions: HashMap<u32, RecordIndex> =
        log.subscriptions.iter().map(|subscription| (process(subscription), subscription.at)).collect();

    let no_events = Events::new();
    for subscription in &log.subscriptions {
        judge.judged(subscription.events.len());
        check_same_events(judge, log, subscription);
        check_order(judge, subscription);

        // A stream about one job is compared with the events of this job only. This keeps many such streams cheap.
        let events = match &subscription.filter.job {
            Some(job) => by_job.get(job.as_str()).unwrap_or(&no_events),
            None => &log.events,
        };
        // If the stream was resumed later, the next subscription delivers the rest.
        let was_resumed = last_subscriptions[&process(subscription)] != subscription.at;
        let through = if was_resumed { subscription.through } else { subscription.through.max(last_due) };
        check_complete(judge, events, subscription, through);
    }
}

/// Compares the events with the answers to operations. This finds an event that every stream has missed.
fn check_operations(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    log: &EventLog<'_>,
    by_job: &HashMap<&str, Events<'_>>,
) {
    let end_ns = evidence.end_ns();
    let due = evidence.ops().filter(|op| op.reply().is_some() && op.to_ns.is_some_and(|t_ns| is_due(t_ns, end_ns)));
    let last_due_index = due.filter_map(|op| op.position).map(|(_, index)| index).max().unwrap_or(0);

    // Streams stay open, so they must cover every position that was acknowledged early enough.
    let mut covered = log.covered();
    if let Some((_, to)) = covered.last_mut() {
        *to = (*to).max((last_due_index, u32::MAX));
    }
    check_submissions(evidence, judge, log, &covered);

    // Streams may have missed what happened before they began. So these checks need streams from the first event on.
    if let Some((_, to)) = covered.first().filter(|(from, _)| *from == EventPosition::default()) {
        check_reads(evidence, judge, by_job, *to);
        check_removals(evidence, judge, log, *to);
        check_cancels(evidence, judge, by_job, *to);
    }
}

/// All streams deliver the same event at a position.
fn check_same_events(judge: &mut Judge<'_>, log: &EventLog<'_>, subscription: &Subscription<'_>) {
    for received in &subscription.events {
        let first = &log.events[&received.event.at];
        if (first.job, first.event) != (received.job, received.event) {
            let lines = judge.lines(first.at, received.at);
            let text = format!("two events at {}", display(received.event.at));
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// Events arrive in order and once each, and only if they match the filter.
fn check_order(judge: &mut Judge<'_>, subscription: &Subscription<'_>) {
    let mut last = (subscription.after, subscription.at);
    for received in &subscription.events {
        let Event { at, kind, .. } = received.event;
        let lines = || judge.lines(last.1, received.at);
        if *at <= last.0 {
            let how = if *at == last.0 { "again, or before it was asked for" } else { "out of order" };
            judge.invalid(format!("{}: {kind} at {} came {how}, after {}", lines(), display(*at), display(last.0)));
        }
        if !matches(subscription.filter, received) {
            let text = format!("{kind} of {:?} was not asked for", received.job);
            judge.invalid(format!("{}, {}: {text}", judge.line(subscription.at), judge.line(received.at)));
        }
        last = (*at, received.at);
    }

    for (said, at) in &subscription.late {
        let lines = judge.lines(*said, *at);
        judge.invalid(format!("{lines}: an event came although the stream had looked beyond it"));
    }
}

/// The stream has delivered all matching events after its beginning and up to `through`.
fn check_complete(judge: &mut Judge<'_>, events: &Events<'_>, subscription: &Subscription<'_>, through: EventPosition) {
    if subscription.after >= through {
        return;
    }
    let received: HashSet<EventPosition> = subscription.events.iter().map(|received| received.event.at).collect();
    for (at, missed) in events.range((Excluded(subscription.after), Included(through))) {
        if matches(subscription.filter, missed) && !received.contains(at) {
            let lines = judge.lines(subscription.at, missed.at);
            let text = format!("the stream misses {} of {:?} at {}", missed.event.kind, missed.job, display(*at));
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// Each acknowledged submission has an event, if a stream covers its position.
fn check_submissions(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    log: &EventLog<'_>,
    covered: &[(EventPosition, EventPosition)],
) {
    for op in evidence.ops() {
        let (Some(Reply::Submit(done)), Some((_, index))) = (op.reply(), op.position) else { continue };
        let is_covered = covered.iter().any(|(from, to)| from.0 < index && (index, u32::MAX) <= *to);
        let mut of_entry = log.events.range((index, 0)..=(index, u32::MAX)).map(|(_, received)| received);
        let received = of_entry.any(|received| received.job == done.job && received.event.kind == "job_submitted");
        if is_covered && !received && !done.existing {
            let at = judge.answer_line(&op);
            judge.invalid(format!("{at}: job {} was submitted at {index}, and no stream tells it", done.job));
        }
    }
}

/// Each state that a read shows is explained by events, if streams cover the position of the read.
fn check_reads(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    by_job: &HashMap<&str, Events<'_>>,
    covered_through: EventPosition,
) {
    let mut missed: BTreeSet<(&str, &str)> = BTreeSet::new();
    for (at, record) in evidence.records() {
        let (Body::Ok(Reply::Get(view)), Some(index)) = (&record.body, record.index) else { continue };
        let JobView { state: Some(state), attempt, .. } = view else { continue };
        if (index, u32::MAX) > covered_through {
            continue;
        }

        let events = by_job.get(record.key.as_str()).into_iter().flat_map(|events| events.range(..=(index, u32::MAX)));
        let events_so_far: Vec<&Event> = events.map(|(_, received)| received.event).collect();
        let scheduled: BTreeSet<u32> =
            events_so_far.iter().filter(|event| event.kind == "job_scheduled").map(|event| event.attempt).collect();
        let has_event = |kind: &str| events_so_far.iter().any(|event| event.kind == kind && event.attempt == *attempt);

        // Find the first step towards the job's state that has no event.
        let missing_step = if !(1..=*attempt).all(|number| scheduled.contains(&number)) {
            "was scheduled"
        } else if matches!(state, JobState::Running | JobState::Succeeded) && !has_event("job_started") {
            "was started"
        } else if state.is_terminal() && !has_event("job_ended") {
            "has ended"
        } else {
            continue;
        };

        if missed.insert((&record.key, missing_step)) {
            let text = format!("job {} is {state:?} in attempt {attempt} at {index}", record.key);
            judge.invalid(format!("{}: {text}, and no stream tells that it {missing_step}", judge.line(at)));
        }
    }
}

/// Each acknowledged removal of a worker has an event.
fn check_removals(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>, to: EventPosition) {
    let removed = log.events.values().filter(|received| received.event.kind == "worker_removed");
    let removed: HashMap<&str, EventPosition> =
        removed.map(|received| (received.event.worker.as_str(), received.event.at)).collect();
    for op in evidence.ops() {
        let (Request::Revoke, Some(_), Some((_, index))) = (op.request, op.reply(), op.position) else { continue };
        let Some(worker) = op.key.strip_prefix("agent/").filter(|_| (index, u32::MAX) <= to) else { continue };
        if removed.get(worker).is_none_or(|position| position.0 > index) {
            let at = judge.answer_line(&op);
            judge.invalid(format!("{at}: worker {worker} was removed at {index}, and no stream tells it"));
        }
    }
}

/// Each acknowledged cancel has an event. If a cancel was refused because the job had ended, that end has an event.
fn check_cancels(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    by_job: &HashMap<&str, Events<'_>>,
    covered_through: EventPosition,
) {
    let end_ns = evidence.end_ns();
    for op in evidence.ops().filter(|op| matches!(op.request, Request::Cancel)) {
        let events = by_job.get(op.key).into_iter().flatten();
        let mut kinds = events.map(|(position, received)| (position.0, received.event.kind.as_str()));
        let in_time = op.to_ns.is_some_and(|t_ns| is_due(t_ns, end_ns));

        let text = match (op.reply(), op.position) {
            (Some(_), Some((_, index))) if (index, u32::MAX) <= covered_through => {
                let is_cancel_event = |(at, kind)| at <= index && ["job_cancel_requested", "job_ended"].contains(&kind);
                (!kinds.any(is_cancel_event)).then(|| format!("was cancelled at {index}, and no stream tells it"))
            }
            _ if observations::refused_as_ended(&op).is_some() && in_time => {
                let ended = kinds.any(|(_, kind)| kind == "job_ended");
                (!ended).then(|| "could not be cancelled any more, and no stream tells its end".to_owned())
            }
            _ => None,
        };

        if let Some(text) = text {
            judge.invalid(format!("{}: job {} {text}", judge.answer_line(&op), op.key));
        }
    }
}

fn matches(filter: &Subscribe, received: &ReceivedEvent<'_>) -> bool {
    let of_job = filter.job.as_deref().is_none_or(|job| job == received.job);
    let of_worker = filter.worker.as_deref().is_none_or(|worker| worker == received.event.worker);
    of_job
        && of_worker
        && (filter.kinds.is_empty() || filter.kinds.iter().any(|kind| is_kind_or_group(&received.event.kind, kind)))
}

/// Whether a kind of event is the wanted one or belongs to the wanted group.
fn is_kind_or_group(kind: &str, wanted: &str) -> bool {
    kind == wanted || group(kind) == wanted
}

fn group(kind: &str) -> &str {
    match kind.split('_').next().unwrap_or(kind) {
        "attempt" | "jobs" => "job",
        "cluster" | "feature" => "node",
        group => group,
    }
}

fn display((index, offset): EventPosition) -> String {
    format!("{index}.{offset}")
}
