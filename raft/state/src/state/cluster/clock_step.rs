//! Moves the stamp and all timers forward together, by the rules of [`crate::model::clock_step`].

use std::collections::BTreeSet;

use crate::model::{
    ids::{JobId, Millis, TokenId},
    job::Job,
    pipeline::JobOptions,
    provider::ProvisionedWorker,
    registry::{IDEMPOTENCY_KEY_TTL_MS, Token, Tombstone, Worker},
};
use crate::state::{State, rows::Meta};

/// The latest time to which the cluster's clock may jump. It keeps the shifted timers from overflowing.
const MAX_STEP_TARGET: Millis = Millis(1 << 53);
/// From this feature level on, a step does not shorten the time for which a repeated submission is recognised.
const TOMBSTONE_TIMER_LEVEL: u32 = 8;

impl State {
    /// The sum of all forward jumps of the cluster's clock, in milliseconds ([`crate::clock_step`]).
    pub fn stepped_ms(&self) -> u64 {
        self.clock_steps.get(&()).map_or(0, |steps| steps.total_ms)
    }

    /// Adds to a recorded time all jumps that the cluster's clock has made since then ([`crate::clock_step`]).
    /// Subtracting the result from the current stamp gives the time that has really elapsed.
    pub fn as_timer(&self, date: Millis) -> Millis {
        date.plus(self.clock_steps.get(&()).map_or(0, |steps| steps.ms_since(date)))
    }

    /// The time of the newest disaster recovery, adjusted for later clock jumps ([`State::as_timer`]). The stored time
    /// is never adjusted, because backups and agents identify the recovery by it.
    pub(crate) fn recovery_timer(&self) -> Option<Millis> {
        Some(self.as_timer(self.cluster()?.recovered_at?))
    }

    /// When the idempotency key of a pipeline that was removed at `removed_at` expires.
    pub fn pipeline_key_expiry(&self, removed_at: Millis) -> Millis {
        let is_timer = self.feature_level() >= TOMBSTONE_TIMER_LEVEL;
        let since = if is_timer { self.as_timer(removed_at) } else { removed_at };
        since.plus(IDEMPOTENCY_KEY_TTL_MS)
    }

    /// Moves the stamp forward to `target`, and all timers with it. Returns `false` if the stamp was not behind. Costs
    /// O(timers).
    pub(crate) fn step_clock(&mut self, target: Millis) -> bool {
        let from = self.stamp();
        let step_ms = target.min(MAX_STEP_TARGET).0.saturating_sub(from.0);
        if step_ms == 0 {
            return false;
        }

        // The stamp moves last, because the indexes compare each timer with it.
        self.shift_backoffs(step_ms);
        self.shift_start_deadlines(step_ms);
        self.shift_attempts(step_ms);
        self.shift_workers(step_ms);
        self.shift_provisioning(step_ms);
        self.shift_usage(step_ms);
        if self.feature_level() >= TOMBSTONE_TIMER_LEVEL {
            self.shift_tombstones(step_ms);
        }

        let mut steps = self.clock_steps.get(&()).cloned().unwrap_or_default();
        steps.record(from, step_ms);
        self.clock_steps.put((), steps, &mut self.dirty);

        let meta = self.meta.get(&()).cloned().unwrap_or_default();
        self.meta.put((), Meta { stamp: from.plus(step_ms), ..meta }, &mut self.dirty);
        self.advance(self.stamp());
        true
    }

    fn shift_backoffs(&mut self, step_ms: u64) {
        for (until, position) in self.indexes.backoff.clone() {
            let Some(job) = self.submitted_at_position(position) else { continue };
            // A job from before feature level 4 stores its `--start-at` time as a backoff. The user has chosen that
            // time, so it must not move.
            let start_at = self.job_options(job.id).and_then(|options| options.start_at);
            if start_at.is_none_or(|at| at.0 != until.0) {
                self.update_job(Job { not_before: Some(until.plus(step_ms)), ..job.clone() });
            }
        }
    }

