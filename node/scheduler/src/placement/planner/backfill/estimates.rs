//! How long a waiting job will probably run: the mean of its owner's last two jobs, or of its array's last two tasks.
//!
//! Users run similar jobs repeatedly, but set generous timeouts or none, so history predicts better than timeouts.
//! Estimates live in the leader's memory, and a new leader rebuilds them. They only decide which jobs may backfill, and
//! never stop a job.

use hodei_state::{
    State,
    array::task_id,
    ids::{Caller, JobId, Millis},
    index::allowed_ms,
    job::{Attempt, AttemptEnd, Job, Reason},
    pipeline::JobOptions,
    spec::JobSpec,
};
use imbl::OrdMap;

/// The number of ended jobs from which a new leader learns.
const HISTORY_JOBS: usize = 10_000;

/// How long a job will hold its capacity. `None` means that there is no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunTime {
    /// At least 1, and at most `limit_ms`.
    pub(crate) estimate_ms: Option<u64>,
    /// The job's timeout, plus its setup time and grace period.
    pub(crate) limit_ms: Option<u64>,
}

impl RunTime {
    fn new(mean_ms: Option<u64>, limit_ms: Option<u64>) -> Self {
        Self { estimate_ms: mean_ms.into_iter().chain(limit_ms).min(), limit_ms }
    }
}

/// The run times of the last two finished attempts, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastTwo {
    older: u64,
    newer: u64,
}

impl LastTwo {
    fn mean_ms(&self) -> u64 {
        self.older.midpoint(self.newer).max(1)
    }
}

/// The latest run times of each owner and array. A clone costs O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Estimates {
    by_owner: OrdMap<Caller, LastTwo>,
    /// The last tasks of any array, for owners who have run nothing else.
    tasks_by_owner: OrdMap<Caller, LastTwo>,
    by_array: OrdMap<JobId, LastTwo>,
    /// Finished arrays are pruned when `by_array` grows beyond this size.
    prune_at: usize,
}

impl Estimates {
    /// Learns from the newest ended jobs.
    pub(crate) fn from_history(state: &State) -> Self {
        let newest_first: Vec<_> = state.ended_after((Millis(0), JobId(0))).rev().take(HISTORY_JOBS).collect();

        let mut estimates = Self::default();
        for attempt in newest_first.iter().rev().filter_map(|job| state.attempt(job.id, job.attempt)) {
            if let Some(end) = &attempt.end {
                estimates.record(state, attempt, end);
            }
        }
        estimates
    }

    /// Records the run time of an attempt that has succeeded or timed out. Any other attempt was cut short.
    pub(crate) fn record(&mut self, state: &State, attempt: &Attempt, end: &AttemptEnd) {
        let has_succeeded = end.reason == Reason::Exited { code: 0 } && attempt.eviction.is_none();
        if !has_succeeded && !matches!(end.reason, Reason::Timeout { .. }) {
            return;
        }

        let Some(&Job { id: job, owner, .. }) = state.job(attempt.id.job) else { return };
        let ran_ms = end.at.0.saturating_sub(attempt.assigned_at.0);
        match (state.gang_of(job), state.job_options(job).and_then(JobOptions::task)) {
            // Record only the first member of a gang, so that the gang counts as one job.
            (Some(gang), _) if job != task_id(gang, 0) => {}
            (None, Some((array, _))) => {
                push(&mut self.by_array, array, ran_ms);
                push(&mut self.tasks_by_owner, owner, ran_ms);
                self.prune(state);
            }
            _ => push(&mut self.by_owner, owner, ran_ms),
        }
    }

    fn prune(&mut self, state: &State) {
        if self.by_array.len() > self.prune_at {
            let is_live = |(array, _): &(JobId, _)| state.job(*array).is_some_and(|job| !job.state.is_terminal());
            self.by_array = std::mem::take(&mut self.by_array).into_iter().filter(is_live).collect();
            self.prune_at = 2 * self.by_array.len() + 1;
        }
    }

    fn of_owner(&self, owner: Caller) -> Option<&LastTwo> {
        self.by_owner.get(&owner).or_else(|| self.tasks_by_owner.get(&owner))
    }

    /// The job's estimated run time. An array uses its owner's history until one of its tasks has finished.
    pub(crate) fn mean_ms(&self, state: &State, job: &Job) -> Option<u64> {
        self.by_array.get(&state.array_or_job(job.id)).or_else(|| self.of_owner(job.owner)).map(LastTwo::mean_ms)
    }

    pub(crate) fn of(&self, state: &State, job: &Job, spec: &JobSpec) -> RunTime {
        RunTime::new(self.mean_ms(state, job), allowed_ms(spec, state.job_options(job.id)))
    }

    /// The run time of a spec that is not submitted yet.
    pub(crate) fn of_spec(&self, owner: Option<Caller>, spec: &JobSpec) -> RunTime {
        RunTime::new(owner.and_then(|owner| self.of_owner(owner)).map(LastTwo::mean_ms), allowed_ms(spec, None))
    }
}

fn push<K: Ord + Clone>(all: &mut OrdMap<K, LastTwo>, key: K, ran_ms: u64) {
    let last = all.entry(key).or_insert(LastTwo { older: ran_ms, newer: ran_ms });
    *last = LastTwo { older: last.newer, newer: ran_ms };
}
