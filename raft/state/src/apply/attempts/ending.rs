//! Decides what happens to a job when one of its attempts ends: the job ends too, or it gets another attempt.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    checkpoints::TrialEnd,
    quick_failures::{ONLY_LOSSES_LEVEL, QUICK_FAILURES_LEVEL},
};
use crate::{
    apply::{MAX_REMOVALS, Result},
    format::invalid::check,
    model::{
        agent::STOP_EVICTS_LEVEL,
        borrowing::BORROWING_LEVEL,
        delivery::{Defect, ENDED_MACHINE_BACKOFF_RANGE_MS, SHORT_ATTEMPT_MS},
        events::{EndReason, Event},
        flapping::{Loss, SetAside},
        ids::{AttemptRef, Caller, JobId, Millis, WorkerId},
        job::{
            Attempt, AttemptEnd, EndedBy, Eviction, Job, JobState, LogEnd, Reason, RetriesUsed, RetryBudget,
            RetryDecision, StartFailure, cancelled, finish,
        },
        outcome::Outcome,
        pipeline::JobOptions,
        provider::{COST_CONTROL_LEVEL, ProvisionedWorker},
        registry::{Worker, WorkerState},
        spec::{JobSpec, Retry},
    },
    state::State,
};

/// From this feature level on, an attempt that never had a process does not use up a retry.
const FREE_DECLINES_LEVEL: u32 = 3;
/// From this feature level on, cancelling a job that is kept for inspection after a failure ends it as failed.
const KEEP_FAILURE_LEVEL: u32 = 4;
/// From this feature level on, a drain does not repeat a job that has no retries for lost workers.
const NO_REPEAT_LEVEL: u32 = 9;
/// How many provisioned machines may end soon after starting a job before the job fails. `max_attempts` overrides this.
const MAX_ENDED_MACHINES: usize = 10;
/// A job fails once this many of its attempts have been cut off on cloud functions, each after running for at least
/// half of the function's time limit.
const MAX_OUTLASTED_MACHINES: usize = 3;

/// Details that an agent may report with the result of an attempt.
#[derive(Clone, Copy, Default)]
pub(in crate::apply) struct RunDetails {
    /// The attempt failed in a process that was reused from an earlier job. The reuse may be the cause, so the job is
    /// requeued once without using a retry.
    pub(in crate::apply) retry_cold: bool,
    /// How long the attempt ran, as measured by the agent.
    pub(in crate::apply) ran_ms: Option<u64>,
}

/// The facts about the end of an attempt that decide what happens to its job.
struct Ending<'a> {
    by: EndedBy,
    reason: &'a Reason,
    worker: WorkerId,
    eviction: Option<Eviction>,
    /// Whether the job may have another attempt.
    can_retry: bool,
    retry_cold: bool,
    /// Whether the job has fallen back from a checkpoint on probation.
    has_fallen_back: bool,
}

/// The backoff or failure of a job whose provisioned machines keep shutting down while it runs.
#[derive(Default)]
struct RequeuePenalty {
    /// The message with which the job fails, if too many machines have ended.
    failure: Option<String>,
    /// The end of the job's backoff.
    not_before: Option<Millis>,
}

impl State {
    /// Ends a live attempt, releases its capacity and decides what happens to its job.
    pub(in crate::apply) fn end_attempt(&mut self, attempt: Attempt, by: EndedBy, reason: Reason, log: Option<LogEnd>) {
        self.end_attempt_with(attempt, by, reason, log, RunDetails::default());
    }

