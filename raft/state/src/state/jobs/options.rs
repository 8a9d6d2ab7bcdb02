//! The three conversions of [`JobOptions`].
//!
//! ```text
//! Submission ── options_for_new_job ──► JobOptions ── submission ──► Submission
//!                                           └─────── task_options ──► JobOptions of a task
//! ```
//!
//! Each conversion names every field, without `..`, so that the compiler finds an option that one of them forgets. The
//! compiler cannot check extension fields: if tasks need a copy of a new one, add it to [`State::task_options`].

use crate::command::{Submission, SubmitJob};
use crate::format::extensions::Extensions;
use crate::model::{
    array::TaskSet,
    checkpoint::PROBATION_LEVEL,
    dependencies::{Dependencies, DependencyState},
    ids::JobId,
    job::Job,
    limit::QueueOptions,
    pipeline::{Hold, JobOptions},
    retention::SPACE_LEVEL,
    service::ServicesSummary,
};
use crate::state::State;

impl State {
    /// A job's options; `None` if it has none.
    pub fn job_options(&self, job: JobId) -> Option<&JobOptions> {
        self.job_options.get(&job)
    }

    /// The options of a new job, without the state of its dependencies.
    pub(crate) fn options_for_new_job(&self, job: &Job, new: &Submission, priority: Option<i32>) -> JobOptions {
        let Submission {
            pipeline,
            description,
            hold,
            queuing: QueueOptions { queue, limits, start_at, start_within_ms },
            interactive,
            condition,
            undoes,
            team,
            charged_team,
            warm,
            notify,
            setup_timeout_ms,
            machines,
            has_captured_env,
            is_exclusive,
            gpu_fraction,
            checkpoint,
            files,
            services,
            started_by,
            // `apply` stores these in other rows, or needs them only to accept the job.
            job: _,
            tasks: _,
            dependencies: _,
            after_same_name: _,
            resumes: _,
            has_external_outputs: _,
            resume_from: _,
            entries: _,
            upstream_tasks: _,
        } = new;

        let options = JobOptions {
            job: job.id,
            pipeline: *pipeline,
            description: description.clone(),
            hold: hold.then_some(Hold { by: job.owner, since: self.stamp(), never_queued: true }),
            released: None,
            start_request: None,
            queue: queue.clone(),
            limits: limits.clone(),
            blockers: 0,
            start_at: *start_at,
            start_by: None,
            priority,
            extensions: Extensions::default(),
        };
        let has_staged_stop = checkpoint.is_some() && self.feature_level() >= PROBATION_LEVEL;
        let has_outputs = files.as_ref().is_some_and(|files| !files.outputs.is_empty());
        let returns_files = (has_outputs || checkpoint.is_some()) && self.feature_level() >= SPACE_LEVEL;
        let options = self
            .with_start_within(options, *start_within_ms)
            .with(JobOptions::CONDITION, condition.as_ref())
            .with(JobOptions::INTERACTIVE, interactive.as_ref())
            .with(JobOptions::WARM, warm)
            .with(JobOptions::NOTIFY, notify)
            .with(JobOptions::STARTED_BY, started_by)
            .with(JobOptions::SETUP_TIMEOUT, setup_timeout_ms)
            .with(JobOptions::MACHINES, machines)
            .with(JobOptions::CAPTURED, has_captured_env.then_some(&()))
            .with(JobOptions::GPU_FRACTION, gpu_fraction)
            .with(JobOptions::SERVICES, &ServicesSummary::of(services))
            .with(JobOptions::EXCLUSIVE, is_exclusive.then_some(&()))
            .with(JobOptions::STAGED_STOP, has_staged_stop.then_some(&()))
            .with(JobOptions::RETURNS_FILES, returns_files.then_some(&()))
            .with(JobOptions::ROLLBACK, undoes.as_ref().map(|undoes| &undoes.has_earlier_work));

        if let Some(team) = team {
            return options.with(JobOptions::TEAM, team);
        }
        let charged_team = self.team_to_charge(job.owner, charged_team.clone(), *pipeline);
        options.with(JobOptions::CHARGED_TEAM, &charged_team)
    }

