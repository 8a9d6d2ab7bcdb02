//! Commands that submit a job: `SubmitJob` for a plain job, and `SubmitWithOptions` for any other.
//!
//! Both recognise a repeated submission, check the job against the state, and then insert its rows. A retry inserts its
//! job in the same way ([`State::insert_submission`]).

use crate::{
    apply::{Context, Result},
    command::{Submission, SubmitJob, SubmitWithOptions, validate},
    format::invalid::check,
    model::{
        agent,
        array::{Array, DERIVED_IDS_LEVEL},
        dependencies::{
            ANCESTRY_LEVEL, Dependencies, MAX_DEPENDENCIES, RunWhen, SHARED_DEPENDENCIES_LEVEL, ancestors_barrier,
            undone_key,
        },
        events::Event,
        files::JobFiles,
        gang, gpu_fraction,
        ids::{Caller, JobId},
        job::{Job, JobState, RetriesUsed},
        outcome::{Outcome, Refusal},
        pipeline::{JobOptions, Pipeline},
        spec::JobSpec,
    },
    state::{State, index::body_len},
};

/// Maximum size of the bodies of all jobs that have not ended, in bytes.
const MAX_QUEUED_BYTES: u64 = 4 << 30;

impl State {
    /// Submits a job and puts it into the queue. A repeated submission is recognised by the job's id or by the caller's
    /// idempotency key. If the payload is the same, the outcome names the existing job; if not, the command is refused.
    pub(in crate::apply) fn submit_job(&mut self, context: Context, submission: &SubmitJob) -> Result {
        validate::stored(submission)?;
        if let Some(known) = self.known_submission(context.caller, submission) {
            return known;
        }

        self.check_id(submission.job)?;
        self.check_secrets(&submission.spec, &[], context.caller)?;
        self.check_queued_bytes(&submission.spec)?;
        let options = self.default_options(submission.job, context.caller);
        self.check_maxima(context.caller, options.as_ref(), &submission.spec)?;

        let idempotency_key = submission.idempotency_key.clone();
        let job = Job { idempotency_key, ..self.pending_job(context, submission.job, submission.digest) };
        self.insert_job(job, &submission.spec, options);
        Ok(Outcome::Submitted { job: submission.job, existing: false })
    }

    /// Submits a job with options, such as a pipeline, a hold, dependencies or tasks. Repeated submissions are
    /// recognised as for plain jobs.
    pub(in crate::apply) fn submit_with_options(&mut self, context: Context, command: &SubmitWithOptions) -> Result {
        let submission = Submission::checked(command)?;
        if submission.machines.is_some() && self.feature_level() < gang::INTERACTIVE_LEVEL {
            check(submission.interactive.is_none(), "machines", "no machines, because the job is interactive")?;
        }

        if let Some(known) = self.known_submission(context.caller, &submission.job) {
            return known;
        }

        let submission = self.with_same_name_dependencies(context.caller, submission)?;
        let Submission { job: submitted, pipeline, tasks, dependencies, resumes, files, .. } = &submission;
        let id = submitted.job;

        // The jobs of a pipeline file have ids that are derived from the pipeline's, so they skip most checks of the
        // id.
        if self.pipeline_progress(*pipeline).is_none() {
            self.check_id(id)?;
        } else {
            self.check_no_outputs(id)?;
        }
        self.check_pipeline(*pipeline)?;
        let pipeline_team = pipeline.and_then(|id| self.pipeline(id)).map(|pipeline| ("pipeline", pipeline.team()));
        let team = self.checked_team(submission.team.clone(), pipeline_team)?;
        self.check_dependencies(*pipeline, dependencies.as_ref())?;
        if let Some(files) = files {
            self.check_files(files, *pipeline, dependencies.as_ref())?;
        }
        self.check_secrets(&submitted.spec, &submission.services, context.caller)?;
        self.check_queued_bytes(&submitted.spec)?;
        self.check_submitted_maxima(context.caller, &submission)?;

        let idempotency_key = submitted.idempotency_key.clone();
        let mut job = Job { idempotency_key, ..self.pending_job(context, id, submitted.digest) };
        let mut array = tasks.clone().map(|tasks| Array::new(id, tasks));
        if let (Some(array), Some(original)) = (array.as_mut(), *resumes) {
            let is_resumed = self.resume_array(array, original);
            job.retry_of = is_resumed.then(|| Box::new(original));
        }
        self.insert_submission(job, Submission { team, ..submission }, array, None);
        Ok(Outcome::Submitted { job: id, existing: false })
    }