    /// Like [`State::end_attempt`], with the details that the agent has reported.
    pub(in crate::apply) fn end_attempt_with(
        &mut self,
        mut attempt: Attempt,
        by: EndedBy,
        reason: Reason,
        log: Option<LogEnd>,
        details: RunDetails,
    ) {
        debug_assert!(attempt.is_live() || crate::armed!("bug::ended-ends-again"), "only live attempts end");
        let id = attempt.id;
        let worker = attempt.worker;
        let (Some(job), Some(spec)) = (self.job(id.job), self.spec(id.job)) else {
            debug_assert!(false, "attempt {id:?} is of no job");
            return;
        };
        debug_assert!(job.attempt == id.attempt || !attempt.is_live(), "only the newest attempt is live, not {id:?}");
        let mut job = job.clone();

        // Decide whether the end counts for or against the worker. Cancels, evictions and missing secrets do not.
        let is_cancelled = job.cancel.is_some();
        let eviction = self.eviction_at_end(&attempt, &reason);
        let gang = self.gang_of(job.id).filter(|_| !is_cancelled);
        let has_succeeded = reason.is_success() || (gang.is_some() && reason.is_unmatched_output());
        let is_lost = matches!(reason, Reason::WorkerLost { .. });
        let went_silent = is_lost && matches!(by, EndedBy::Expiry | EndedBy::Dead);
        let reflects_on_worker =
            !is_cancelled && eviction.is_none() && !matches!(reason, Reason::SecretUnavailable { .. });
        let attributes_failures = self.feature_level() >= QUICK_FAILURES_LEVEL;
        let may_be_jobs_fault = if self.feature_level() >= ONLY_LOSSES_LEVEL {
            !has_succeeded && (!is_lost || by == EndedBy::Declined)
        } else {
            attributes_failures && !has_succeeded && reason.had_process()
        };
        let effect = WorkerEffect {
            succeeded: (reflects_on_worker && !may_be_jobs_fault).then_some(has_succeeded),
            lost_since: (reflects_on_worker && went_silent).then_some(attempt.assigned_at),
        };

        // If a provisioned machine has shut down while the job ran, both the pool and the job may have to back off.
        let mut penalty = RequeuePenalty::default();
        if by != EndedBy::Declined && !is_cancelled {
            let is_drained = eviction == Some(Eviction::Drained);
            self.record_machine_result(&attempt, is_drained || is_lost, reflects_on_worker);
            if is_drained {
                penalty = self.requeue_penalty(&attempt, &spec.retry);
            }
        }

        // Decide what happens to the job.
        let must_fail = penalty.failure.is_some();
        let reason = penalty.failure.map_or(reason, |message| Reason::WorkerLost { message });
        let next = if gang.is_some() {
            // A gang member waits until all members have ended, and `conclude_round` decides for all. That function
            // reads only the attempts' rows, so record the eviction there.
            attempt.eviction = attempt.own_eviction().or(eviction).or(attempt.eviction);
            job.state = JobState::Pending;
            RetryDecision::Requeue
        } else {
            let can_retry = !must_fail && self.may_start_again(&job, &spec.retry);
            let retry_cold = details.retry_cold && !has_succeeded;
            let was_stopped = is_cancelled || eviction.is_some();
            let trial_end = TrialEnd { reason: &reason, was_stopped, can_retry, ran_ms: details.ran_ms };
            let has_fallen_back = self.review_probation(&attempt, &trial_end);
            let ending = Ending { by, reason: &reason, worker, eviction, can_retry, retry_cold, has_fallen_back };
            self.decide_after_attempt(&mut job, &spec.retry, &ending)
        };
        if next == RetryDecision::Requeue {
            job.not_before = job.not_before.max(penalty.not_before);
        }

        // Write the rows and emit the events.
        let event_end = EndReason::from(&reason);
        let end = AttemptEnd { at: self.stamp(), by, reason, log, next };
        self.stop_meter(&attempt, &end, &spec, details.ran_ms);
        self.put_attempt(Attempt { end: Some(end), ..attempt });
        let set_aside = self.release_capacity(worker, id, effect);
        let owner = job.owner;
        let state = job.state;
        self.update_job(job);
        self.emit_attempt_end(id, worker, by, state, event_end);
        self.emit_set_aside(worker, set_aside);

        // When one member of a gang fails, the others usually fail too, so they say nothing about their workers.
        let succeeded_at_once = has_succeeded && id.attempt == 1;
        if attributes_failures && reflects_on_worker && gang.is_none() && !succeeded_at_once {
            self.attribute_quick_failures(id, owner, &spec.retry);
        }

        if let Some(gang) = gang {
            if !has_succeeded {
                self.end_round_of(id.job);
            }
            self.conclude_round(gang);
        }
        self.update_checkpoint_demand(id.job);
    }

