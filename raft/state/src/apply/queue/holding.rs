//! Commands that hold jobs, and start held or ended ones.

use crate::{
    apply::{Context, Result},
    command::{StartJob, validate},
    format::invalid::check,
    model::{
        array::{Array, PREPARED_TASKS_LEVEL, TaskState, task_id},
        dependencies::ANCESTRY_LEVEL,
        events::Event,
        gang, gpu_fraction,
        ids::{Caller, JobId},
        job::{Job, JobState},
        outcome::{Outcome, Refusal},
        pipeline::{Hold, HoldRelease, JobOptions},
        spec::JobSpec,
        team::HANDOVER_LEVEL,
        timeout::UPDATE_LEVEL,
    },
    state::State,
};

impl State {
    /// Takes a pending job out of the queue until a user starts it. The started tasks of an array continue.
    pub(in crate::apply) fn hold_job(&mut self, context: Context, id: JobId) -> Result {
        let job = self.known_job(id)?;
        if job.state.is_terminal() {
            return Err(Refusal::AlreadyTerminal { job: id, state: job.state });
        }
        if job.state != JobState::Pending {
            return Err(Refusal::NotPending { job: id, state: job.state });
        }
        if self.hold(job).is_some() {
            return Ok(Outcome::Unchanged);
        }
        let is_array = self.array(id).is_some_and(|array| !array.is_gang());
        if self.feature_level() < UPDATE_LEVEL {
            check(!is_array && self.task(id).is_none(), "job", "a job without tasks")?;
        }
        let can_hold_task = self.feature_level() >= PREPARED_TASKS_LEVEL && self.gang_of(id).is_none();
        check(self.task(id).is_none() || can_hold_task, "job", "a whole job, not one of its tasks")?;
        if !is_array && self.is_round_live(id) {
            return Err(Refusal::NotPending { job: id, state: JobState::Running });
        }

        let by = context.caller;
        let since = self.stamp();
        let options = JobOptions { hold: Some(Hold { by, since, never_queued: false }), ..self.options_or_default(id) };
        self.update_job_options(options, None);
        self.recount_prepared_tasks(id);
        self.emit(&Event::JobHeld { job: id, by });
        Ok(Outcome::Done)
    }

    /// Holds the selected jobs that have not ended. A running attempt continues, but no new attempt starts.
    pub(in crate::apply) fn hold_all(&mut self, by: Caller, selects: impl Fn(&Job) -> bool) {
        let since = self.stamp();
        // Newest first, because removing the first job of a queue costs more than removing another.
        let open = self.jobs.iter().rev().filter(|(_, job)| !job.state.is_terminal() && selects(job));
        for id in open.map(|(id, _)| *id).collect::<Vec<_>>() {
            let mut options = self.options_or_default(id);
            if needs_own_hold(&options) {
                options.hold = Some(Hold { by, since, never_queued: false });
                self.update_job_options(options, None);
            }
        }
    }

    /// Lifts the holds on the tasks of an array.
    fn release_tasks(&mut self, of: JobId) {
        let has_task_jobs = |array: &&Array| array.tasks.active() > 0 || array.prepared().is_some();
        let Some(array) = self.array(of).filter(has_task_jobs) else { return };
        let started = (0..array.tasks.all).filter(|position| self.task_state(of, *position) == TaskState::Started);
        let tasks = started.filter_map(|position| self.job_options(task_id(of, array.number(position)?)));
        for options in tasks.filter(|options| options.hold.is_some()).cloned().collect::<Vec<_>>() {
            self.update_job_options(JobOptions { hold: None, ..options }, None);
        }
    }

