//! Which attempts have run on a worker, and from when on the state knows all of them.

use crate::format::extensions::Extensions;
use crate::model::{
    history::{HISTORY_LEVEL, RemovedPast},
    ids::{JobId, Millis, WorkerId},
    job::Attempt,
};
use crate::state::{State, index::EndedAttemptKey};

/// The key of the row that applies to every worker.
const ALL_WORKERS: WorkerId = WorkerId(0);

impl State {
    /// The attempts that have run on a worker and have ended at `since` or later, the last to end first.
    pub fn ended_attempts_on(&self, worker: WorkerId, since: Millis) -> impl Iterator<Item = &Attempt> {
        let first: EndedAttemptKey = (worker, since, JobId(0), 0);
        let last: EndedAttemptKey = (worker, Millis(u64::MAX), JobId(u128::MAX), u32::MAX);
        let keys = self.indexes.ended_attempts.range(first..=last).rev();
        keys.filter_map(|&(_, _, job, attempt)| self.attempt(job, attempt))
    }

    /// The time from which on the state has every attempt that has run on a worker.
    pub fn past_known_since(&self, worker: WorkerId) -> Millis {
        // Below this level, the removal of a job leaves no record of when the job ran.
        if self.feature_level() < HISTORY_LEVEL {
            return self.stamp();
        }

        let removed_until = |worker| self.removed_pasts.get(&worker).map(|past| past.until);
        // A recovery or a restore may have lost the newest attempts before it.
        let recovered_at = self.cluster().and_then(|cluster| cluster.recovered_at);
        removed_until(worker).max(removed_until(ALL_WORKERS)).max(recovered_at).unwrap_or(Millis(0))
    }

    /// Records that any earlier attempt may be missing, when the cluster is about to rise to [`HISTORY_LEVEL`].
    pub(in crate::state) fn begin_known_past(&mut self, new_level: u32) {
        let is_rising = self.cluster().is_some() && self.feature_level() < HISTORY_LEVEL && new_level >= HISTORY_LEVEL;
        if is_rising && self.worker_count() > 0 {
            self.extend_removed_past(ALL_WORKERS, self.stamp());
        }
    }

    /// Takes an attempt that is about to be removed out of its worker's past.
    pub(in crate::state) fn forget_ended_attempt(&mut self, job: JobId, attempt: u32) {
        let Some(key) = self.attempt(job, attempt).and_then(Attempt::ended_key) else { return };
        self.indexes.ended_attempts.remove(&key);

        let (worker, ended_at, ..) = key;
        if self.feature_level() >= HISTORY_LEVEL && self.workers.contains(&worker) {
            self.extend_removed_past(worker, ended_at);
        }
    }

    fn extend_removed_past(&mut self, worker: WorkerId, until: Millis) {
        if self.removed_pasts.get(&worker).is_none_or(|past| past.until < until) {
            self.removed_pasts.put(worker, RemovedPast { until, extensions: Extensions::default() }, &mut self.dirty);
        }
    }

    pub(in crate::state) fn delete_removed_past(&mut self, worker: WorkerId) {
        if self.removed_pasts.contains(&worker) {
            self.removed_pasts.remove(&worker, &mut self.dirty);
        }
    }
}