    /// The eviction that ends an attempt, if any. An eviction is not the fault of the job or the worker, whether the
    /// worker returned the attempt or its lease expired.
    fn eviction_at_end(&self, attempt: &Attempt, reason: &Reason) -> Option<Eviction> {
        match *reason {
            Reason::Evicted { eviction, .. } => Some(eviction),
            Reason::WorkerLost { .. } => attempt
                .own_eviction()
                .or_else(|| self.is_worker_shutting_down(attempt.worker).then_some(Eviction::Drained)),
            _ => None,
        }
    }

    /// Requeues or finishes a job whose attempt has ended. For gangs, [`State::conclude_round`] does this.
    fn decide_after_attempt(&self, job: &mut Job, retry: &Retry, ending: &Ending<'_>) -> RetryDecision {
        let Ending { by, reason, worker, eviction, can_retry, retry_cold, has_fallen_back } = *ending;
        let now = self.stamp();

        // Declines, evictions, broken checkpoints and failures in a reused process are not the job's fault. They have
        // their own rules.
        if job.cancel.is_none() {
            if by == EndedBy::Declined && self.feature_level() >= FREE_DECLINES_LEVEL {
                return self.requeue_declined(job, eviction, worker, reason);
            }
            if let Some(eviction) = eviction {
                return self.requeue_evicted(job, retry, eviction, reason.clone(), can_retry);
            }
            if has_fallen_back || (retry_cold && can_retry && self.warm_key(job.id).is_some()) {
                job.state = JobState::Pending;
                job.not_before = None;
                return RetryDecision::Requeue;
            }
        }

        if self.failed_before_cancel(job, reason) {
            finish(job, reason.clone(), now);
            return RetryDecision::End;
        }
        retry_or_finish(job, retry, reason.clone(), worker, can_retry, now)
    }

    /// Fails the last attempt of jobs that a worker has declined and that no other worker can start either. The
    /// worker's error becomes the attempt's result, and the job's retry policy applies to it.
    pub(in crate::apply) fn fail_declined(&mut self, jobs: &[JobId]) -> Result {
        check(jobs.len() <= MAX_REMOVALS, "jobs", "at most 1,000 at once")?;
        let mut outcome = Outcome::Unchanged;
        for id in jobs {
            let Some((job, attempt, end)) = self.declined(*id) else { continue };
            let Some(spec) = self.spec(*id) else { continue };
            outcome = Outcome::Done;
            if let Some(gang) = self.gang_of(*id) {
                self.fail_declined_round(gang);
                continue;
            }

            let mut job = job.clone();
            let attempt = attempt.clone();
            let end = AttemptEnd { by: EndedBy::Result, ..end.clone() };
            // Store the attempt as failed first, so that `may_start_again` counts it towards `max_attempts`.
            self.put_attempt(Attempt { end: Some(end.clone()), ..attempt.clone() });

            let can_retry = self.may_start_again(&job, &spec.retry);
            let next =
                retry_or_finish(&mut job, &spec.retry, end.reason.clone(), attempt.worker, can_retry, self.stamp());
            let state = job.state;
            let event_end = EndReason::from(&end.reason);
            self.put_attempt(Attempt { end: Some(AttemptEnd { next, ..end }), ..attempt });
            self.update_job(job);
            self.emit_attempt_end(attempt.id, attempt.worker, EndedBy::Result, state, event_end);
        }
        Ok(outcome)
    }

    /// Whether the worker's agent has announced its shutdown, or the worker has reached its time limit. In both cases,
    /// the agent may be killed before it has returned its attempts.
    fn is_worker_shutting_down(&self, worker: WorkerId) -> bool {
        let Some(worker) = self.worker(worker) else { return false };
        let level = self.feature_level();
        (level >= STOP_EVICTS_LEVEL && worker.is_shutting_down())
            || (level >= COST_CONTROL_LEVEL && worker.ends_at().is_some_and(|end| end <= self.stamp()))
    }

    /// Records for the pool whether the machine of an ending attempt did useful work or ended early.
    fn record_machine_result(&mut self, attempt: &Attempt, is_cut_off: bool, has_result: bool) {
        let is_long = attempt.assigned_at.plus(SHORT_ATTEMPT_MS) <= self.stamp();
        if attempt.started_at.is_some() && (is_long || (has_result && !is_cut_off)) {
            self.record_work(attempt.worker);
        } else if is_cut_off && self.self_terminated_worker(attempt.worker).is_some() {
            self.record_early_end(attempt.worker);
        }
    }

