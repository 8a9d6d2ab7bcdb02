//! The indexes of live attempts: their leases, and which of them may be preempted.

use super::Indexes;
use crate::{
    ids::{JobId, Millis, WorkerId},
    job::{Attempt, TakenBack},
    spec::JobSpec,
};

/// What the leader's lease table needs to know about a live attempt. The lease table finds changes by comparing this
/// index with an older copy, which is cheap because the copies share their unchanged parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) fence: u64,
    pub(crate) started_at: Option<Millis>,
    pub(crate) overdue: bool,
    /// Its processes have ended.
    pub(crate) is_uploading: bool,
    /// The job's priority, if the attempt is preemptible.
    pub(crate) preemptible: Option<i32>,
}

/// Worker, job, attempt.
pub(crate) type LiveKey = (WorkerId, JobId, u32);

impl Indexes {
    /// Updates the indexes for a new or changed attempt. `spec` is called only once in an attempt's life, because it
    /// decodes the spec.
    pub(crate) fn set_attempt(&mut self, attempt: &Attempt, spec: impl FnOnce() -> Option<JobSpec>) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        let old = self.live.get(&key).copied();
        let preemptible = match old {
            Some(old) => old.preemptible,
            None if attempt.is_live() => spec().filter(|spec| spec.preemptible).map(|spec| spec.priority),
            None => None,
        };
        self.set_preemption(attempt, key, preemptible);
        self.set_ended_log(attempt);
        let was_live = old.is_some();
        if attempt.is_live() {
            let overdue = attempt.overdue_at.is_some();
            let is_uploading = old.is_some_and(|old| old.is_uploading);
            let live =
                Live { fence: attempt.id.fence, started_at: attempt.started_at, overdue, is_uploading, preemptible };
            self.live.insert(key, live);
        } else {
            self.live.remove(&key);
        }
        match (was_live, attempt.is_live()) {
            (false, true) => self.counts.live_attempts += 1,
            (true, false) => self.counts.live_attempts = self.counts.live_attempts.saturating_sub(1),
            _ => {}
        }
    }

    /// Takes into account that the processes of a live attempt have ended. Nothing is left to preempt.
    pub(crate) fn set_uploading(&mut self, attempt: &Attempt) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        let Some(live) = self.live.get_mut(&key) else { return };
        live.is_uploading = true;
        if let Some(priority) = live.preemptible.take() {
            self.victims.remove(&(priority, key));
        }
    }

    /// Takes a new priority of the job into account.
    pub(crate) fn change_priority(&mut self, attempt: &Attempt, priority: i32) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        let Some(live) = self.live.get_mut(&key) else { return };
        let Some(old) = live.preemptible else { return };
        live.preemptible = Some(priority);
        self.victims.remove(&(old, key));
        self.set_preemption(attempt, key, Some(priority));
    }

    fn set_preemption(&mut self, attempt: &Attempt, key: LiveKey, preemptible: Option<i32>) {
        if let Some(priority) = preemptible {
            if attempt.is_live() && attempt.taken_back.is_none() {
                self.victims.insert((priority, key));
            } else {
                self.victims.remove(&(priority, key));
            }
        }
        if let Some(TakenBack::Preempted { for_job }) = attempt.taken_back {
            if attempt.is_live() {
                self.preempted.insert((for_job, key));
            } else {
                self.preempted.remove(&(for_job, key));
            }
        }
    }
}
