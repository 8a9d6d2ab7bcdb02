//! S14: the attempts that are assigned to a worker fit its capacity, at every position of the log.
//!
//! ```text
//! worker w has one slot
//! event     job a is scheduled on w
//! event     job b is scheduled on w            <- job a has not ended
//! ```
//!
//! There is one exception: the scheduler may assign short jobs *ahead*, to wait in the agent. A worker that has ended
//! `MIN_ENDED_JOBS` jobs may get up to `MAX_AHEAD` more attempts than fit, if all its attempts need the same resources.
//! The agent's own tests show that it never runs more than fit.
//!
//! The checker replays the log of events from its beginning. An attempt holds what its job needs from `job_scheduled`
//! to `job_requeued` or `job_ended`. If the log of events is not complete, the verdict is unknown.
//!
//! Tasks of arrays have no events, but they count towards `MIN_ENDED_JOBS`. So clients record the attempts of each
//! task, and the checker counts such an attempt as ended right after its assignment. If a task has no such record, the
//! verdict is unknown. The slots of tasks are not counted, because the history does not show when they became free.

use std::collections::{HashMap, HashSet};

use super::{
    Judge,
    events::{EventLog, ReceivedEvent},
    flows,
};
use crate::history::{AttemptView, Capacity, Evidence, Flow, Note, RecordIndex, Request};

/// How many attempts a worker may be assigned beyond its slots.
const MAX_AHEAD: u64 = 64;
/// How many jobs a worker must have ended before it is assigned attempts beyond its slots.
const MIN_ENDED_JOBS: usize = 2;

/// The attempts of a worker, and the resources that they hold.
#[derive(Default)]
struct Worker<'a> {
    used: Capacity,
    attempts: HashMap<(&'a str, u32), (RecordIndex, Capacity)>,
    ended: usize,
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let log = EventLog::of(evidence);
    if log.events.is_empty() {
        return;
    }
    match log.covered()[..] {
        [((0, 0), _)] => {}
        [] => return judge.unknown("no stream of all events was read"),
        _ => return judge.unknown("what was read of the log of events does not begin with it, or has a hole"),
    }

    let tasks = task_attempts(evidence);
    if let Some(task) = released_tasks(evidence, &log).find(|task| !tasks.contains_key(task.as_str())) {
        return judge.unknown(format!("the history does not say where task {task} ran"));
    }
    let mut task_attempts: Vec<&AttemptView> = tasks.into_values().flatten().collect();
    task_attempts.sort_by_key(|attempt| attempt.fence);
    judge.remark(format!("attempts of tasks: {}", task_attempts.len()));

    replay(evidence, judge, &log, task_attempts);
}

/// Replays the events, and checks the load of a worker whenever it gets an attempt. `task_attempts` is sorted by fence.
fn replay(evidence: &Evidence, judge: &mut Judge<'_>, log: &EventLog<'_>, task_attempts: Vec<&AttemptView>) {
    let mut task_attempts = task_attempts.into_iter().peekable();
    let needs = needs(evidence);
    let capacities = capacities(evidence);
    let mut workers: HashMap<&str, Worker<'_>> = HashMap::new();

    for received in log.events.values() {
        let ReceivedEvent { at, job, event } = *received;

        // Tasks have no events, so each attempt of a task counts as ended right after its assignment.
        while let Some(attempt) = task_attempts.next_if(|attempt| attempt.fence < event.at.0) {
            workers.entry(&attempt.worker).or_default().ended += 1;
        }

        let attempt = (job, event.attempt);
        match event.kind.as_str() {
            "job_scheduled" => {
                judge.judged(1);
                let need = needs.get(job).copied().unwrap_or(Capacity { slots: 1, ..Capacity::default() });
                let worker = workers.entry(&event.worker).or_default();
                worker.take(attempt, at, need);
                match capacities.get(event.worker.as_str()) {
                    Some(capacity) if worker.may_be_ahead(*capacity) => {}
                    Some(capacity) => worker.judge(judge, &event.worker, *capacity, at),
                    None => judge.unknown(format!("{}: nobody says what {} can take", judge.line(at), event.worker)),
                }
            }
            "job_requeued" | "job_ended" => {
                if let Some(worker) = workers.get_mut(event.worker.as_str()) {
                    worker.give_back(attempt);
                    worker.ended += 1;
                }
            }
            _ => {}
        }
    }
}

