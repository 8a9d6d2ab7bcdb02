//! The three conversions of [`JobOptions`].
//!
//! ```text
//! Submission ── options_for_new_job ──► JobOptions ── submission ──► Submission
//!                                           └─────── task_options ──► JobOptions of a task
//! ```

use super::State;
use crate::command::{Submission, SubmitJob};
use crate::model::{
    array::TaskSet,
    dependencies::{Dependencies, DependencyState},
    ids::JobId,
    job::Job,
    limit::QueueOptions,
    pipeline::{Hold, JobOptions},
};

impl State {
    /// A job's options; `None` if it has none.
    pub fn job_options(&self, job: JobId) -> Option<&JobOptions> {
        self.job_options.get(&job)
    }

    /// The options of a new job, without its queue options and its dependencies.
    pub(crate) fn options_for_new_job(&self, job: &Job, new: &Submission, priority: Option<i32>) -> JobOptions {
        let pipeline = new.pipeline;
        let description = new.description.clone();
        let hold = new.hold.then_some(Hold { by: job.owner, since: self.stamp(), never_queued: true });
        let options = JobOptions { job: job.id, pipeline, description, hold, priority, ..JobOptions::default() }
            .with(JobOptions::CONDITION, new.condition.as_ref())
            .with(JobOptions::INTERACTIVE, new.interactive.as_ref())
            .with(JobOptions::WARM, &new.warm)
            .with(JobOptions::NOTIFY, &new.notify)
            .with(JobOptions::SETUP_TIMEOUT, &new.setup_timeout_ms)
            .with(JobOptions::MACHINES, &new.machines)
            .with(JobOptions::CAPTURED, new.has_captured_env.then_some(&()))
            .with(JobOptions::GPU_FRACTION, &new.gpu_fraction)
            .with(JobOptions::EXCLUSIVE, new.is_exclusive.then_some(&()))
            .with(JobOptions::ROLLBACK, new.undoes.as_ref().map(|undoes| &undoes.has_earlier_work));

        if let Some(team) = &new.team {
            return options.with(JobOptions::TEAM, team);
        }
        let charged_team = self.team_to_charge(job.owner, new.charged_team.clone(), pipeline);
        options.with(JobOptions::CHARGED_TEAM, &charged_team)
    }

    /// Reconstructs from a job's rows a submission that would create an equal job. It omits an array's entries, and
    /// what applies only to the original: the idempotency key, a hold, and the condition and dependencies from a
    /// pipeline file.
    pub fn submission(&self, job: &Job) -> Option<Submission> {
        let id = job.id;
        let submitted = SubmitJob { job: id, digest: job.digest, idempotency_key: None, spec: self.spec(id)? };
        let plain = Submission { job: submitted, files: self.job_files(id), ..Submission::default() };
        let Some(options) = self.job_options(id) else { return Some(plain) };

        let to_dependencies =
            |DependencyState { after_rest, when, comparisons, allow_failure, uses_values, .. }| {
                let jobs = self.dependencies(id).collect();
                Dependencies { jobs, after_rest, when, comparisons, allow_failure, uses_values }
            };
        let tasks = self.array(id).filter(|array| !array.is_gang()).map(|array| TaskSet {
            numbers: array.numbers.clone(),
            max_parallel: array.max_parallel,
            max_fails: array.max_fails,
            has_entries: array.entries.is_some(),
        });

        Some(Submission {
            pipeline: options.pipeline,
            description: options.description.clone(),
            tasks,
            dependencies: options.dependency_state().map(to_dependencies),
            queuing: QueueOptions::of(options, job.submitted_at),
            interactive: options.interactive(),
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
            ..plain
        })
    }

    /// The options that the task `id` inherits from its array.
    pub(crate) fn task_options(&self, id: JobId, array: &Job, position: u32) -> JobOptions {
        let array_id = array.id;
        let released = self.release_position((array.submitted_index, array.submitted_offset), position + 1);
        let array_options = self.job_options(array_id);
        let (queue, limits) =
            array_options.map(|options| (options.queue.clone(), options.limits.clone())).unwrap_or_default();
        let machines = array_options.and_then(JobOptions::machines);
        // A gang member starts only with its gang, so it gets a blocker that keeps it out of the queue.
        let blockers = u32::from(machines.is_some());

        JobOptions { released: Some(released), queue, limits, blockers, ..JobOptions::of_task(id, array_id, position) }
            .with(JobOptions::TEAM, &self.team_of(array_id))
            .with(JobOptions::CHARGED_TEAM, &array_options.and_then(JobOptions::only_charged_team))
            .with(JobOptions::DEFAULT_TIMEOUT, &array_options.and_then(JobOptions::default_timeout))
            .with(JobOptions::SETUP_TIMEOUT, &array_options.and_then(JobOptions::setup_timeout))
            .with(JobOptions::GPU_FRACTION, &array_options.and_then(JobOptions::gpu_fraction))
            .with(JobOptions::EXCLUSIVE, self.is_exclusive(array_id).then_some(&()))
            .with(JobOptions::MACHINES, &machines)
    }
}
