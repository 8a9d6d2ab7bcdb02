//! A job with all the options that a user has submitted, as one typed value.
//!
//! ```text
//! request ──► Submission ── into_command ──► log ── checked ──► Submission ──► rows
//! rows ── State::submission ──► Submission ──► `job get`, a retry, the check of a new spec
//! ```

use serde::Serialize;

use super::{Command, SubmitJob, SubmitWithOptions, validate};
use crate::format::{
    extensions::{Extensions, Field},
    invalid::{InvalidField, check},
};
use crate::model::{
    array::{self, TaskSet},
    checkpoint::{CheckpointOptions, MAX_CHECKPOINTED_TASKS, Resume},
    condition::Condition,
    dependencies::{self, Dependencies, MAX_UNDONE, RollbackTargets},
    files::JobFiles,
    gang,
    gpu_fraction::{self, GpuFraction},
    ids::{JobId, PipelineId},
    interactive::Interactive,
    limit::QueueOptions,
    notification::NotifyOn,
};

/// The feature level of [`SubmitWithOptions::WARM`] and [`SubmitWithOptions::SETUP_TIMEOUT`].
const HINTS_LEVEL: u32 = 5;

/// A job with all its options. It is never stored: [`SubmitWithOptions`] is its encoding, and describes the fields.
#[derive(Clone, Debug, Default)]
pub struct Submission {
    pub job: SubmitJob,
    pub pipeline: Option<PipelineId>,
    pub description: Option<String>,
    pub hold: bool,
    pub tasks: Option<TaskSet>,
    pub dependencies: Option<Dependencies>,
    pub after_same_name: bool,
    pub queuing: QueueOptions,
    pub interactive: Option<Interactive>,
    pub condition: Option<Condition>,
    pub undoes: Option<RollbackTargets>,
    pub resumes: Option<JobId>,
    /// `None` if the job has no files; never empty.
    pub files: Option<JobFiles>,
    pub has_external_outputs: bool,
    pub checkpoint: Option<CheckpointOptions>,
    pub resume_from: Option<(JobId, Resume)>,
    pub team: Option<String>,
    pub charged_team: Option<String>,
    pub warm: Option<String>,
    pub notify: Option<NotifyOn>,
    pub setup_timeout_ms: Option<u64>,
    pub machines: Option<u32>,
    pub has_captured_env: bool,
    pub is_exclusive: bool,
    pub gpu_fraction: Option<GpuFraction>,
    /// The input strings of an array's tasks, if any. They can be large, so they follow in separate commands.
    pub entries: Vec<String>,
    /// The upstream jobs that were named by their array and task number. Separate commands prepare these tasks first.
    pub upstream_tasks: Vec<(JobId, u32)>,
}

impl Submission {
    /// Encodes the submission without its entries. A plain job becomes a [`Command::SubmitJob`], which every feature
    /// level supports.
    pub fn into_command(self) -> Command {
        let Self { job, pipeline, description, hold, .. } = self;
        let queuing = Some(self.queuing).filter(|queuing| *queuing != QueueOptions::default());

        let mut extensions = Extensions::default();
        set_if_some(&mut extensions, SubmitWithOptions::TASKS, self.tasks);
        set_if_some(&mut extensions, SubmitWithOptions::NEEDS, self.dependencies);
        set_if_some(&mut extensions, SubmitWithOptions::QUEUING, queuing);
        set_if_some(&mut extensions, SubmitWithOptions::ATTENDED, self.interactive);
        set_if_some(&mut extensions, SubmitWithOptions::CONDITION, self.condition);
        set_if_some(&mut extensions, SubmitWithOptions::UNDOES, self.undoes);
        set_if_some(&mut extensions, SubmitWithOptions::RESUMES, self.resumes);
        set_if_some(&mut extensions, SubmitWithOptions::FILES, self.files);
        set_if_some(&mut extensions, SubmitWithOptions::EXTERNAL_OUTPUTS, self.has_external_outputs.then_some(()));
        set_if_some(&mut extensions, SubmitWithOptions::CHECKPOINT, self.checkpoint);
        set_if_some(&mut extensions, SubmitWithOptions::RESUME_FROM, self.resume_from);
        set_if_some(&mut extensions, SubmitWithOptions::TEAM, self.team);
        set_if_some(&mut extensions, SubmitWithOptions::CHARGED_TEAM, self.charged_team);
        set_if_some(&mut extensions, SubmitWithOptions::WARM, self.warm);
        set_if_some(&mut extensions, SubmitWithOptions::NOTIFY, self.notify);
        set_if_some(&mut extensions, SubmitWithOptions::SETUP_TIMEOUT, self.setup_timeout_ms);
        set_if_some(&mut extensions, SubmitWithOptions::MACHINES, self.machines);
        set_if_some(&mut extensions, SubmitWithOptions::CAPTURED, self.has_captured_env.then_some(()));
        set_if_some(&mut extensions, SubmitWithOptions::EXCLUSIVE, self.is_exclusive.then_some(()));
        set_if_some(&mut extensions, SubmitWithOptions::GPU_FRACTION, self.gpu_fraction);
        set_if_some(&mut extensions, SubmitWithOptions::AFTER_SAME_NAME, self.after_same_name.then_some(()));

        if pipeline.is_none() && description.is_none() && !hold && extensions == Extensions::default() {
            return Command::SubmitJob(Box::new(job));
        }
        Command::SubmitWithOptions(Box::new(SubmitWithOptions { job, pipeline, description, hold, extensions }))
    }