fn needs(evidence: &Evidence) -> HashMap<&str, Capacity> {
    let submits = evidence.ops().filter_map(|op| match op.request {
        Request::Submit(submit) => Some((op.key, Capacity { slots: 1, ..submit.needs })),
        _ => None,
    });
    submits.collect()
}

/// The tasks that became runnable while clients followed the events: their array's dependency has a `job_ended` event.
/// Other tasks, such as those of a run's last flow, ran too late to affect the replay.
fn released_tasks<'a>(evidence: &'a Evidence, log: &EventLog<'a>) -> impl Iterator<Item = &'a String> {
    let ends = log.events.values().filter(|received| received.event.kind == "job_ended");
    let ended: HashSet<&str> = ends.map(|received| received.job).collect();

    flows::jobs(evidence).flat_map(move |(_, jobs)| match jobs {
        [before, _after, tasks @ ..] if ended.contains(before.as_str()) => tasks,
        _ => &[],
    })
}

/// The attempts of each task that a client has recorded.
fn task_attempts(evidence: &Evidence) -> HashMap<&str, &[AttemptView]> {
    let tasks = evidence.notes().filter_map(|(_, note)| match note {
        Note::Flow(Flow::TaskEnded { task, attempts }) => Some((task.as_str(), attempts.as_slice())),
        _ => None,
    });
    tasks.collect()
}

/// The largest capacity that each worker had. The log does not show when a capacity changed.
fn capacities(evidence: &Evidence) -> HashMap<&str, Capacity> {
    let mut has: HashMap<&str, Capacity> = HashMap::new();
    for (at, note) in evidence.notes() {
        if let Note::Worker(capacity) = note {
            let known = has.entry(&evidence.record(at).key).or_default();
            known.slots = known.slots.max(capacity.slots);
            known.cpu_millis = known.cpu_millis.max(capacity.cpu_millis);
            known.memory_mb = known.memory_mb.max(capacity.memory_mb);
        }
    }
    has
}

impl<'a> Worker<'a> {
    fn take(&mut self, attempt: (&'a str, u32), at: RecordIndex, need: Capacity) {
        self.give_back(attempt);
        self.attempts.insert(attempt, (at, need));
        self.used.slots += need.slots;
        self.used.cpu_millis += need.cpu_millis;
        self.used.memory_mb += need.memory_mb;
    }

    fn give_back(&mut self, attempt: (&'a str, u32)) {
        if let Some((_, need)) = self.attempts.remove(&attempt) {
            self.used.slots -= need.slots;
            self.used.cpu_millis -= need.cpu_millis;
            self.used.memory_mb -= need.memory_mb;
        }
    }

    /// Whether the worker may exceed its capacity, because the scheduler may have queued short jobs in its agent.
    fn may_be_ahead(&self, has: Capacity) -> bool {
        let mut needs = self.attempts.values().map(|(_, need)| need);
        let first = needs.next();
        self.ended >= MIN_ENDED_JOBS
            && self.used.slots <= has.slots + MAX_AHEAD
            && needs.all(|need| Some(need) == first)
    }

    fn judge(&self, judge: &mut Judge<'_>, worker: &str, has: Capacity, at: RecordIndex) {
        for (what, used, has) in [
            ("slots", self.used.slots, has.slots),
            ("cpu_millis", self.used.cpu_millis, has.cpu_millis),
            ("memory_mb", self.used.memory_mb, has.memory_mb),
        ] {
            if used > has {
                let mut held: Vec<_> = self.attempts.values().map(|(at, _)| *at).collect();
                held.sort_unstable();
                let held: Vec<_> = held.into_iter().map(|at| judge.line(at)).collect();
                let text = format!("{worker} has {has} {what} and holds {used}");
                judge.invalid(format!("{}: {text} ({})", judge.line(at), held.join(", ")));
            }
        }
    }
}
