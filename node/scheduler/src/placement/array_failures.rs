//! Keeps an array away from workers on which its tasks fail quickly. A broken worker is always free, so it would
//! otherwise get most tasks. Other jobs are not affected.
//!
//! ```text
//! used ── 3 quick failures, or 10 after a recent success ──► avoided ── backoff ──► one task on trial
//!   ▲                                                           ▲───── it fails: twice the backoff ──┤
//!   └────────────────────────── it succeeds, or runs for a minute ───────────────────────────────────┘
//! ```
//!
//! An array avoids workers only while its tasks run on another one. So an array that fails everywhere still ends.
//!
//! The leader tracks an array from its first quick failure, and reads what happened before from its newest tasks. A
//! new leader does the same for the arrays that run.

use hodei_state::{
    State,
    array::task_id,
    ids::{JobId, Millis, WorkerId},
    job::{Attempt, QUICK_FAILURE_MS},
};
use imbl::{OrdMap, OrdSet};

use crate::placement::demand::UnfitWorkers;

/// After this many tasks have failed quickly on a worker, their array avoids it.
const MAX_FAILURES: usize = 3;
/// Replaces [`MAX_FAILURES`] if a task has succeeded on the worker within [`RECENT_SUCCESS_MS`].
const MAX_FAILURES_AFTER_SUCCESS: usize = 10;
const RECENT_SUCCESS_MS: u64 = 300_000;
const FIRST_BACKOFF_MS: u64 = 60_000;
const MAX_BACKOFF_MS: u64 = 900_000;
/// An array still counts as running on a worker for this long after a success, to bridge the gap between two tasks.
const TASK_GAP_MS: u64 = 60_000;
/// How many of an array's newest tasks are read when the tracking begins.
const MAX_HISTORY_TASKS: u32 = 1_000;
/// Maximum number of tracked arrays.
const MAX_ARRAYS: usize = 1_024;
/// Maximum number of arrays whose history a new leader reads. Others are tracked from their next quick failure.
const MAX_INHERITED_ARRAYS: usize = 64;

/// The unfinished arrays of which a task has failed quickly. A clone costs O(1).
#[derive(Clone, Debug, Default)]
pub(crate) struct ArrayFailures {
    arrays: OrdMap<JobId, ArrayRecord>,
}

#[derive(Clone, Debug, Default)]
struct ArrayRecord {
    workers: OrdMap<WorkerId, WorkerRecord>,
    workers_after_pruning: usize,
    /// The workers on which too many tasks have failed.
    backoffs: OrdMap<WorkerId, Backoff>,
    /// The workers that get no tasks, as of the last review.
    avoided: OrdSet<WorkerId>,
    /// The workers that may get one task that has not failed yet, as of the last review.
    on_trial: OrdSet<WorkerId>,
}

/// How the tasks of one array fare on one worker.
#[derive(Clone, Debug, Default)]
struct WorkerRecord {
    /// The tasks with a live attempt.
    running: OrdSet<JobId>,
    succeeded_at: Option<Millis>,
    /// The tasks that have failed quickly since the last success.
    failed: OrdSet<JobId>,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    until: Millis,
    length_ms: u64,
}

impl ArrayFailures {
    pub(crate) fn from_history(state: &State) -> Self {
        let started = state.arrays().filter(|array| array.next_position > 0 && !array.is_gang());
        let running = started.filter(|array| is_unfinished(state, array.job)).take(MAX_INHERITED_ARRAYS);
        let records = running.map(|array| (array.job, ArrayRecord::from_history(state, array.job)));
        Self { arrays: records.filter(|(_, record)| !record.backoffs.is_empty()).collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.arrays.is_empty()
    }

    /// Records an attempt that has just been assigned, or has just ended.
    pub(crate) fn record(&mut self, state: &State, attempt: &Attempt) {
        let has_failed = has_failed_quickly(state, attempt);
        if self.is_empty() && !has_failed {
            return;
        }

        let task = attempt.id.job;
        let array = state.array_or_job(task);
        if !self.arrays.contains_key(&array) {
            let is_task = array != task && state.gang_of(task).is_none();
            if !has_failed || !is_task || self.arrays.len() >= MAX_ARRAYS {
                return;
            }
            self.arrays.insert(array, ArrayRecord::from_history(state, array));
        }
        if let Some(record) = self.arrays.get_mut(&array) {
            record.record(state, attempt);
        }
    }

    /// Decides which workers each array avoids now, and forgets the arrays that have ended.
    pub(crate) fn review(&mut self, state: &State, now: Millis) {
        for array in self.arrays.keys().copied().collect::<Vec<_>>() {
            if !is_unfinished(state, array) {
                self.arrays.remove(&array);
            } else if let Some(record) = self.arrays.get_mut(&array) {
                record.review(state, now);
            }
        }
    }

    /// Adds the workers that `job` avoids to `unfit`. An array stands for its unstarted tasks.
    pub(crate) fn exclude(&self, state: &State, job: JobId, unfit: &mut UnfitWorkers) {
        if self.is_empty() {
            return;
        }
        let array = state.array_or_job(job);
        let Some(record) = self.arrays.get(&array) else { return };

        unfit.failing = record.avoided.clone();
        if job == array {
            unfit.on_trial = record.on_trial.clone();
        } else {
            // A trial could cost this task its last retry.
            unfit.failing.extend(record.on_trial.iter().copied());
        }
    }
}

impl ArrayRecord {
    fn from_history(state: &State, id: JobId) -> Self {
        let mut record = Self::default();
        let Some(array) = state.array(id) else { return record };

        let positions = array.next_position.saturating_sub(MAX_HISTORY_TASKS)..array.next_position;
        let tasks = positions.filter_map(|position| array.number(position)).map(|number| task_id(id, number));
        let mut attempts: Vec<_> = tasks.flat_map(|task| state.attempts(task)).collect();
        attempts.sort_by_key(|attempt| attempt.end.as_ref().map_or(Millis(u64::MAX), |end| end.at));

        for attempt in attempts {
            record.record(state, attempt);
        }
        record
    }

