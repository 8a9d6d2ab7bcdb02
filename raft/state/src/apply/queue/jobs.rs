//! Commands that cancel jobs, and remove ended ones.

use crate::{
    apply::{Context, Result},
    format::invalid::check,
    model::{
        events::{EndReason, Event},
        ids::JobId,
        job::{CancelRequest, Job, JobState, cancelled, finish},
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
        registry::{IDEMPOTENCY_KEY_TTL_MS, Tombstone},
    },
    state::State,
};

/// How long the id of a removed job is remembered, so that a repeated submission does not run it again: one hour.
const TOMBSTONE_TTL_MS: u64 = 3_600_000;
/// From this feature level on, idempotency keys are kept for [`IDEMPOTENCY_KEY_TTL_MS`].
pub(in crate::apply) const KEYS_LEVEL: u32 = 3;
/// Above this number of idempotency keys (about 300 MB), the keys of newly removed jobs are kept for only an hour.
const MAX_KEYS: usize = 1_000_000;
/// Maximum number of jobs that one command removes, so that no command takes long.
pub const MAX_REMOVALS: usize = 1_000;

impl State {
    /// Looks up a job. The refusal says whether it was removed or is unknown.
    pub(in crate::apply) fn known_job(&self, id: JobId) -> Result<&Job> {
        let removed = self.tombstones.contains(&id);
        self.job(id).ok_or(if removed { Refusal::JobRemoved { job: id } } else { Refusal::UnknownJob { job: id } })
    }

    /// Cancels a job. A pending job ends at once. A job with a live attempt continues until the process has ended or
    /// the lease has expired, and then always ends as cancelled. Only the first request is recorded; repeating it
    /// changes nothing. Cancelling a gang member cancels the whole gang.
    pub(in crate::apply) fn cancel_job(&mut self, context: Context, id: JobId, reason: &str) -> Result {
        check(reason.len() <= 256, "reason", "at most 256 bytes")?;
        let id = self.gang_of(id).unwrap_or(id);
        let job = self.known_job(id)?;
        if job.cancel.is_some() && (job.state == JobState::Cancelled || !job.state.is_terminal()) {
            return Ok(Outcome::CancelAccepted { job: id, state: job.state });
        }
        if job.state.is_terminal() {
            return Err(Refusal::AlreadyTerminal { job: id, state: job.state });
        }

        let job = job.clone();
        let request = CancelRequest { by: context.caller, reason: reason.to_string(), at: self.stamp() };
        let attempt = job.attempt;
        let mut state = self.request_cancel(job, request);
        self.emit(&Event::JobCancelRequested { job: id, by: context.caller });
        if state.is_terminal() {
            self.emit(&Event::JobEnded { job: id, attempt, worker: None, state, end: EndReason::Cancelled });
        } else if self.machines(id) > 1 {
            // Cancel a gang's members now. Otherwise they could end first, and `conclude_round` would ignore the
            // cancel.
            self.cancel_tasks(id)?;
            state = self.known_job(id)?.state;
        }
        Ok(Outcome::CancelAccepted { job: id, state })
    }

    /// Records a cancel request, and ends the job if it has no live attempt or unfinished task. Returns its state.
    pub(in crate::apply) fn request_cancel(&mut self, mut job: Job, request: CancelRequest) -> JobState {
        let id = job.id;
        let has_tasks = self.array(id).is_some_and(|array| array.tasks.active() > 0);
        if job.state == JobState::Pending && !has_tasks {
            let reason = cancelled(&request, None);
            finish(&mut job, reason, self.stamp());
        }

        job.cancel = Some(Box::new(request));
        if let Some(attempt) = self.attempts.get(&(id, job.attempt)) {
            self.indexes.set_cancelled(attempt);
        }
        let state = job.state;
        self.update_job(job);
        self.stop_array(id);
        state
    }

    /// Removes jobs that have ended and skips all others. The jobs of a pipeline are removed with the pipeline.
    pub(in crate::apply) fn remove_jobs(&mut self, context: Context, jobs: &[JobId]) -> Result {
        check(jobs.len() <= MAX_REMOVALS, "jobs", "at most 1,000 at once")?;

        let mut removed = 0_usize;
        let mut has_more = false;
        for id in jobs {
            // A task needs no tombstone, because its array records how it ended.
            if self.job_options(*id).is_some_and(JobOptions::is_task) {
                if self.job(*id).is_some_and(|job| job.state.is_terminal()) {
                    self.remove_job(*id);
                    removed += 1;
                }
                continue;
            }

            let is_standalone = self.job_options(*id).is_none_or(|options| options.pipeline.is_none());
            if is_standalone && self.job(*id).is_some_and(|job| job.state.is_terminal()) {
                let (count, is_gone) = self.remove_with_tasks(*id, MAX_REMOVALS.saturating_sub(removed));
                removed += count;
                if !is_gone {
                    // The next command continues with this array.
                    has_more = true;
                    break;
                }
            }
        }

        let removed = u32::try_from(removed).unwrap_or(u32::MAX);
        if removed > 0 {
            self.emit(&Event::JobsRemoved { jobs: removed, by: context.caller });
        } else if !has_more {
            return Ok(Outcome::Unchanged);
        }
        Ok(Outcome::Removed { jobs: removed })
    }

    /// Removes up to `limit` task jobs of an ended job, and then the job itself if no task is left. Returns the number
    /// of removed jobs, and whether the job itself was removed.
    pub(in crate::apply) fn remove_with_tasks(&mut self, id: JobId, limit: usize) -> (usize, bool) {
        let (tasks, is_done) = self.remove_tasks(id, limit);
        let is_gone = is_done && self.remove_ended_job(id);
        (tasks + usize::from(is_gone), is_gone)
    }

    /// Removes an ended job and leaves a tombstone. Returns false if there is no such job, or it is still needed.
    pub(in crate::apply) fn remove_ended_job(&mut self, id: JobId) -> bool {
        let Some(job) = self.job(id).filter(|job| job.state.is_terminal()) else { return false };
        if self.has_dependents(id) {
            return false;
        }

        let idempotency_key = job.idempotency_key.clone();
        let keeps_key = idempotency_key.is_some()
            && self.feature_level() >= KEYS_LEVEL
            && self.indexes.idempotency_keys.len() <= MAX_KEYS;
        let until = self.stamp().plus(if keeps_key { IDEMPOTENCY_KEY_TTL_MS } else { TOMBSTONE_TTL_MS });
        let tombstone = Tombstone { owner: job.owner, idempotency_key, digest: job.digest, until };

        self.remove_job(id);
        self.put_tombstone(id, tombstone);
        true
    }
}
