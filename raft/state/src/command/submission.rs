//! A job with all the options that a user has submitted, as one typed value.
//!
//! ```text
//! request ──► Submission ── into_command ──► log ── checked ──► Submission ──► rows
//! rows ── State::submission ──► Submission ──► `job get`, a retry, the check of a new spec
//! ```

use serde::Serialize;

use super::{Command, SubmitJob, SubmitOnTerms, validate};
use crate::format::{
    invalid::{Invalid, check},
    more::{Field, More},
};
use crate::model::{
    array::{self, TaskSet},
    attended::Attended,
    condition::Condition,
    files::JobFiles,
    gang,
    ids::{JobId, PipelineId},
    limit::Queuing,
    needs::{self, MAX_UNDONE, Needs, Undoes},
};

/// The feature level of [`SubmitOnTerms::WARM`] and [`SubmitOnTerms::SETUP_TIMEOUT`].
const HINTS_LEVEL: u32 = 5;

/// A job with all its options. It is never stored: [`SubmitOnTerms`] is its encoding, and describes the fields.
#[derive(Clone, Debug, Default)]
pub struct Submission {
    pub job: SubmitJob,
    pub pipeline: Option<PipelineId>,
    pub description: Option<String>,
    pub hold: bool,
    pub tasks: Option<TaskSet>,
    pub needs: Option<Needs>,
    pub queuing: Queuing,
    pub attended: Option<Attended>,
    pub condition: Option<Condition>,
    pub undoes: Option<Undoes>,
    pub resumes: Option<JobId>,
    /// `None` if the job has no files; never empty.
    pub files: Option<JobFiles>,
    pub team: Option<String>,
    pub charged_team: Option<String>,
    pub warm: Option<String>,
    pub setup_timeout_ms: Option<u64>,
    pub machines: Option<u32>,
    pub has_captured_env: bool,
    pub is_exclusive: bool,
    /// The entries of the tasks, if the request has any. They can be large, so they follow in separate commands.
    pub entries: Vec<String>,
}

impl Submission {
    /// Encodes the submission without its entries. A plain job becomes a [`Command::SubmitJob`], which every feature
    /// level supports.
    #[must_use]
    pub fn into_command(self) -> Command {
        let Self { job, pipeline, description, hold, .. } = self;
        let queuing = Some(self.queuing).filter(|queuing| *queuing != Queuing::default());

        let mut more = More::default();
        set_if_some(&mut more, SubmitOnTerms::TASKS, self.tasks);
        set_if_some(&mut more, SubmitOnTerms::DEPENDENCIES, self.needs);
        set_if_some(&mut more, SubmitOnTerms::QUEUING, queuing);
        set_if_some(&mut more, SubmitOnTerms::INTERACTIVE, self.attended);
        set_if_some(&mut more, SubmitOnTerms::CONDITION, self.condition);
        set_if_some(&mut more, SubmitOnTerms::UNDOES, self.undoes);
        set_if_some(&mut more, SubmitOnTerms::RESUMES, self.resumes);
        set_if_some(&mut more, SubmitOnTerms::FILES, self.files);
        set_if_some(&mut more, SubmitOnTerms::TEAM, self.team);
        set_if_some(&mut more, SubmitOnTerms::CHARGED_TEAM, self.charged_team);
        set_if_some(&mut more, SubmitOnTerms::WARM, self.warm);
        set_if_some(&mut more, SubmitOnTerms::SETUP_TIMEOUT, self.setup_timeout_ms);
        set_if_some(&mut more, SubmitOnTerms::MACHINES, self.machines);
        set_if_some(&mut more, SubmitOnTerms::CAPTURED, self.has_captured_env.then_some(()));
        set_if_some(&mut more, SubmitOnTerms::EXCLUSIVE, self.is_exclusive.then_some(()));

        if pipeline.is_none() && description.is_none() && !hold && more == More::default() {
            return Command::SubmitJob(Box::new(job));
        }
        Command::SubmitOnTerms(Box::new(SubmitOnTerms { job, pipeline, description, hold, more }))
    }

    /// Drops the hints that a cluster of this feature level cannot store. The job runs without them.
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
    pub fn check_gang(&self) -> Result<(), Invalid> {
        let Some(machines) = self.machines else { return Ok(()) };
        gang::check_spec(machines, &self.job.spec)?;
        check(self.tasks.is_none(), "array", "no array, because the job has machines")?;
        check(self.warm.is_none(), "warm", "no warm process, because the job has machines")?;
        let is_kept = self.attended.as_ref().is_some_and(|mode| mode.keep_on_failure_ms > 0);
        check(!is_kept, "keep_on_failure", "no time, because the job has machines")?;
        check(self.attended.is_none(), "machines", "no machines, because the job is interactive")
    }

    /// Decodes and checks a command. Keep the order of the checks: it decides the outcome of a command with two errors.
    pub(crate) fn checked(command: &SubmitOnTerms) -> Result<Self, Invalid> {
        let SubmitOnTerms { job, pipeline, description, hold, more } = command;
        validate::stored(job)?;
        validate::description(description.as_deref())?;

        let tasks = more.get(SubmitOnTerms::TASKS)?;
        let needs = more.get(SubmitOnTerms::DEPENDENCIES)?;
        let queuing = more.get(SubmitOnTerms::QUEUING)?.unwrap_or_default();
        queuing.check()?;
        let attended = more.get(SubmitOnTerms::INTERACTIVE)?;
        if let Some(mode) = &attended {
            mode.check()?;
        }
        let condition = more.get(SubmitOnTerms::CONDITION)?;
        if let Some(condition) = &condition {
            condition.check()?;
        }

        let undoes = more.get(SubmitOnTerms::UNDOES)?;
        check(undoes.as_ref().is_none_or(|undoes| undoes.jobs.len() <= MAX_UNDONE), "undoes", "at most 10,000 jobs")?;
        let resumes = more.get(SubmitOnTerms::RESUMES)?;
        let files = more.get(SubmitOnTerms::FILES)?.filter(|files| !files.is_empty());
        if let Some(files) = &files {
            files.check()?;
        }
        if let Some(tasks) = &tasks {
            array::check_numbers(&tasks.numbers)?;
        }
        if let Some(dependencies) = &needs {
            needs::check_needs(dependencies, job.job)?;
        }

        let warm = more.get(SubmitOnTerms::WARM)?;
        let setup_timeout_ms = more.get(SubmitOnTerms::SETUP_TIMEOUT)?;
        validate::hints(warm.as_deref(), setup_timeout_ms)?;

        let submission = Self {
            job: job.clone(),
            pipeline: *pipeline,
            description: description.clone(),
            hold: *hold,
            tasks,
            needs,
            queuing,
            attended,
            condition,
            undoes,
            resumes,
            files,
            team: more.get(SubmitOnTerms::TEAM)?,
            charged_team: more.get(SubmitOnTerms::CHARGED_TEAM)?,
            warm,
            setup_timeout_ms,
            machines: more.get(SubmitOnTerms::MACHINES)?,
            has_captured_env: more.get(SubmitOnTerms::CAPTURED)?.is_some(),
            is_exclusive: more.get(SubmitOnTerms::EXCLUSIVE)?.is_some(),
            entries: Vec::new(),
        };
        submission.check_gang()?;
        Ok(submission)
    }
}

fn set_if_some<T: Serialize>(more: &mut More<SubmitOnTerms>, field: Field<SubmitOnTerms, T>, value: Option<T>) {
    if let Some(value) = value {
        more.set(field, &value);
    }
}
