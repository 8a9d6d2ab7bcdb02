//! A worker is a suspect if jobs of at least two owners have failed quickly on it, and nothing has succeeded there
//! since. It still gets jobs, but those that have failed there keep their last retry for another (`planner::retries`).

use hodei_state::{
    State,
    ids::{Caller, WorkerId},
    job::Attempt,
};
use imbl::OrdMap;

use super::array_failures::has_failed_quickly;

/// Maximum number of classes whose first job a new leader examines.
const MAX_INHERITED_CLASSES: usize = 1_000;

/// For each worker, whose jobs have failed quickly since its last success. A clone costs O(1).
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects(OrdMap<WorkerId, Owners>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owners {
    One(Caller),
    Several,
}

impl Suspects {
    /// Reads the failures of the retries that wait. A new leader does not know of the successes before its term.
    pub(crate) fn from_queue(state: &State) -> Self {
        let mut suspects = Self::default();
        let mut heads = state.indexes().queue.walk();
        for _ in 0..MAX_INHERITED_CLASSES {
            let Some((position, _)) = heads.next() else { break };
            if let Some(attempt) = state.queued_job(position).and_then(|job| state.attempt(job.id, job.attempt)) {
                suspects.record(state, attempt);
            }
        }
        suspects
    }

    pub(crate) fn contains(&self, worker: WorkerId) -> bool {
        self.0.get(&worker) == Some(&Owners::Several)
    }

    /// Records an attempt that has ended.
    pub(crate) fn record(&mut self, state: &State, attempt: &Attempt) {
        if attempt.end.as_ref().is_some_and(|end| end.reason.is_success()) {
            if self.0.contains_key(&attempt.worker) {
                self.0.remove(&attempt.worker);
            }
            return;
        }

        let counts = has_failed_quickly(state, attempt) && state.gang_of(attempt.id.job).is_none();
        let Some(job) = state.job(attempt.id.job).filter(|_| counts) else { return };
        let owners = self.0.entry(attempt.worker).or_insert(Owners::One(job.owner));
        if *owners != Owners::One(job.owner) {
            *owners = Owners::Several;
        }

        // Forget deleted workers, because a pool may provision one for each job.
        if self.0.len() > 2 * state.worker_count() {
            self.0 = self.0.clone().into_iter().filter(|(id, _)| state.worker(*id).is_some()).collect();
        }
    }
}
