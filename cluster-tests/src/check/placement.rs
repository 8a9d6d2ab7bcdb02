//! S7 and S14: an attempt runs on the worker to which it was scheduled, and every node says so.
//!
//! ```text
//! event         attempt 1 of job a is scheduled on worker v
//! get job a     ok: attempt 1 is on worker w   <- the nodes disagree
//! ```
//!
//! - A read lists all attempts of a job, from the first to the newest.
//! - All reads and events name the same worker for an attempt.
//! - An attempt in a read was scheduled at or before the position of the read. This is checked if the log of events is
//!   known from its beginning.
//! - Constraints hold: a reserved worker gets only the jobs that ask for its label, and these get no other worker.

use std::collections::{BTreeMap, HashMap};

use super::{Judge, events::EventLog};
use crate::history::{Body, EventPosition, Evidence, JobView, Note, RecordIndex, Reply, Request, Submit};

/// The worker of each attempt, and the record that first named it.
type Workers<'a> = HashMap<(&'a str, u32), (&'a str, RecordIndex)>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let log = EventLog::of(evidence);

    // Collect the worker and the log position of each attempt from the events.
    let mut workers = Workers::new();
    let mut scheduled: HashMap<(&str, u32), EventPosition> = HashMap::new();
    for received in log.events.values().filter(|received| received.event.kind == "job_scheduled") {
        judge.judged(1);
        let attempt = (received.job, received.event.attempt);
        scheduled.entry(attempt).or_insert(received.event.at);
        check_same_worker(judge, &mut workers, attempt, (&received.event.worker, received.at));
    }

    if check_reserved_workers(evidence, judge, &log) > 0 {
        judge.judged_promise("S14");
    }

    // The position up to which the log of events is known from its beginning.
    let known_through = log.covered().first().filter(|(from, _)| *from == EventPosition::default()).map(|(_, to)| *to);
    for (at, record) in evidence.records() {
        let (Body::Ok(Reply::Get(view)) | Body::Note(Note::Watched(view))) = &record.body else { continue };
        judge.judged(view.attempts.len());
        if matches!(record.body, Body::Ok(_)) {
            check_attempt_list(judge, at, &record.key, view);
        }

        // Each attempt in a read must name the same worker as all other records, and must have been scheduled by then.
        for attempt in &view.attempts {
            let id = (record.key.as_str(), attempt.number);
            check_same_worker(judge, &mut workers, id, (&attempt.worker, at));
            if let Some(index) = record.index
                && known_through.is_some_and(|through| (index, u32::MAX) <= through)
                && scheduled.get(&id).is_none_or(|position| position.0 > index)
            {
                let text = format!("attempt {} of job {} is there at {index}", id.1, id.0);
                judge.invalid(format!("{}: {text}, and no stream tells that it was scheduled", judge.line(at)));
            }
        }
    }

    if judge.judged > 0 {
        judge.judged_promise("S7");
    }
}

/// A read lists all attempts of the job.
fn check_attempt_list(judge: &mut Judge<'_>, at: RecordIndex, job: &str, view: &JobView) {
    let numbers: Vec<u32> = view.attempts.iter().map(|attempt| attempt.number).collect();
    if view.state.is_some() && !numbers.iter().copied().eq(1..=view.attempt) {
        let text = format!("job {job} stands in attempt {}, and its attempts are {numbers:?}", view.attempt);
        judge.invalid(format!("{}: {text}", judge.line(at)));
    }
}

/// All records name the same worker for an attempt.
fn check_same_worker<'a>(
    judge: &mut Judge<'_>,
    workers: &mut Workers<'a>,
    attempt: (&'a str, u32),
    named: (&'a str, RecordIndex),
) {
    let (worker, at) = named;
    let (known, before) = *workers.entry(attempt).or_insert(named);
    if known != worker {
        let text = format!("attempt {} of job {} is with workers {known:?} and {worker:?}", attempt.1, attempt.0);
        judge.invalid(format!("{}, {}: {text}", judge.line(before), judge.line(at)));
    }
}

/// Reserved jobs run on reserved workers, and no other jobs do. Returns the number of attempts that were checked.
fn check_reserved_workers(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>) -> usize {
    let mut checked = 0;
    let submissions = evidence.ops().filter_map(|op| match op.request {
        Request::Submit(submit) => Some((op.key, submit)),
        _ => None,
    });
    let submissions: HashMap<&str, &Submit> = submissions.collect();

    let workers = evidence.notes().filter_map(|(at, note)| match note {
        Note::Worker(capacity) => Some((evidence.record(at).key.as_str(), capacity.reserved)),
        _ => None,
    });
    let workers: HashMap<&str, bool> = workers.collect();

    // All jobs of a reserved worker have the same payload, which is the value of the worker's label.
    let mut first_payloads: BTreeMap<&str, (&str, RecordIndex)> = BTreeMap::new();
    for received in log.events.values().filter(|received| received.event.kind == "job_scheduled") {
        let worker = received.event.worker.as_str();
        let (Some(submit), Some(&is_reserved)) = (submissions.get(received.job), workers.get(worker)) else { continue };
        checked += 1;

        let line = judge.line(received.at);
        if submit.needs.reserved != is_reserved {
            let [job_kind, worker_kind] =
                [submit.needs.reserved, is_reserved].map(|reserved| if reserved { "reserved" } else { "ordinary" });
            judge.invalid(format!(
                "{line}: the {job_kind} job {} is given to the {worker_kind} worker {worker}",
                received.job
            ));
        } else if is_reserved {
            let (payload, before) = *first_payloads.entry(worker).or_insert((&submit.payload, received.at));
            if payload != submit.payload {
                let lines = format!("{}, {line}", judge.line(before));
                let text =
                    format!("worker {worker} was made for {payload:?}, and is given a job of {:?}", submit.payload);
                judge.invalid(format!("{lines}: {text}"));
            }
        }
    }
    checked
}
