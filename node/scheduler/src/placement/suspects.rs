//! Tracks the workers on which different jobs fail quickly. A suspect still gets jobs, but those that have failed there
//! keep their last retry for another worker (`planner::retries`). A worker is a suspect:
//!
//! - for one owner, if two of that owner's jobs have failed on it since the owner's last success there;
//! - for everybody, if jobs of two owners have failed on it since its last success.

use hodei_state::{
    State,
    ids::{Caller, JobId, WorkerId},
    job::Attempt,
};
use imbl::OrdMap;

use super::array_failures::has_failed_quickly;

/// Maximum number of queued jobs that a new leader examines.
const MAX_INHERITED_JOBS: usize = 10_000;

/// A clone costs O(1).
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects(OrdMap<WorkerId, Failures>);

/// The quick failures on one worker.
#[derive(Clone, Debug, Default)]
struct Failures {
    /// Whose jobs have failed since the worker's last success.
    owners: Distinct<Caller>,
    /// For each owner, which jobs have failed since that owner's last success.
    jobs: OrdMap<Caller, Distinct<JobId>>,
}

/// Counts distinct values, up to two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Distinct<T> {
    #[default]
    Zero,
    One(T),
    Several,
}

impl<T: PartialEq> Distinct<T> {
    fn add(&mut self, value: T) {
        match self {
            Self::Zero => *self = Self::One(value),
            Self::One(first) if *first == value => {}
            _ => *self = Self::Several,
        }
    }
}

impl Suspects {
    /// Reads the failures of the retries that wait. A new leader does not know of the successes before its term.
    pub(crate) fn from_queue(state: &State) -> Self {
        let mut suspects = Self::default();
        let mut queue = state.indexes().queue.walk();
        for _ in 0..MAX_INHERITED_JOBS {
            let Some((position, class)) = queue.next() else { break };

            // Retries keep their positions, so they are ahead of the jobs of their class that have never run.
            if let Some(attempt) = state.queued_job(position).and_then(|job| state.attempt(job.id, job.attempt)) {
                suspects.record(state, attempt);
                queue.continue_class((position, class));
            }
        }
        suspects
    }

    pub(crate) fn contains(&self, worker: WorkerId, owner: Caller) -> bool {
        let Some(failures) = self.0.get(&worker) else { return false };
        failures.owners == Distinct::Several || failures.jobs.get(&owner) == Some(&Distinct::Several)
    }

    /// Records an attempt that has ended.
    pub(crate) fn record(&mut self, state: &State, attempt: &Attempt) {
        if attempt.end.as_ref().is_some_and(|end| end.reason.is_success()) {
            self.record_success(state, attempt);
        } else if has_failed_quickly(state, attempt) && state.gang_of(attempt.id.job).is_none() {
            self.record_failure(state, attempt);
        }
    }

    fn record_success(&mut self, state: &State, attempt: &Attempt) {
        let Some(failures) = self.0.get_mut(&attempt.worker) else { return };
        failures.owners = Distinct::Zero;
        if let Some(job) = state.job(attempt.id.job) {
            failures.jobs.remove(&job.owner);
        }

        if failures.jobs.is_empty() {
            self.0.remove(&attempt.worker);
        }
    }

    fn record_failure(&mut self, state: &State, attempt: &Attempt) {
        let Some(job) = state.job(attempt.id.job) else { return };
        let failures = self.0.entry(attempt.worker).or_default();
        failures.owners.add(job.owner);
        failures.jobs.entry(job.owner).or_default().add(job.id);

        // Forget deleted workers, because a pool may provision one for each job.
        if self.0.len() > 2 * state.worker_count() {
            self.0 = self.0.clone().into_iter().filter(|(id, _)| state.worker(*id).is_some()).collect();
        }
    }
}