    /// Starts a job. A held job enters the queue. An ended job is run again as a new job if the request says so. A
    /// queued or running job stays as it is. A repeated request is recognised by its id, so that it does not rerun a
    /// job that has ended in the meantime.
    pub(in crate::apply) fn start_job(&mut self, context: Context, start: &StartJob) -> Result {
        let id = start.job;
        let request = start.request;
        check(request != JobId(0) && request != id, "id", "a new UUIDv7 that differs from the job's id")?;
        if let Some(known) = self.known_retry(context, request, id) {
            return known;
        }
        let job = self.known_job(id)?;
        let is_repeated = self.job_options(id).is_some_and(|options| options.start_request == Some(request));
        if is_repeated {
            return Ok(Outcome::Submitted { job: id, existing: true });
        }

        let spec = self.changed_spec(start)?;
        let spec = spec.as_ref();
        if job.state.is_terminal() {
            return if start.rerun_if_ended {
                let resume = start.extensions.get(StartJob::RESUME)?.unwrap_or_default();
                self.rerun_job(context, request, id, spec, resume)
            } else {
                Err(Refusal::AlreadyTerminal { job: id, state: job.state })
            };
        }

        let has_held_array = self.job(self.array_or_job(id)).is_some_and(|array| self.hold(array).is_some());
        check(!(self.is_prepared(id) && has_held_array), "job", "the whole array, because the array is held")?;

        // Release the job if it is held. Its spec may change only if it has been held since its submission.
        let hold = self.hold(job);
        let may_change_spec = hold.is_some_and(|hold| hold.never_queued);
        check(spec.is_none() || may_change_spec, "spec", "no new spec, because the job has already been queued")?;
        let mut options = JobOptions { start_request: Some(request), ..self.options_or_default(id) };
        // The priority of a new spec replaces any priority that was set for the job since its submission.
        if let Some(spec) = spec {
            options.priority = None;
            options.extensions.remove(JobOptions::DEFAULT_TIMEOUT);
            let default_timeout_ms = self.default_timeout_ms(job, spec, Some(&options));
            options = options.with(JobOptions::DEFAULT_TIMEOUT, &default_timeout_ms);
        }
        if hold.is_some() {
            self.check_releasable(context.caller, job, &options, spec)?;
            options.hold = None;
            options.released = Some(HoldRelease { index: context.index, offset: context.offset, at: self.stamp() });
        }

        self.update_job_options(options, spec);
        if hold.is_some() {
            self.emit(&Event::JobReleased { job: id, by: context.caller });
            self.record_pipeline_job_start(id);
        }

        let level_for_tasks = if hold.is_some() { HANDOVER_LEVEL } else { PREPARED_TASKS_LEVEL };
        if self.feature_level() >= level_for_tasks {
            self.release_tasks(id);
        }
        self.recount_prepared_tasks(id);
        Ok(Outcome::Submitted { job: id, existing: true })
    }

    /// Checks that a held job may enter the queue, with its new spec if it gets one.
    fn check_releasable(
        &self,
        caller: Caller,
        job: &Job,
        options: &JobOptions,
        new_spec: Option<&JobSpec>,
    ) -> Result<()> {
        // A cancelled pipeline starts no more jobs, except those that are marked to run always.
        let runs_always = self.feature_level() >= ANCESTRY_LEVEL && options.runs_always();
        if !runs_always {
            self.check_not_cancelled(options.pipeline)?;
        }

        let Some(spec) = new_spec else { return Ok(()) };
        let services = self.services(job.id);
        self.check_secrets(spec, services, job.owner)?;
        // The job keeps its owner but runs the caller's code, so the caller needs access to the secrets too.
        if matches!(caller, Caller::User(_)) {
            self.check_secret_users(spec, services, caller)?;
        }
        self.check_maxima(job.owner, Some(options), spec)?;
        self.check_queued_bytes(spec)
    }

    /// The job's spec after the changes in a start request; `None` if there are no changes.
    fn changed_spec(&self, start: &StartJob) -> Result<Option<JobSpec>> {
        if start.spec.is_none() && start.constraints.is_empty() {
            return Ok(None);
        }

        let Some(mut spec) = start.spec.clone().or_else(|| self.spec(start.job)) else { return Ok(None) };
        if !start.constraints.is_empty() {
            spec.extras.get_or_insert_default().constraints.extend_from_slice(&start.constraints);
        }

        validate::stored_spec(&spec)?;
        if let machines @ 2.. = self.machines(start.job) {
            gang::check_spec(machines, &spec)?;
            gang::exclude_pools(&mut spec);
        }
        if self.gpu_fraction(start.job).is_some() {
            gpu_fraction::check_spec(&spec, self.machines(start.job), self.is_exclusive(start.job))?;
            gpu_fraction::require_agent(&mut spec);
        }
        Ok(Some(self.spec_with_files_of(start.job, spec)))
    }

    pub(in crate::apply) fn options_or_default(&self, job: JobId) -> JobOptions {
        self.job_options(job).cloned().unwrap_or(JobOptions { job, ..JobOptions::default() })
    }
}

/// Whether holding all jobs must put a hold into these options. Gang members and prepared tasks need none: they start
/// only through their array, which is held itself.
pub(in crate::apply) fn needs_own_hold(options: &JobOptions) -> bool {
    options.hold.is_none() && options.gang().is_none() && !options.extensions.has(JobOptions::PREPARED)
}
