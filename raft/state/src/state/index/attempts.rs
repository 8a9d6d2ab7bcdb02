//! The indexes of attempts: the leases of live ones, which of them may be preempted, and when the others have ended.

use std::{iter::successors, ops::Bound};

use super::Indexes;
use crate::model::{
    checkpoint::STAGED_STOP_DELAY_MS,
    ids::{AttemptRef, JobId, Millis, SessionId, WorkerId},
    job::{Attempt, AttemptEnd, Eviction, Job, JobState},
    pipeline::JobOptions,
    registry::{Capacity, SessionRef},
    spec::JobSpec,
    timeout::timeout_ms,
};
use crate::state::State;

/// The summary of a live attempt that the leader's lease table and forecasts read. The lease table finds changes by
/// comparing this index with an older copy, which is cheap because the copies share their unchanged parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveAttempt {
    pub fence: u64,
    pub session: SessionId,
    pub lost_after_ms: u64,
    /// The attempt's footprint, without a shared GPU.
    pub needed: Capacity,
    /// See [`allowed_ms`].
    pub allowed_ms: Option<u64>,
    pub assigned_at: Millis,
    pub started_at: Option<Millis>,
    pub overdue: bool,
    is_cancelled: bool,
    is_evicted: bool,
    /// The attempt's processes have exited, and only the upload of its outputs remains.
    pub(crate) is_uploading: bool,
    /// The job's priority, if the attempt is preemptible.
    pub preemptible: Option<i32>,
}

/// The maximum run time of an attempt: the sum of the job's timeout, its setup timeout and [`stop_ms`].
pub fn allowed_ms(spec: &JobSpec, options: Option<&JobOptions>) -> Option<u64> {
    let extra_ms = stop_ms(spec, options).saturating_add(options.and_then(JobOptions::setup_timeout).unwrap_or(0));
    timeout_ms(spec, options).map(|timeout| timeout.saturating_add(extra_ms))
}

/// How long an agent may take to stop an attempt. For a job with checkpoints, it first takes a checkpoint. Then the
/// outermost programs get a grace period, and the other processes get another one.
pub fn stop_ms(spec: &JobSpec, options: Option<&JobOptions>) -> u64 {
    if options.and_then(JobOptions::staged_stop).is_some() {
        spec.grace_period_ms.saturating_mul(2).saturating_add(STAGED_STOP_DELAY_MS)
    } else {
        spec.grace_period_ms
    }
}

impl LiveAttempt {
    fn new(attempt: &Attempt, (spec, needed): &(JobSpec, Capacity), options: Option<&JobOptions>) -> Self {
        Self {
            fence: attempt.id.fence,
            session: attempt.session,
            lost_after_ms: spec.lost_after_ms,
            needed: *needed,
            allowed_ms: allowed_ms(spec, options),
            assigned_at: attempt.assigned_at,
            started_at: None,
            overdue: false,
            is_cancelled: false,
            is_evicted: false,
            is_uploading: false,
            preemptible: spec.preemptible.then_some(spec.priority),
        }
    }

    /// Whether the attempt must stop within [`stop_ms`]. That time does not apply to the upload of outputs.
    pub fn must_stop(&self) -> bool {
        (self.is_cancelled || self.is_evicted) && !self.is_uploading
    }

    /// When the process started, and after how many milliseconds its agent should have stopped it. `None` if the job
    /// has no timeout, if its process is not known to run, or if the leader has already enforced the timeout.
    pub fn time_limit(&self) -> Option<(Millis, u64)> {
        self.started_at.filter(|_| !self.overdue && !self.is_uploading).zip(self.allowed_ms)
    }
}

impl State {
    /// If a job is pending because its last worker lacked something that it needs, returns the job, the declined
    /// attempt and that attempt's end. Returns `None` for a gang member while other members still run.
    pub fn declined(&self, id: JobId) -> Option<(&Job, &Attempt, &AttemptEnd)> {
        let job = self.job(id).filter(|_| self.indexes.declined.contains(&id))?;
        if self.gang_of(id).is_some_and(|gang| self.is_round_live(gang)) {
            return None;
        }
        let attempt = self.attempt(id, job.attempt)?;
        Some((job, attempt, attempt.end.as_ref()?))
    }

    /// The live attempts that a session owns, in order. Reads no rows.
    pub fn owned_attempts(&self, on: SessionRef) -> impl Iterator<Item = AttemptRef> {
        self.indexes.live_on(on.worker).filter(move |(_, live)| live.session == on.session).map(|(id, _)| id)
    }
}

/// The key of a live attempt: its worker's id, its job's id and its attempt number.
pub type LiveKey = (WorkerId, JobId, u32);

/// The key of an ended attempt: its worker's id, its end, its job's id and its attempt number.
pub(crate) type EndedAttemptKey = (WorkerId, Millis, JobId, u32);

impl Attempt {
    /// The attempt's key in [`Indexes::ended_attempts`]; `None` if it is live, or has never started.
    pub(crate) fn ended_key(&self) -> Option<EndedAttemptKey> {
        let end = self.end.as_ref().filter(|_| self.started_at.is_some())?;
        Some((self.worker, end.at, self.id.job, self.id.attempt))
    }
}