    /// Drops `warm` and `setup_timeout_ms` if a cluster of this feature level cannot store them. They are only hints,
    /// so the job still runs.
    pub fn drop_hints_above(&mut self, level: u32) {
        if level < HINTS_LEVEL {
            self.warm = None;
            self.setup_timeout_ms = None;
        }
    }

    /// Checks that a gang uses only options that gangs support.
    ///
    /// # Errors
    /// Names the first unsupported option.
    pub fn check_gang(&self) -> Result<(), InvalidField> {
        let Some(machines) = self.machines else { return Ok(()) };
        gang::check_spec(machines, &self.job.spec)?;
        check(self.tasks.is_none(), "array", "no array, because the job has machines")?;
        check(self.warm.is_none(), "warm", "no warm process, because the job has machines")?;
        let is_kept = self.interactive.as_ref().is_some_and(|mode| mode.keep_on_failure_ms > 0);
        check(!is_kept, "keep_on_failure", "no time, because the job has machines")
    }

    /// Checks that the job's other options allow its fraction of a GPU, if it has one.
    ///
    /// # Errors
    /// Names what the fraction conflicts with.
    pub fn check_gpu_fraction(&self) -> Result<(), InvalidField> {
        if self.gpu_fraction.is_none() {
            return Ok(());
        }
        gpu_fraction::check_spec(&self.job.spec, self.machines.unwrap_or(1), self.is_exclusive)
    }

    /// Checks the checkpoint options, and that the job's other options allow checkpoints.
    pub fn check_checkpoint(&self) -> Result<(), InvalidField> {
        let Some(options) = &self.checkpoint else { return Ok(()) };
        options.check()?;
        check(self.warm.is_none(), "warm", "no warm process, because the job has a checkpoint")?;

        let ranges = self.tasks.iter().flat_map(|tasks| &tasks.numbers);
        let tasks: u64 = ranges.map(|range| u64::from(range.count)).sum();
        check(tasks <= MAX_CHECKPOINTED_TASKS, "array", "at most 10,000 tasks, because the job has a checkpoint")
    }

    /// Decodes a command's fields and validates them. Do not reorder the checks: if a command has two errors, nodes of
    /// all releases must report the same one.
    pub(crate) fn checked(command: &SubmitWithOptions) -> Result<Self, InvalidField> {
        let SubmitWithOptions { job, pipeline, description, hold, extensions } = command;
        validate::stored(job)?;
        validate::description(description.as_deref())?;

        let tasks = extensions.get(SubmitWithOptions::TASKS)?;
        let dependencies = extensions.get(SubmitWithOptions::NEEDS)?;
        let queuing = extensions.get(SubmitWithOptions::QUEUING)?.unwrap_or_default();
        queuing.check()?;
        let interactive = extensions.get(SubmitWithOptions::ATTENDED)?;
        if let Some(mode) = &interactive {
            mode.check()?;
        }
        let condition = extensions.get(SubmitWithOptions::CONDITION)?;
        if let Some(condition) = &condition {
            condition.check()?;
        }

        let undoes = extensions.get(SubmitWithOptions::UNDOES)?;
        check(undoes.as_ref().is_none_or(|undoes| undoes.jobs.len() <= MAX_UNDONE), "undoes", "at most 10,000 jobs")?;
        let resumes = extensions.get(SubmitWithOptions::RESUMES)?;
        let files = extensions.get(SubmitWithOptions::FILES)?.filter(|files| !files.is_empty());
        if let Some(files) = &files {
            files.check()?;
        }
        if let Some(tasks) = &tasks {
            array::check_numbers(&tasks.numbers)?;
        }
        if let Some(dependencies) = &dependencies {
            dependencies::validate_dependencies(dependencies, job.job)?;
        }

        let warm = extensions.get(SubmitWithOptions::WARM)?;
        let setup_timeout_ms = extensions.get(SubmitWithOptions::SETUP_TIMEOUT)?;
        validate::hints(warm.as_deref(), setup_timeout_ms)?;

        let submission = Self {
            job: job.clone(),
            pipeline: *pipeline,
            description: description.clone(),
            hold: *hold,
            tasks,
            dependencies,
            queuing,
            interactive,
            condition,
            undoes,
            resumes,
            files,
            has_external_outputs: extensions.get(SubmitWithOptions::EXTERNAL_OUTPUTS)?.is_some(),
            checkpoint: extensions.get(SubmitWithOptions::CHECKPOINT)?,
            resume_from: extensions.get(SubmitWithOptions::RESUME_FROM)?,
            team: extensions.get(SubmitWithOptions::TEAM)?,
            charged_team: extensions.get(SubmitWithOptions::CHARGED_TEAM)?,
            warm,
            notify: extensions.get(SubmitWithOptions::NOTIFY)?,
            setup_timeout_ms,
            machines: extensions.get(SubmitWithOptions::MACHINES)?,
            has_captured_env: extensions.get(SubmitWithOptions::CAPTURED)?.is_some(),
            is_exclusive: extensions.get(SubmitWithOptions::EXCLUSIVE)?.is_some(),
            gpu_fraction: extensions.get(SubmitWithOptions::GPU_FRACTION)?,
            after_same_name: extensions.get(SubmitWithOptions::AFTER_SAME_NAME)?.is_some(),
            entries: Vec::new(),
            upstream_tasks: Vec::new(),
        };
        submission.check_gang()?;
        submission.check_gpu_fraction()?;
        submission.check_checkpoint()?;
        Ok(submission)
    }
}

fn set_if_some<T: Serialize>(
    extensions: &mut Extensions<SubmitWithOptions>,
    field: Field<SubmitWithOptions, T>,
    value: Option<T>,
) {
    if let Some(value) = value {
        extensions.set(field, &value);
    }
}