    /// The row of a provisioned worker that is ending, unless an administrator has drained or removed it.
    fn self_terminated_worker(&self, id: WorkerId) -> Option<&ProvisionedWorker> {
        let provisioned = self.provisioned_worker(id).filter(|_| self.feature_level() >= COST_CONTROL_LEVEL)?;
        (self.may_have_ended_by_itself(id) && !self.is_revoked(Caller::Agent(id))).then_some(provisioned)
    }

    /// Computes the backoff or failure of a job whose provisioned machine has shut down while the job ran. Such a
    /// requeue costs no retry but orders another machine, so it must be limited. Other workers cause no penalty.
    fn requeue_penalty(&self, attempt: &Attempt, retry: &Retry) -> RequeuePenalty {
        let Some(provisioned) = self.self_terminated_worker(attempt.worker) else { return RequeuePenalty::default() };
        let now = self.stamp();

        // Collect the attempts that have lost their machine, with their end times. `times` counts the short ones.
        let earlier = self.attempts(attempt.id.job).filter(|attempt| !attempt.was_declined()).filter_map(|attempt| {
            let end = attempt.end.as_ref().filter(|end| end.next == RetryDecision::Requeue)?;
            let was_reclaimed =
                self.feature_level() >= BORROWING_LEVEL && matches!(attempt.eviction, Some(Eviction::Preempted { .. }));
            (!was_reclaimed && self.may_have_ended_by_itself(attempt.worker)).then_some((attempt, end.at))
        });
        let ended: Vec<_> = earlier.chain([(attempt, now)]).collect();
        let times = ended.iter().filter(|(attempt, end)| *end < attempt.assigned_at.plus(SHORT_ATTEMPT_MS)).count();

        // Fail the job if it seems to kill its machines or to outlast them, unless `max_attempts` sets its own bound.
        let too_often = (times >= MAX_ENDED_MACHINES).then(|| {
            format!("{times} machines have ended under it; check whether the job ends them, or set --max-attempts")
        });
        let is_function = self.provider(&provisioned.provider).is_some_and(|provider| !provider.can_list());
        let too_long = self.time_limit_failure(attempt, &ended).filter(|_| is_function);
        let failure = too_long.or(too_often).filter(|_| retry.max_attempts == 0);

        let not_before = self.staggered_backoff_end(attempt, provisioned, u32::try_from(times).unwrap_or(u32::MAX));
        RequeuePenalty { failure, not_before: not_before.filter(|at| *at > now) }
    }

    /// The end of a job's backoff after it has lost its machine `times` times.
    ///
    /// The backoff starts after the pool's own backoff, so that the next machine goes to other jobs. Jobs that shared
    /// the machine are requeued one by one, in the opposite order each time. If one of these jobs kills its machines,
    /// it then sometimes does so while it runs alone, and so reaches [`MAX_ENDED_MACHINES`] before the other jobs do.
    fn staggered_backoff_end(&self, attempt: &Attempt, provisioned: &ProvisionedWorker, times: u32) -> Option<Millis> {
        let backoff_ms = Defect::FinishedNothing.backoff_ms(times)?;
        let pool_errors = self
            .provider(&provisioned.provider)
            .into_iter()
            .flat_map(|provider| provider.unfit_errors(&provisioned.pool));
        let start = pool_errors.map(|error| error.next_try).fold(attempt.assigned_at, Millis::max);

        let jobs_after = self.live_attempts(provisioned.id).count().saturating_sub(1) as u64;
        let jobs_before = u64::from(provisioned.assigned.min(provisioned.size.slots)).saturating_sub(jobs_after + 1);
        let turn_ms = backoff_ms + 2 * self.stamp().0.saturating_sub(provisioned.ordered_at.0);
        let place = if times.is_multiple_of(2) { jobs_before } else { jobs_after };

        Some(start.plus((backoff_ms + place * turn_ms).min(ENDED_MACHINE_BACKOFF_RANGE_MS.1)))
    }