    fn shift_start_deadlines(&mut self, step_ms: u64) {
        let waiting = self.indexes.start_by.iter().map(|&(_, job)| job);
        // An assigned job needs its deadline again if its worker declines it.
        let assigned = self.indexes.live.keys().map(|&(_, job, _)| job);

        for job in waiting.chain(assigned).collect::<BTreeSet<JobId>>() {
            if let Some(options) = self.job_options(job)
                && let Some(by) = options.start_by
            {
                self.update_job_options(JobOptions { start_by: Some(by.plus(step_ms)), ..options.clone() }, None);
            }
        }
    }

    fn shift_attempts(&mut self, step_ms: u64) {
        for &(_, id, number) in self.indexes.live.clone().keys() {
            let Some(mut attempt) = self.attempt(id, number).cloned() else { continue };
            let started_at = attempt.started_at.map(|at| at.plus(step_ms));

            // The job's start time moves only if it is the start time of this attempt.
            if let Some(job) = self.job(id).filter(|job| started_at.is_some() && job.started_at == attempt.started_at) {
                self.update_job(Job { started_at, ..job.clone() });
            }

            attempt.started_at = started_at;
            attempt.assigned_at = attempt.assigned_at.plus(step_ms);
            self.put_attempt(attempt);
        }
    }

    /// Moves the timers of all workers forward by `step_ms`, so that a clock jump does not count as elapsed time.
    fn shift_workers(&mut self, step_ms: u64) {
        let shift = |at: &mut Millis| *at = at.plus(step_ms);
        for (_, old) in self.workers.clone().iter() {
            let silent_since = old.silent_since().map(|at| at.plus(step_ms));
            let mut worker = old.clone().with(Worker::SILENT_SINCE, &silent_since);
            shift(&mut worker.opened_at);
            // The registration time is a timer only for provisioned workers, whose pool's maximum age counts from it.
            if self.provisioned_worker(worker.id).is_some() {
                shift(&mut worker.registered_at);
            }

            if let Some(deadline) = worker.drain.as_mut().and_then(|drain| drain.deadline.as_mut()) {
                shift(deadline);
            }
            if let Some(set_aside) = &mut worker.set_aside {
                shift(&mut set_aside.until);
            }
            for flap in &mut worker.flaps.recent {
                shift(&mut flap.at);
            }
            shift(&mut worker.flaps.last_span_end);

            // Bypass `put_worker`, which would restore the unshifted `SILENT_SINCE` from the old row.
            self.indexes.set_worker(Some(old), &worker);
            self.workers.put(worker.id, worker, &mut self.dirty);
        }
    }

    fn shift_tombstones(&mut self, step_ms: u64) {
        // Writing the rows fills this index again, with the shifted times.
        self.indexes.tombstones.clear();
        for (job, old) in self.tombstones.clone().iter() {
            self.put_tombstone(*job, Tombstone { until: old.until.plus(step_ms), ..old.clone() });
        }
    }

    fn shift_provisioning(&mut self, step_ms: u64) {
        for (_, provider) in self.providers.clone().iter() {
            self.write_provider(provider.shifted(step_ms));
        }

        // Writing the rows fills this index again, with the shifted times.
        self.indexes.deleted_workers.clear();
        for (_, old) in self.provisioned_workers.clone().iter() {
            let gone_by = old.gone_by().map(|at| at.plus(step_ms));
            self.put_provisioned_worker(ProvisionedWorker {
                ordered_at: old.ordered_at.plus(step_ms),
                active_at: old.active_at.plus(step_ms),
                gone_at: old.gone_at.map(|at| at.plus(step_ms)),
                ..old.clone().with(ProvisionedWorker::GONE_BY, &gone_by)
            });

            // The enrollment token must stay valid for as long as the worker may take to start.
            if let Some(token) = self.token(TokenId(old.id.0)).filter(|_| old.is_starting()) {
                self.put_token(Token { expires_at: token.expires_at.plus(step_ms), ..token.clone() });
            }
        }
    }
}