    fn record(&mut self, state: &State, attempt: &Attempt) {
        let worker = self.workers.entry(attempt.worker).or_default();
        let Some(end) = &attempt.end else {
            worker.running.insert(attempt.id.job);
            return;
        };
        worker.running.remove(&attempt.id.job);

        // Attempts that end between two rounds are recorded in any order.
        if worker.succeeded_at > Some(end.at) {
            return;
        }
        if end.reason.is_success() {
            worker.succeeded_at = Some(end.at);
            self.forgive(attempt.worker);
        } else if has_failed_quickly(state, attempt) {
            self.record_failure(attempt, end.at);
        }
    }

    fn record_failure(&mut self, attempt: &Attempt, at: Millis) {
        if let Some(backoff) = self.backoffs.get_mut(&attempt.worker) {
            let was_trial = attempt.assigned_at >= backoff.until;
            if was_trial {
                backoff.length_ms = (2 * backoff.length_ms).min(MAX_BACKOFF_MS);
                backoff.until = at.plus(backoff.length_ms);
            }
            return;
        }

        let worker = self.workers.entry(attempt.worker).or_default();
        worker.failed.insert(attempt.id.job);
        let limit =
            if worker.has_succeeded_within(RECENT_SUCCESS_MS, at) { MAX_FAILURES_AFTER_SUCCESS } else { MAX_FAILURES };
        if worker.failed.len() >= limit {
            let backoff = Backoff { until: at.plus(FIRST_BACKOFF_MS), length_ms: FIRST_BACKOFF_MS };
            self.backoffs.insert(attempt.worker, backoff);
        }
    }

    fn forgive(&mut self, id: WorkerId) {
        self.backoffs.remove(&id);
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.failed.clear();
        }
    }

    fn review(&mut self, state: &State, now: Millis) {
        self.avoided.clear();
        self.on_trial.clear();
        self.forget_removed_workers(state);
        if self.backoffs.is_empty() {
            return;
        }

        for (id, backoff) in self.backoffs.clone() {
            let trial = self.trial(state, id, backoff);
            if trial.and_then(|trial| trial.started_at).is_some_and(|at| at.plus(QUICK_FAILURE_MS) <= now) {
                self.forgive(id);
            } else if trial.is_some() || now < backoff.until {
                self.avoided.insert(id);
            } else {
                self.on_trial.insert(id);
            }
        }

        let mut others = self.workers.iter().filter(|(id, _)| !self.backoffs.contains_key(*id));
        let runs_elsewhere =
            others.any(|(_, worker)| !worker.running.is_empty() || worker.has_succeeded_within(TASK_GAP_MS, now));
        if !runs_elsewhere {
            self.avoided.clear();
            self.on_trial.clear();
        }
    }

    /// Forgets deleted workers whenever the records have doubled, because a pool may provision a worker for each task.
    fn forget_removed_workers(&mut self, state: &State) {
        if self.workers.len() <= 2 * self.workers_after_pruning {
            return;
        }

        for id in self.workers.clone().keys().filter(|id| state.worker(**id).is_none()) {
            self.workers.remove(id);
            self.backoffs.remove(id);
        }
        self.workers_after_pruning = self.workers.len();
    }

    /// A live attempt that the worker has received since the end of its backoff.
    fn trial<'a>(&self, state: &'a State, worker: WorkerId, backoff: Backoff) -> Option<&'a Attempt> {
        let mut newest = self.workers.get(&worker)?.running.iter().filter_map(|task| state.attempts(*task).next_back());
        newest.find(|attempt| attempt.assigned_at >= backoff.until)
    }
}

impl WorkerRecord {
    fn has_succeeded_within(&self, period_ms: u64, now: Millis) -> bool {
        self.succeeded_at.is_some_and(|at| now < at.plus(period_ms))
    }
}

/// Decodes the job's spec only if the attempt has failed.
pub(super) fn has_failed_quickly(state: &State, attempt: &Attempt) -> bool {
    attempt.end.as_ref().is_some_and(|end| !end.reason.is_success())
        && state.spec(attempt.id.job).is_some_and(|spec| attempt.quick_failure_at(&spec.retry).is_some())
}

fn is_unfinished(state: &State, array: JobId) -> bool {
    state.job(array).is_some_and(|job| !job.state.is_terminal())
}
