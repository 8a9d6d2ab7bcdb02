//! Runs ended jobs again. A retry is a new job with the same spec and options, minus the tasks that succeeded.

use crate::{
    apply::{Context, Result},
    format::invalid::check,
    model::{
        array::{Array, TaskSet, TaskState},
        checkpoint::Resume,
        dependencies::{ANCESTRY_LEVEL, Dependencies, DependencyState},
        ids::{Caller, JobId},
        job::{Job, JobState, Reason},
        limit::QueueOptions,
        mark::{APPROVAL_LEVEL, MARK_LEVEL},
        outcome::{Outcome, Refusal},
        pipeline::{JobOptions, STARTED_BY_LEVEL},
        schedule::TRACKING_LEVEL,
        spec::JobSpec,
    },
    state::State,
};

impl State {
    /// Retries a job that ended without success, or whose outputs are lost. This creates a new job with the same spec
    /// and a link to the old job, which does not change. A repeated command is recognised by the new job's id as long
    /// as that job is kept.
    pub(in crate::apply) fn retry_job(&mut self, context: Context, id: JobId, original: JobId) -> Result {
        check(id != JobId(0), "id", "a UUIDv7")?;
        if let Some(known) = self.known_retry(context, id, original) {
            return known;
        }

        let old = self.known_job(original)?;
        let is_complete = old.state == JobState::Succeeded && self.outputs_to_recreate(original).next().is_none();
        if !old.state.is_terminal() || is_complete {
            return Err(Refusal::NothingToRetry { job: original, state: old.state });
        }
        self.rerun_job(context, id, original, None, Resume::Newest)
    }

    /// The owner of a retry, which is normally the caller. The original owner is kept under private rights, where no
    /// user's code may run under another user's account. It is also kept if the job has captured its submitter's
    /// environment variables, which a new owner could read.
    fn owner_of_retry(&self, context: Context, original: JobId) -> Caller {
        self.job(original)
            .filter(|_| self.is_private() || self.has_captured_env(original))
            .map_or(context.caller, |old| old.owner)
    }

    /// The outcome of a retry request whose new job already exists or was removed; `None` if the request is new.
    pub(in crate::apply) fn known_retry(&self, context: Context, id: JobId, original: JobId) -> Option<Result> {
        if let Some(existing) = self.job(id) {
            let same = existing.owner == self.owner_of_retry(context, original)
                && existing.retry_of.as_deref() == Some(&original);
            return Some(if same {
                Ok(Outcome::Submitted { job: id, existing: true })
            } else {
                Err(Refusal::PayloadMismatch { job: id })
            });
        }

        let removed = self.tombstones.get(&id).is_some_and(|tombstone| tombstone.until > self.stamp());
        removed.then_some(Err(Refusal::JobRemoved { job: id }))
    }

    /// Creates a job that runs an ended one again, with the same spec unless there is a new one. It belongs to the same
    /// pipeline.
    pub(in crate::apply) fn rerun_job(
        &mut self,
        context: Context,
        id: JobId,
        original: JobId,
        new_spec: Option<&JobSpec>,
        resume: Resume,
    ) -> Result {
        let old = self.known_job(original)?;
        if let Some((array, _)) = self.task(original) {
            check(false, "job", &format!("a whole job, not a task: retry {array} to rerun its unsuccessful tasks"))?;
        }

        // Rebuild the original's submission, and check it as if it were new.
        let mut retry = self.submission(old).ok_or(Refusal::UnknownJob { job: original })?;
        retry.job.spec = new_spec.cloned().unwrap_or(retry.job.spec);
        retry.hold = self.is_retry_held(old);
        let owner = self.owner_of_retry(context, original);
        check(owner == context.caller || !self.is_revoked(owner), "job", "a job whose owner is not revoked")?;
        retry.started_by =
            (owner != context.caller && self.feature_level() >= STARTED_BY_LEVEL).then_some(context.caller);
        let job = Job { owner, retry_of: Some(Box::new(original)), ..self.pending_job(context, id, old.digest) };

        check(
            retry.interactive.as_ref().is_none_or(|mode| !mode.has_stdin),
            "job",
            "a job whose input can be repeated",
        )?;
        check(
            self.pipeline_progress(retry.pipeline).is_none(),
            "job",
            "a job without a pipeline file: use `pipeline retry` to rerun unsuccessful jobs",
        )?;
        self.check_id(id)?;
        self.check_pipeline(retry.pipeline)?;
        self.check_secrets(&retry.job.spec, &retry.services, owner)?;
        if owner != context.caller && !self.is_private() {
            self.check_secret_users(&retry.job.spec, &retry.services, context.caller)?;
        }
        self.check_queued_bytes(&retry.job.spec)?;
        self.check_submitted_maxima(owner, &retry)?;

        let expected = format!("newest or none, because the job has no {} checkpoint", resume.as_str());
        check(self.can_resume(original, resume), "resume", &expected)?;
        retry.resume_from = Some((original, resume));

        retry.dependencies = self.retried_dependencies(original, retry.dependencies)?;
        check(!self.has_lost_uploads(original), "job", "a job whose sent files the cluster still has")?;
        retry.files = self.retried_files(original);
        if let Some(files) = &retry.files {
            self.check_files(files, retry.pipeline, retry.dependencies.as_ref())?;
        }
        // Below this level, a retry inherits neither the start time nor the start deadline of the old job.
        if self.feature_level() < ANCESTRY_LEVEL {
            retry.queuing =
                QueueOptions { queue: retry.queuing.queue, limits: retry.queuing.limits, ..QueueOptions::default() };
        }

        match self.job_options(original) {
            Some(&JobOptions { priority, .. }) => {
                let array = retry.tasks.take().map(|tasks| self.retried_array(id, original, tasks));
                self.insert_submission(job, retry, array, priority);
            }
            None if retry.started_by.is_some() => self.insert_submission(job, retry, None, None),
            None => self.insert_job(job, &retry.job.spec, self.default_options(id, owner)),
        }
        // If the original was a scheduled run, the retry's result will replace the one in the schedule's history.
        if self.feature_level() >= TRACKING_LEVEL {
            self.reopen_run(id.0);
        }
        Ok(Outcome::Submitted { job: id, existing: false })
    }