    /// Whether a worker is a provisioned machine that no administrator has drained, so that any shutdown was its own
    /// doing. This is assumed for a worker whose row is already deleted.
    fn may_have_ended_by_itself(&self, id: WorkerId) -> bool {
        self.worker(id).is_none_or(|worker| {
            (self.provisioned_worker(id).is_some() || worker.provider.is_some())
                && (worker.drain.is_none() || worker.is_shutting_down())
        })
    }

    /// The failure message of a job that is too long for its machines: this attempt ends near the worker's time limit,
    /// and too many attempts have run for at least half of that limit.
    fn time_limit_failure(&self, attempt: &Attempt, ended: &[(&Attempt, Millis)]) -> Option<String> {
        let worker = self.worker(attempt.worker)?;
        let now = self.stamp();
        let ends_at = worker.ends_at()?;
        let life_ms = ends_at.0.saturating_sub(worker.opened_at.0);

        let is_long = |attempt: &Attempt, end: Millis| {
            attempt.started_at.is_some() && attempt.assigned_at.plus(life_ms / 2) <= end
        };
        let times = ended.iter().filter(|(attempt, end)| is_long(attempt, *end)).count();
        let is_near_limit = ends_at <= now.plus(life_ms / 4);
        (is_near_limit && is_long(attempt, now) && times >= MAX_OUTLASTED_MACHINES).then(|| {
            let limit = format!("its workers' time limit of {} s", life_ms / 1_000);
            format!("it ran into {limit} {times} times; shorten the job, or set --max-attempts")
        })
    }

    /// Whether the job had already failed and was only kept for inspection when it was cancelled. It then ends as
    /// failed.
    fn failed_before_cancel(&self, job: &Job, reason: &Reason) -> bool {
        let is_kept = || {
            self.job_options(job.id).and_then(JobOptions::interactive).is_some_and(|mode| mode.keep_on_failure_ms > 0)
        };
        let has_failed = !reason.is_success()
            && matches!(
                reason,
                Reason::Exited { .. }
                    | Reason::ExitedAfterKill { .. }
                    | Reason::Signaled { .. }
                    | Reason::OutOfMemory
                    | Reason::OutputsMissing { .. }
            );
        job.cancel.is_some() && has_failed && self.feature_level() >= KEEP_FAILURE_LEVEL && is_kept()
    }

    /// Requeues a job whose attempt was declined. The backoff doubles with each consecutive decline.
    pub(in crate::apply) fn requeue_declined(
        &self,
        job: &mut Job,
        eviction: Option<Eviction>,
        worker: WorkerId,
        reason: &Reason,
    ) -> RetryDecision {
        let wait = match eviction {
            Some(Eviction::WorkerShortage) => REJECTION_BACKOFF_MS,
            Some(_) => 0,
            // The job's own process has refused the worker. The job never returns there, so it needs no backoff.
            None if reason.is_declined_by_process() => 0,
            None => {
                job.avoid_worker = Some(worker);
                let earlier = self.attempts(job.id).rev().skip(1);
                let declines = earlier.take_while(|attempt| self.counts_as_declined(attempt)).take(6).count();
                [0, 1, 2, 4, 8, 16, 32][declines] * REJECTION_BACKOFF_MS
            }
        };

        job.state = JobState::Pending;
        job.not_before = (wait > 0).then(|| self.stamp().plus(wait));
        RetryDecision::Requeue
    }

    /// Requeues a job whose attempt was evicted, or ends the job if it may not start again. A job that its worker
    /// rejected is always requeued, because its process never started.
    pub(in crate::apply) fn requeue_evicted(
        &self,
        job: &mut Job,
        retry: &Retry,
        eviction: Eviction,
        reason: Reason,
        can_retry: bool,
    ) -> RetryDecision {
        let now = self.stamp();
        let next = match eviction {
            Eviction::WorkerShortage | Eviction::NoCapacity | Eviction::RoundEnded => RetryDecision::Requeue,
            Eviction::Drained if retry.infrastructure == 0 && self.feature_level() >= NO_REPEAT_LEVEL => {
                RetryDecision::BudgetExhausted { budget: RetryBudget::Infrastructure }
            }
            Eviction::Drained if can_retry => RetryDecision::Requeue,
            Eviction::Drained => RetryDecision::MaxAttempts,
            Eviction::Preempted { .. } if can_retry && self.is_borrowing(job.id) => RetryDecision::Requeue,
            Eviction::Preempted { .. } => spend_retry(&mut job.retries, RetryBudget::Preemption, retry, can_retry),
        };

        match next {
            RetryDecision::Requeue | RetryDecision::Retry { .. } => {
                job.state = JobState::Pending;
                job.not_before = (eviction == Eviction::WorkerShortage).then(|| now.plus(REJECTION_BACKOFF_MS));
            }
            RetryDecision::End | RetryDecision::BudgetExhausted { .. } | RetryDecision::MaxAttempts => {
                finish(job, reason, now);
            }
        }
        next
    }

