//! Commands for jobs: submit, cancel, and the removal of ended jobs.

use crate::{
    apply::{Context, Result},
    command::{SubmitJob, validate},
    format::invalid::check,
    model::{
        array::DERIVED_IDS_LEVEL,
        dependencies::{SHARED_DEPENDENCIES_LEVEL, ancestors_barrier},
        events::{EndReason, Event},
        ids::{Caller, JobId},
        job::{CancelRequest, Job, JobState, RetriesUsed, cancelled, finish},
        limit::groups_of,
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
        registry::Tombstone,
        spec::JobSpec,
    },
    state::{State, index::body_len},
};

/// Maximum size of the bodies of all jobs that have not ended, in bytes.
const MAX_QUEUED_BYTES: u64 = 4 << 30;
/// How long the id of a removed job is remembered, so that a repeated submission does not run it again: one hour.
const TOMBSTONE_TTL_MS: u64 = 3_600_000;
/// How long a removed job or pipeline is still recognised by its idempotency key: seven days. Clusters below
/// [`KEYS_LEVEL`] forget the key of a job after an hour, and that of a pipeline at once.
pub const IDEMPOTENCY_KEY_TTL_MS: u64 = 7 * 24 * 3_600_000;
/// From this feature level on, idempotency keys are kept for [`IDEMPOTENCY_KEY_TTL_MS`].
pub(in crate::apply) const KEYS_LEVEL: u32 = 3;
/// Above this number of idempotency keys (about 300 MB), the keys of newly removed jobs are kept for only an hour.
const MAX_KEYS: usize = 1_000_000;
/// Maximum number of jobs that one command removes, so that no command takes long.
pub const MAX_REMOVALS: usize = 1_000;

impl State {
    /// Submits a job and puts it into the queue. A repeated submission is recognised by the job's id or by the caller's
    /// idempotency key. If the payload is the same, the outcome names the existing job; if not, the command is refused.
    pub(in crate::apply) fn submit_job(&mut self, context: Context, submission: &SubmitJob) -> Result {
        validate::stored(submission)?;
        if let Some(known) = self.known_submission(context.caller, submission) {
            return known;
        }

        self.check_id(submission.job)?;
        self.check_secrets(&submission.spec, context.caller)?;
        self.check_queued_bytes(&submission.spec)?;
        let options = self.default_options(submission.job, context.caller);
        self.check_max_timeout(groups_of(context.caller, options.as_ref()), submission.spec.timeout_ms)?;

        let idempotency_key = submission.idempotency_key.clone();
        let job = Job { idempotency_key, ..self.pending_job(context, submission.job, submission.digest) };
        self.insert_job(job, &submission.spec, options);
        Ok(Outcome::Submitted { job: submission.job, existing: false })
    }

    /// A new job of the caller that enters the queue now.
    pub(in crate::apply) fn pending_job(&self, context: Context, id: JobId, digest: [u8; 32]) -> Job {
        Job {
            id,
            owner: context.caller,
            digest,
            idempotency_key: None,
            submitted_index: context.index,
            submitted_offset: context.offset,
            submitted_at: self.stamp(),
            state: JobState::Pending,
            reason: None,
            attempt: 0,
            cancel: None,
            retries: RetriesUsed::default(),
            not_before: None,
            avoid_worker: None,
            started_at: None,
            finished_at: None,
            retry_of: None,
        }
    }

    /// Looks up a job. The refusal says whether it was removed or is unknown.
    pub(in crate::apply) fn known_job(&self, id: JobId) -> Result<&Job> {
        let removed = self.tombstones.contains(&id);
        self.job(id).ok_or(if removed { Refusal::JobRemoved { job: id } } else { Refusal::UnknownJob { job: id } })
    }

    /// Checks that the id of a new job collides with no id that the cluster derives or still uses.
    pub(in crate::apply) fn check_id(&self, id: JobId) -> Result<()> {
        if self.feature_level() >= DERIVED_IDS_LEVEL {
            self.check_not_derived(id)?;
        }
        let is_ambiguous =
            self.feature_level() >= SHARED_DEPENDENCIES_LEVEL && self.job(ancestors_barrier(id)).is_some();
        check(!is_ambiguous, "id", "a new UUIDv7")?;
        self.check_no_outputs(id)
    }

    pub(in crate::apply) fn check_queued_bytes(&self, spec: &JobSpec) -> Result<()> {
        let queued_bytes = self.counts().queued_bytes;
        let fits = queued_bytes.saturating_add(body_len(spec)) <= MAX_QUEUED_BYTES;
        if fits { Ok(()) } else { Err(Refusal::QueueFull { queued_bytes }) }
    }

    pub(in crate::apply) fn known_submission(&self, caller: Caller, submission: &SubmitJob) -> Option<Result> {
        if let Some(known) = self.match_submission(submission.job, caller, submission) {
            return Some(known);
        }
        let key = submission.idempotency_key.as_deref()?;
        let job = *self.indexes.idempotency_keys.get(&(caller, key.into()))?;
        self.match_submission(job, caller, submission)
    }

    /// The answer to a submission that repeats the id or idempotency key of `job`: success if the job exists with the
    /// same owner and content, and otherwise a refusal. Returns `None` if the job neither exists nor was removed
    /// recently.
    fn match_submission(&self, job: JobId, caller: Caller, submission: &SubmitJob) -> Option<Result> {
        let same = |owner: Caller, digest: [u8; 32]| {
            owner == caller && (digest == submission.digest || crate::armed!("bug::digest-not-compared"))
        };
        if let Some(existing) = self.job(job) {
            return Some(if same(existing.owner, existing.digest) {
                Ok(Outcome::Submitted { job, existing: true })
            } else {
                Err(Refusal::PayloadMismatch { job })
            });
        }

        let tombstone = self.tombstones.get(&job)?;
        (tombstone.until > self.stamp()).then(|| {
            let same = same(tombstone.owner, tombstone.digest);
            Err(if same { Refusal::JobRemoved { job } } else { Refusal::PayloadMismatch { job } })
        })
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
