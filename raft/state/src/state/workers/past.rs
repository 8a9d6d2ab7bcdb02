//! Which attempts have run on a worker, when it was absent, and from when on the state knows all of that.

use crate::model::{
    history::{Absence, AbsenceCause, HISTORY_LEVEL, RemovedPeriod, WorkerPast},
    ids::{JobId, Millis, WorkerId},
    job::Attempt,
    registry::Worker,
    spec::JobSpec,
};
use crate::state::{State, index::EndedAttemptKey};

/// The key of the row that applies to every worker.
const ALL_WORKERS: WorkerId = WorkerId(0);
/// A shorter absence, such as the move to another node, is dropped when it ends.
const MIN_ABSENCE_MS: u64 = 30_000;
const MAX_ABSENCES: usize = 64;

impl State {
    /// The attempts that have run on a worker and have ended at `since` or later, the last to end first.
    pub fn ended_attempts_on(&self, worker: WorkerId, since: Millis) -> impl Iterator<Item = &Attempt> {
        let first: EndedAttemptKey = (worker, since, JobId(0), 0);
        let last: EndedAttemptKey = (worker, Millis(u64::MAX), JobId(u128::MAX), u32::MAX);
        let keys = self.indexes.ended_attempts.range(first..=last).rev();
        keys.filter_map(|&(_, _, job, attempt)| self.attempt(job, attempt))
    }

    /// The time from which on the state has every attempt that has run on a worker, or else a [`RemovedPeriod`].
    pub fn past_known_since(&self, worker: WorkerId) -> Millis {
        // Below this level, the removal of a job leaves no record of when the job ran.
        if self.feature_level() < HISTORY_LEVEL {
            return self.stamp();
        }

        let known_since = |worker| self.worker_pasts.get(&worker).and_then(|past| past.known_since);
        // A recovery or a restore may have lost the newest attempts before it.
        let recovered_at = self.cluster().and_then(|cluster| cluster.recovered_at);
        known_since(worker).max(known_since(ALL_WORKERS)).max(recovered_at).unwrap_or(Millis(0))
    }

    /// The times of a worker's removed attempts, oldest first.
    pub fn removed_periods_of(&self, worker: WorkerId) -> &[RemovedPeriod] {
        self.worker_pasts.get(&worker).map_or(&[], |past| &past.removed)
    }

    /// The times in which a worker could get no jobs, oldest first.
    pub fn absences_of(&self, worker: &Worker) -> Vec<Absence> {
        let mut absences = self.worker_pasts.get(&worker.id).map_or_default(|past| past.absences.clone());

        // An absence has no record if the worker never had a stream, or if it began below `HISTORY_LEVEL`.
        if let Some(cause) = absence_cause(worker)
            && absences.last().is_none_or(|last| last.until.is_some())
        {
            let since = self.past_known_since(worker.id).max(worker.opened_at);
            absences.push(Absence { cause, since, until: None });
        }
        absences
    }

    /// Ends and begins absences, if the row that is about to be written changes why the worker can get no jobs.
    pub(in crate::state) fn record_presence(&mut self, worker: &Worker) {
        let cause = absence_cause(worker);
        let Some(old) = self.worker(worker.id).filter(|old| absence_cause(old) != cause) else { return };
        if self.feature_level() < HISTORY_LEVEL {
            return;
        }

        let now = self.stamp();
        let mut absences = self.absences_of(old);
        let ended = absences.pop_if(|last| last.until.is_none()).filter(|last| now >= last.since.plus(MIN_ABSENCE_MS));
        absences.extend(ended.map(|absence| Absence { until: Some(now), ..absence }));
        absences.extend(cause.map(|cause| Absence { cause, since: now, until: None }));

        let excess = absences.len().saturating_sub(MAX_ABSENCES);
        let dropped_until = absences.drain(..excess).next_back().and_then(|absence| absence.until);
        self.change_past(worker.id, |past| {
            past.known_since = past.known_since.max(dropped_until);
            past.absences = absences;
        });
    }

    /// Records that any earlier attempt may be missing, when the cluster is about to rise to [`HISTORY_LEVEL`].
    pub(in crate::state) fn begin_known_past(&mut self, new_level: u32) {
        let is_rising = self.cluster().is_some() && self.feature_level() < HISTORY_LEVEL && new_level >= HISTORY_LEVEL;
        if is_rising && self.worker_count() > 0 {
            let now = self.stamp();
            self.change_past(ALL_WORKERS, |past| past.known_since = Some(now));
        }
    }

    /// Replaces an attempt that is about to be removed by a [`RemovedPeriod`] in its worker's past.
    pub(in crate::state) fn forget_ended_attempt(&mut self, job: JobId, attempt: u32, spec: &JobSpec) {
        let Some(attempt) = self.attempt(job, attempt) else { return };
        let Some((key @ (worker, until, ..), since)) = attempt.ended_key().zip(attempt.started_at) else { return };
        self.indexes.ended_attempts.remove(&key);
        if self.feature_level() < HISTORY_LEVEL || !self.workers.contains(&worker) {
            return;
        }

        let had_gpus = self.footprint_on(job, spec, worker).gpu > 0;
        let covers = |known: &RemovedPeriod| known.since <= since && until <= known.until && known.had_gpus >= had_gpus;
        if !self.removed_periods_of(worker).iter().any(covers) {
            self.change_past(worker, |past| past.add_removed(RemovedPeriod { since, until, had_gpus }));
        }
    }

    /// A worker whose past has nothing to record has no row.
    fn change_past(&mut self, worker: WorkerId, change: impl FnOnce(&mut WorkerPast)) {
        let mut past = self.worker_pasts.get(&worker).cloned().unwrap_or_default();
        change(&mut past);
        if past == WorkerPast::default() {
            self.delete_worker_past(worker);
        } else {
            self.worker_pasts.put(worker, past, &mut self.dirty);
        }
    }

    pub(in crate::state) fn delete_worker_past(&mut self, worker: WorkerId) {
        if self.worker_pasts.contains(&worker) {
            self.worker_pasts.remove(&worker, &mut self.dirty);
        }
    }
}

fn absence_cause(worker: &Worker) -> Option<AbsenceCause> {
    if worker.gateway.is_none() {
        return Some(AbsenceCause::Offline);
    }
    (worker.drain.is_some() || worker.set_aside.is_some()).then_some(AbsenceCause::Drained)
}