    /// Resolves [`SubmitWithOptions::AFTER_SAME_NAME`] to dependencies.
    fn with_same_name_dependencies(&self, owner: Caller, mut submission: Submission) -> Result<Submission> {
        if !submission.after_same_name {
            return Ok(submission);
        }
        let name = submission.job.spec.name.as_deref();
        check(name.is_some(), "name", "a name, because the job waits for earlier jobs of its name")?;

        let earlier: Vec<_> = self.live_named(name.unwrap_or_default(), owner).map(|job| job.id).collect();
        if earlier.is_empty() {
            return Ok(submission);
        }

        let after_any_result = || Dependencies { when: RunWhen::Always, ..Dependencies::default() };
        let jobs = &mut submission.dependencies.get_or_insert_with(after_any_result).jobs;
        jobs.extend(earlier);
        jobs.sort_unstable();
        jobs.dedup();
        check(
            jobs.len() <= MAX_DEPENDENCIES,
            "depends_on",
            "at most 1,000 jobs, with the unfinished ones of this name",
        )?;
        Ok(submission)
    }

    /// Inserts a new job or array with its dependencies. If its upstream jobs have all ended and its run condition is
    /// not met, the job is skipped at once.
    ///
    /// `priority` overrides the spec's priority. It is set for the retry of a job whose priority was changed.
    pub(in crate::apply) fn insert_submission(
        &mut self,
        job: Job,
        new: Submission,
        array: Option<Array>,
        priority: Option<i32>,
    ) {
        let mut options = self.options_for_new_job(&job, &new, priority);
        let Submission { hold: is_held, dependencies, queuing, files, .. } = new;
        let mut spec = self.spec_for_new_job(new.job.spec, files.as_ref());
        if new.machines.is_some() {
            gang::exclude_pools(&mut spec);
        }
        if new.gpu_fraction.is_some() {
            gpu_fraction::require_agent(&mut spec);
        }
        let id = job.id;
        let owner = job.owner;
        let array = array.or_else(|| Some(Array::gang(id, new.machines?)));
        let job = Job { not_before: self.not_before_for(queuing.start_at), ..job };

        // If the job is a rollback, record the jobs that it undoes.
        for undone_job in new.undoes.iter().flat_map(|undoes| &undoes.jobs) {
            self.record_dependency(*undone_job, undone_key(id));
        }

        // With `has_ancestry`, dependencies are transitive and are recorded for retries. A pipeline file is such a
        // record already.
        let file_pipeline =
            options.pipeline.and_then(|id| self.pipeline(id)).filter(|pipeline| pipeline.progress().is_some());
        let has_ancestry = file_pipeline.map_or(self.feature_level() >= ANCESTRY_LEVEL, Pipeline::has_ancestry);
        let is_from_file = file_pipeline.is_some();
        if has_ancestry && !is_from_file {
            for upstream in dependencies.iter().flat_map(|dependencies| &dependencies.jobs) {
                self.record_dependency(*upstream, id);
            }
        }

        // Each upstream job that has not ended keeps the job out of the queue.
        let resolution = dependencies.map(|dependencies| self.resolve_dependencies(options.pipeline, dependencies));
        if let Some((dependency_state, _)) = &resolution {
            options.blockers = dependency_state.unsettled;
            options = options.with(JobOptions::DEPENDENCY_STATE, dependency_state);
            if has_ancestry {
                options = options.with(JobOptions::ANCESTRY, &());
            }
        }

        match array {
            Some(array) => self.insert_array(job, &spec, options, array),
            None => self.insert_job(job, &spec, Some(options)),
        }
        self.put_job_services(id, new.services);
        if let Some(files) = files {
            self.attach_files(id, files, spec.name.as_deref());
        }
        if let Some(checkpoint) = new.checkpoint {
            self.attach_checkpoints(id, checkpoint, new.resume_from);
        }
        if is_held {
            self.emit(&Event::JobHeld { job: id, by: owner });
        } else if !is_from_file {
            self.record_pipeline_job_start(id);
        }

        // Wait for the upstream jobs that have not ended. If there are none, decide now whether the job runs.
        let Some((dependency_state, unfinished_upstreams)) = resolution else { return };
        for upstream in unfinished_upstreams {
            self.put_dependency(upstream, id);
        }
        if dependency_state.unsettled == 0
            && let Some(reason) = self.skip_reason(id, &dependency_state, has_ancestry)
        {
            self.skip_job(id, reason);
        }
    }

    /// Adds the storage and the agent version that a new job's files require to its spec.
    fn spec_for_new_job(&self, spec: JobSpec, files: Option<&JobFiles>) -> JobSpec {
        let Some(files) = files else { return spec };
        let mut spec = self.spec_with_files(spec, &files.bundles, files.inputs.iter());
        if files.has_exclusions() {
            agent::require(&mut spec.extras.get_or_insert_default().constraints, agent::EXCLUSIONS);
        }
        spec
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
        let known = self.job_with_key(caller, key).and_then(|job| self.match_submission(job, caller, submission));
        known.or_else(|| self.check_key_unused(caller, key).err().map(Err))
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
}