impl Indexes {
    /// Updates the indexes for a new or changed attempt. `spec` returns the job's spec and the attempt's footprint. It
    /// is called only for a new attempt, because decoding the spec is expensive.
    pub(crate) fn set_attempt(
        &mut self,
        attempt: &Attempt,
        options: Option<&JobOptions>,
        spec: impl FnOnce() -> Option<(JobSpec, Capacity)>,
    ) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        self.set_ended_log(attempt);
        if let Some(ended) = attempt.ended_key() {
            self.ended_attempts.insert(ended);
        }

        // Take the attempt's existing index entry, or create one for a new live attempt.
        let mut entry = self.live.get(&key).copied();
        let was_live = entry.is_some();
        if !was_live && attempt.is_live() {
            entry = spec().map(|spec_and_footprint| LiveAttempt::new(attempt, &spec_and_footprint, options));
        }
        self.set_preemption(attempt, key, entry.and_then(|live| live.preemptible));

        // Update the entry, or remove it if the attempt has ended.
        if let Some(mut live) = entry
            && attempt.is_live()
        {
            live.session = attempt.session;
            live.started_at = attempt.started_at;
            live.assigned_at = attempt.assigned_at;
            live.overdue = attempt.overdue_at.is_some();
            live.is_evicted = attempt.eviction.is_some();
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

    /// Updates [`Indexes::declined`] for a changed job.
    pub(crate) fn set_declined<'a>(&mut self, job: &Job, newest: impl FnOnce() -> Option<&'a Attempt>) {
        if job.state == JobState::Pending && newest().is_some_and(Attempt::was_unfit) {
            self.declined.insert(job.id);
        } else if self.declined.contains(&job.id) {
            self.declined.remove(&job.id);
        }
    }

    /// The live attempts on a worker, in order.
    pub fn live_on(&self, worker: WorkerId) -> impl Iterator<Item = (AttemptRef, &LiveAttempt)> {
        let on_worker = self.live.range((worker, JobId(0), 0)..=(worker, JobId(u128::MAX), u32::MAX));
        on_worker.map(|(&(_, job, attempt), live)| (AttemptRef { job, attempt, fence: live.fence }, live))
    }

    /// The workers that have live attempts, in order. Costs one lookup per worker, however many attempts it has.
    pub fn busy_workers(&self) -> impl Iterator<Item = WorkerId> {
        let first_from = move |from: Bound<LiveKey>| {
            self.live.range::<_, LiveKey>((from, Bound::Unbounded)).next().map(|(key, _)| key.0)
        };
        successors(first_from(Bound::Unbounded), move |worker| {
            first_from(Bound::Excluded((*worker, JobId(u128::MAX), u32::MAX)))
        })
    }

    /// Updates the maximum run time of an attempt, if it is live.
    pub(crate) fn set_allowed_ms(&mut self, attempt: &Attempt, allowed_ms: Option<u64>) {
        if let Some(live) = self.live.get_mut(&(attempt.worker, attempt.id.job, attempt.id.attempt)) {
            live.allowed_ms = allowed_ms;
        }
    }

    /// Records that the attempt's job is cancelled.
    pub(crate) fn set_cancelled(&mut self, attempt: &Attempt) {
        if let Some(live) = self.live.get_mut(&(attempt.worker, attempt.id.job, attempt.id.attempt)) {
            live.is_cancelled = true;
        }
    }

    /// Records that the processes of a live attempt have exited, so that it can no longer be preempted.
    pub(crate) fn set_uploading(&mut self, attempt: &Attempt) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        let Some(live) = self.live.get_mut(&key) else { return };
        live.is_uploading = true;
        if let Some(priority) = live.preemptible.take() {
            self.preemptible.remove(&(priority, key));
        }
    }

    /// Updates the priority at which a live attempt may be preempted.
    pub(crate) fn change_priority(&mut self, attempt: &Attempt, priority: i32) {
        let key = (attempt.worker, attempt.id.job, attempt.id.attempt);
        let Some(live) = self.live.get_mut(&key) else { return };
        let Some(old) = live.preemptible else { return };
        live.preemptible = Some(priority);
        self.preemptible.remove(&(old, key));
        self.set_preemption(attempt, key, Some(priority));
    }

    fn set_preemption(&mut self, attempt: &Attempt, key: LiveKey, preemptible: Option<i32>) {
        if let Some(priority) = preemptible {
            if attempt.is_live() && attempt.eviction.is_none() {
                self.preemptible.insert((priority, key));
            } else {
                self.preemptible.remove(&(priority, key));
            }
        }

        if let Some(Eviction::Preempted { for_job }) = attempt.eviction {
            if attempt.is_live() {
                self.preempted.insert((for_job, key));
            } else {
                self.preempted.remove(&(for_job, key));
            }
        }
    }

    /// Adds an attempt to [`Indexes::ended_logs`] if it has ended and may have output.
    fn set_ended_log(&mut self, attempt: &Attempt) {
        if attempt.end.as_ref().is_some_and(|end| end.log.is_none_or(|log| log.last_sequence > 0)) {
            self.ended_logs.insert((attempt.id.job, attempt.id.attempt));
        }
    }
}