    /// Reconstructs from a job's rows a submission that would create an equal job. It omits an array's entries, and
    /// what applies only to the original: the idempotency key, a hold, and the condition and dependencies from a
    /// pipeline file.
    pub fn submission(&self, job: &Job) -> Option<Submission> {
        let id = job.id;
        let submitted = SubmitJob { job: id, digest: job.digest, idempotency_key: None, spec: self.spec(id)? };
        let plain = JobOptions::default();
        let options = self.job_options(id).unwrap_or(&plain);

        let dependencies = options.dependency_state().map(|state| {
            let DependencyState { after_rest, when, comparisons, allow_failure, uses_values, unsettled: _, failed: _ } =
                state;
            let jobs = self.dependencies(id).collect();
            Dependencies { jobs, after_rest, when, comparisons, allow_failure, uses_values }
        });
        let tasks = self.array(id).filter(|array| !array.is_gang()).map(|array| TaskSet {
            numbers: array.numbers.clone(),
            max_parallel: array.max_parallel,
            max_fails: array.max_fails,
            has_entries: array.entries.is_some(),
        });

        Some(Submission {
            job: submitted,
            pipeline: options.pipeline,
            description: options.description.clone(),
            tasks,
            dependencies,
            queuing: QueueOptions::of(options, job.submitted_at),
            interactive: options.interactive(),
            files: self.job_files(id),
            notify: options.notify(),
            team: options.team(),
            charged_team: options.only_charged_team(),
            checkpoint: self.checkpoint_options(id).cloned(),
            warm: options.warm(),
            setup_timeout_ms: options.setup_timeout(),
            machines: options.machines().filter(|_| !options.is_task()),
            has_captured_env: self.has_captured_env(id),
            is_exclusive: options.is_exclusive(),
            gpu_fraction: options.gpu_fraction(),
            services: self.services(id).to_vec(),
            // These apply only to the original submission.
            hold: false,
            started_by: None,
            after_same_name: false,
            condition: None,
            undoes: None,
            resumes: None,
            resume_from: None,
            has_external_outputs: false,
            entries: Vec::new(),
            upstream_tasks: Vec::new(),
        })
    }

    /// The options that the task `id` inherits from its array.
    pub(crate) fn task_options(&self, id: JobId, array: &Job, position: u32) -> JobOptions {
        let plain = JobOptions::default();
        let inherited = self.job_options(array.id).unwrap_or(&plain);
        let machines = inherited.machines();

        let options = JobOptions {
            job: id,
            pipeline: None,
            description: None,
            hold: None,
            released: Some(self.release_position((array.submitted_index, array.submitted_offset), position + 1)),
            start_request: None,
            queue: inherited.queue.clone(),
            limits: inherited.limits.clone(),
            // A gang member starts only with its gang, so it gets a blocker that keeps it out of the queue.
            blockers: u32::from(machines.is_some()),
            start_at: None,
            start_by: None,
            priority: None,
            extensions: Extensions::default(),
        };
        options
            .with(JobOptions::TASK, &(array.id, position))
            .with(JobOptions::TEAM, &inherited.team())
            .with(JobOptions::CHARGED_TEAM, &inherited.only_charged_team())
            .with(JobOptions::DEFAULT_TIMEOUT, &inherited.default_timeout())
            .with(JobOptions::SETUP_TIMEOUT, &inherited.setup_timeout())
            .with(JobOptions::GPU_FRACTION, &inherited.gpu_fraction())
            .with(JobOptions::SERVICES, &inherited.services())
            .with(JobOptions::EXCLUSIVE, inherited.is_exclusive().then_some(&()))
            .with(JobOptions::STAGED_STOP, &inherited.staged_stop())
            .with(JobOptions::RETURNS_FILES, &inherited.returns_files())
            .with(JobOptions::MACHINES, &machines)
    }
}