    /// Whether a job may have another attempt after its newest one.
    pub(in crate::apply) fn may_start_again(&self, job: &Job, retry: &Retry) -> bool {
        let free_attempts = || match self.feature_level() {
            FREE_DECLINES_LEVEL.. => self.attempts(job.id).filter(|attempt| self.counts_as_declined(attempt)).count(),
            _ => 0,
        };
        let max_attempts = retry.max_attempts;
        max_attempts == 0
            || job.attempt < max_attempts
            || (job.attempt as usize).saturating_sub(free_attempts()) < max_attempts as usize
    }

    /// Whether a job may be preempted. It may not if it would get no further attempt afterwards.
    pub fn may_be_preempted(&self, job: &Job, spec: &JobSpec) -> bool {
        spec.preemptible
            && job.cancel.is_none()
            && job.retries.preemption < spec.retry.preemption
            && self.may_start_again(job, &spec.retry)
    }

    pub(in crate::apply) fn emit_attempt_end(
        &mut self,
        id: AttemptRef,
        worker: WorkerId,
        by: EndedBy,
        state: JobState,
        end: EndReason,
    ) {
        let AttemptRef { job, attempt, .. } = id;
        if by == EndedBy::Expiry {
            self.emit(&Event::AttemptLost { job, attempt, worker });
        }
        self.emit(&if state.is_terminal() {
            Event::JobEnded { job, attempt, worker: Some(worker), state, end }
        } else {
            Event::JobRequeued { job, attempt, worker, end }
        });
    }

    /// Releases the capacity that an attempt held on its worker, and applies `effect` to the worker's success rate and
    /// its record of lost attempts. Returns the period for which the worker is set aside, if this loss was one too
    /// many.
    fn release_capacity(&mut self, worker: WorkerId, attempt: AttemptRef, effect: WorkerEffect) -> Option<SetAside> {
        let worker = self.worker(worker)?;
        let spec = self.spec(attempt.job)?;

        // If the agent reported a new capacity while an exclusive job ran, that capacity takes effect now.
        let used = worker.used.minus(&self.held_alone(attempt.job, &spec, worker.id));
        let capacity = worker.next_capacity().unwrap_or(worker.capacity);
        let mut worker = Worker { capacity, used, ..worker.clone() };
        worker.extensions.remove(Worker::NEXT_CAPACITY);

        if let Some(succeeded) = effect.succeeded {
            worker.record_result(succeeded);
        }
        let mut set_aside = None;
        if let Some(assigned_at) = effect.lost_since
            && worker.removed_at.is_none()
        {
            set_aside = worker.record_loss(Loss::Attempt, assigned_at, self.stamp(), self.set_aside_policy());
        }

        if self.live_attempts(worker.id).next().is_none() {
            worker.state = match worker.state {
                WorkerState::Busy => WorkerState::Ready,
                WorkerState::Terminating => WorkerState::Terminated,
                state => state,
            };
        }

        let id = worker.id;
        self.put_worker(worker);
        self.recount_gpus(id);
        self.record_worker_activity(id, 0);
        set_aside
    }
}

/// How the end of an attempt changes its worker's record of reliability.
#[derive(Clone, Copy, Debug)]
struct WorkerEffect {
    /// Whether the attempt succeeded; `None` if the end says nothing about the worker.
    succeeded: Option<bool>,
    /// When the attempt was assigned, if the worker lost it.
    lost_since: Option<Millis>,
}