    /// Whether the retry of `old` is held, because nobody has released `old`. Below [`APPROVAL_LEVEL`], that holds only
    /// if `old` was marked or skipped.
    fn is_retry_held(&self, old: &Job) -> bool {
        let is_marked_or_skipped =
            matches!(old.reason.as_deref(), Some(Reason::Marked { .. } | Reason::Skipped { .. }));
        let level = if is_marked_or_skipped { MARK_LEVEL } else { APPROVAL_LEVEL };
        self.feature_level() >= level && self.has_ended_on_hold(old)
    }

    /// The dependencies of a retry: the newest retry of each upstream job of the old job.
    fn retried_dependencies(&self, original: JobId, old: Option<Dependencies>) -> Result<Option<Dependencies>> {
        let options = self.job_options(original).filter(|options| options.has_ancestry());
        let dependency_state = options.and_then(JobOptions::dependency_state);
        let (Some(old), Some(DependencyState { unsettled, failed, .. })) = (old, dependency_state) else {
            // A job from a lower feature level records only the upstream job that caused it to be skipped.
            let failed = self.skipped_for(original).filter(|_| self.feature_level() >= ANCESTRY_LEVEL);
            let failed = failed.map(|failed| self.known_job(failed)).transpose()?;
            return Ok(failed.map(|failed| Dependencies { jobs: vec![failed.id], ..Dependencies::default() }));
        };

        let mut jobs = Vec::new();
        for upstream in old.jobs.iter().map(|upstream| self.newest_retry(*upstream)) {
            match self.known_job(upstream) {
                Ok(_) => jobs.push(upstream),
                // The upstream job was removed, but is known to have succeeded.
                Err(_) if unsettled == 0 && failed.is_none() => {}
                Err(_) => return Err(Refusal::JobRemoved { job: upstream }),
            }
        }

        jobs.sort_unstable();
        jobs.dedup();
        Ok(Some(Dependencies { jobs, ..old }))
    }

    /// The array of a retry, with the entries and the successes of the old one.
    fn retried_array(&mut self, id: JobId, original: JobId, tasks: TaskSet) -> Array {
        let mut array = Array { entries: self.array(original).and_then(|old| old.entries), ..Array::new(id, tasks) };
        self.copy_entries(original, id);
        self.resume_array(&mut array, original);
        array
    }

    /// Copies the successes of the ended array `original`, so that those tasks are skipped. Tasks whose outputs are
    /// lost run again. If all tasks succeeded and nothing is lost, all run again. Returns false unless `original` is an
    /// ended array with the same task numbers.
    pub(in crate::apply) fn resume_array(&mut self, array: &mut Array, original: JobId) -> bool {
        let has_ended = self.job(original).is_some_and(|job| job.state.is_terminal());
        let Some(old) = self.array(original).filter(|old| has_ended && old.numbers == array.numbers) else {
            return false;
        };

        let lost: Vec<_> = self.outputs_to_recreate(original).filter_map(|output| old.position(output.task?)).collect();
        if old.tasks.succeeded < old.tasks.all || !lost.is_empty() {
            array.tasks.succeeded = self.copy_successes(original, array.job);
        }

        for position in lost {
            if self.task_state(array.job, position) == TaskState::Succeeded {
                self.set_task_state(array.job, position, TaskState::Unstarted);
                array.tasks.succeeded -= 1;
            }
        }

        array.next_position = self.next_open_task(array, 0);
        true
    }
}
