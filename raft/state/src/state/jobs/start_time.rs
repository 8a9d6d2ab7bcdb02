//! Maintains the start times and start deadlines of jobs, by the rules of [`crate::start_time`].

use crate::model::{
    ids::{JobId, Millis, WallTime},
    job::{Job, JobState, Reason, lease_ms},
    limit::MIN_START_WITHIN_MS,
    outcome::Outcome,
    pipeline::JobOptions,
    spec::JobSpec,
    start_time::{DEFERRED, WALL_CLOCK_LEVEL},
};
use crate::state::State;

/// Maximum number of jobs that one command puts into the queue.
const MAX_DUE: usize = 1_000;

impl State {
    /// Whether a job has missed its start deadline.
    pub fn missed_start_deadline(&self, job: &Job) -> bool {
        let Some(deadline) = self.job_options(job.id).and_then(|options| options.start_by) else { return false };
        deadline <= self.stamp()
            && self.indexes.start_by.contains(&(deadline, job.id))
            && self.awaits_first_start(job.id)
    }

    /// The earliest `--start-at` time that a job still waits for.
    pub fn next_start_time(&self) -> Option<WallTime> {
        self.indexes.start_times.get_min().map(|&(at, _)| at)
    }

    /// The earliest time on the wall clock that a job or a planned drain waits for.
    pub fn next_due_time(&self) -> Option<WallTime> {
        let next_drain = self.indexes.planned_drains.get_min().map(|&(at, _)| at);
        self.next_start_time().into_iter().chain(next_drain).min()
    }

    /// The `not_before` of a new job with this start time.
    pub(crate) fn not_before_for(&self, start_at: Option<WallTime>) -> Option<Millis> {
        let at = start_at?;
        if self.feature_level() >= WALL_CLOCK_LEVEL {
            return Some(DEFERRED);
        }
        Some(Millis(at.0)).filter(|at| *at > self.stamp())
    }

    /// Queues the deferred jobs whose start time is `now` or earlier, and corrects the usage clock.
    pub(crate) fn reach_time(&mut self, now: WallTime) -> Outcome {
        let due = self.indexes.start_times.iter().take_while(|(at, _)| *at <= now).take(MAX_DUE);
        let due: Vec<_> =
            due.filter_map(|&(at, id)| Some((at, self.job(id)?.clone(), self.job_options(id)?.clone()))).collect();
        let was_clock_corrected = self.correct_usage_clock(now);
        let outcome = if was_clock_corrected || !due.is_empty() { Outcome::Done } else { Outcome::Unchanged };

        for (start_at, job, options) in due {
            // `--start-within` counts from the start time, or from the submission if that was later.
            let since_submission = self.stamp().0.saturating_sub(self.as_timer(job.submitted_at).0);
            let elapsed = (now.0 - start_at.0).min(since_submission);

            self.update_job(Job { not_before: None, ..job });
            if let Some(within) = options.start_within() {
                let start_by = Some(self.stamp().plus(within.max(MIN_START_WITHIN_MS).saturating_sub(elapsed)));
                self.update_job_options(JobOptions { start_by, ..options }, None);
            }
        }
        outcome
    }

    /// Adds `--start-within` to the options of a new job. [`crate::limit::QueueOptions::of`] reads it back.
    pub(in crate::state) fn with_start_within(&self, options: JobOptions, start_within_ms: Option<u64>) -> JobOptions {
        let Some(within_ms) = start_within_ms else { return options };
        if self.feature_level() >= WALL_CLOCK_LEVEL {
            return options.with(JobOptions::START_WITHIN, &within_ms);
        }

        let from = Millis(options.start_at.unwrap_or_default().0).max(self.stamp());
        JobOptions { start_by: Some(from.plus(within_ms.max(MIN_START_WITHIN_MS))), ..options }
    }

    /// Sets the start deadline when a job enters the queue, and clears it if the job leaves the queue without starting.
    pub(crate) fn with_deadline(&self, job: &Job, options: JobOptions) -> JobOptions {
        let Some(within) = options.start_within().filter(|_| job.started_at.is_none()) else { return options };
        let is_queued = options.hold.is_none() && options.blockers == 0 && job.not_before != Some(DEFERRED);
        let start_by = options.start_by.unwrap_or(self.stamp().plus(within.max(MIN_START_WITHIN_MS)));
        JobOptions { start_by: is_queued.then_some(start_by), ..options }
    }

    /// Whether the job's start deadline still applies: the job has had no attempts, except those that were declined
    /// because a secret source was down or a worker was unfit.
    pub fn awaits_first_start(&self, job: JobId) -> bool {
        self.attempts(job).all(|attempt| {
            attempt.was_unfit()
                || attempt.end.as_ref().is_some_and(|end| matches!(end.reason, Reason::SecretUnavailable { .. }))
        })
    }

    /// Delays a pending job after a disaster recovery. The lost members may have assigned the job without this node's
    /// knowledge, so the job waits until the lease of such an attempt would have expired.
    pub(crate) fn with_recovery_delay(&self, job: Job, spec: &JobSpec) -> Job {
        match self.end_of_lost_leases(spec).filter(|until| *until > self.stamp()) {
            Some(until) if job.state == JobState::Pending => Job { not_before: job.not_before.max(Some(until)), ..job },
            _ => job,
        }
    }

    /// The time until which a pending job is delayed because of a disaster recovery. The time may be in the past.
    /// `None` if the job was not delayed, or waits longer for another reason.
    pub fn recovery_delay_end(&self, job: &Job) -> Option<Millis> {
        // Most clusters have had no recovery, and need not decode the spec.
        self.recovery_timer()?;
        let until = self.end_of_lost_leases(&self.spec(job.id)?)?;
        (job.state == JobState::Pending && job.not_before == Some(until)).then_some(until)
    }

    fn end_of_lost_leases(&self, spec: &JobSpec) -> Option<Millis> {
        Some(self.recovery_timer()?.plus(lease_ms(spec.lost_after_ms)))
    }
}