/// How long a job waits after a worker has rejected it, for example for lack of disk space. By then a heartbeat has
/// reported the shortage, so the leader chooses another worker.
const REJECTION_BACKOFF_MS: u64 = 2_000;

/// Decides the job's next state after an attempt that was not evicted.
pub(in crate::apply) fn retry_or_finish(
    job: &mut Job,
    retry: &Retry,
    reason: Reason,
    worker: WorkerId,
    can_retry: bool,
    now: Millis,
) -> RetryDecision {
    if let Some(request) = job.cancel.as_ref().filter(|_| !crate::armed!("bug::cancel-lost")) {
        let reason = cancelled(request, Some(&reason));
        finish(job, reason, now);
        return RetryDecision::End;
    }

    let next = match retry_budget(&reason, retry) {
        Some(budget) => spend_retry(&mut job.retries, budget, retry, can_retry),
        None => RetryDecision::End,
    };
    let RetryDecision::Retry { budget, .. } = next else {
        finish(job, reason, now);
        return next;
    };

    job.state = JobState::Pending;
    job.not_before = backoff(job, retry).map(|wait| now.plus(wait));
    job.avoid_worker = Some(worker);
    RetryDecision::Retry { budget, not_before: job.not_before }
}

/// The budget that pays for a retry after this end; `None` if this end is not retried.
pub(in crate::apply) fn retry_budget(reason: &Reason, retry: &Retry) -> Option<RetryBudget> {
    let failure =
        |code: i32| (retry.exit_codes.is_empty() || retry.exit_codes.contains(&code)).then_some(RetryBudget::Failure);
    match reason {
        reason if reason.is_success() || reason.is_declined_by_process() => None,
        Reason::Cancelled { .. } | Reason::Skipped { .. } | Reason::Marked { .. } => None,
        Reason::Exited { code } | Reason::ExitedAfterKill { code } | Reason::OutputsMissing { code, .. } => {
            failure(*code)
        }
        // The exit code that a shell reports for a signal.
        Reason::Signaled { signal } => failure(signal.saturating_add(128)),
        Reason::OutOfMemory => failure(137),
        Reason::CouldNotStart { cause: StartFailure::NotFound, .. } => failure(127),
        Reason::CouldNotStart { .. } => failure(126),
        Reason::Timeout { .. } => Some(RetryBudget::Timeout),
        Reason::WorkerLost { .. }
        | Reason::NotProvisioned { .. }
        | Reason::SecretUnavailable { .. }
        | Reason::Evicted { .. } => Some(RetryBudget::Infrastructure),
    }
}

/// Uses one retry of a budget, if the budget and the maximum number of attempts allow it.
fn spend_retry(used: &mut RetriesUsed, budget: RetryBudget, retry: &Retry, can_retry: bool) -> RetryDecision {
    let (used, allowed) = match budget {
        RetryBudget::Infrastructure => (&mut used.infrastructure, retry.infrastructure),
        RetryBudget::Failure => (&mut used.failure, retry.failure),
        RetryBudget::Timeout => (&mut used.timeout, retry.timeout),
        RetryBudget::Preemption => (&mut used.preemption, retry.preemption),
    };

    if *used >= allowed {
        return RetryDecision::BudgetExhausted { budget };
    }
    if !can_retry {
        return RetryDecision::MaxAttempts;
    }

    *used += 1;
    RetryDecision::Retry { budget, not_before: None }
}

/// How long the next attempt waits; `None` if not at all. The wait doubles with each retry up to the longest backoff.
/// Then a hash of job and attempt shortens it by up to a half, so that jobs that failed together do not retry together.
fn backoff(job: &Job, retry: &Retry) -> Option<u64> {
    let retries = job.retries.infrastructure.saturating_add(job.retries.failure).saturating_add(job.retries.timeout);
    let doublings = retries.saturating_sub(1).min(63);
    let full = retry.backoff_initial_ms.saturating_mul(1 << doublings).min(retry.backoff_max_ms);

    let mut seed = [0; 20];
    seed[..16].copy_from_slice(&job.id.0.to_be_bytes());
    seed[16..].copy_from_slice(&job.attempt.to_be_bytes());
    let jitter = xxh3_64(&seed) % (full / 2 + 1);
    Some(full - jitter).filter(|wait| *wait > 0)
}
