//! Everything that a user says about a job, as one typed value.
//!
//! ```text
//! request ──► Submission ── into_command ──► log ── checked ──► Submission ──► rows
//! rows ── State::submission ──► Submission ──► `job get`, a retry, the check of a new spec
//! ```

use super::{Command, SubmitJob, SubmitOnTerms, validate};
use crate::format::{
    invalid::{Invalid, check},
    more::More,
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
    /// Never `Some` without any file.
    pub files: Option<JobFiles>,
    pub team: Option<String>,
    pub charged_team: Option<String>,
    pub warm: Option<String>,
    pub setup_timeout_ms: Option<u64>,
    pub machines: Option<u32>,
    pub has_captured_env: bool,
    pub is_exclusive: bool,
    /// The entries of the tasks, if a request has brought them. They can be long, so they follow in commands of their own.
    pub entries: Vec<String>,
}

impl Submission {
    /// The command, without the entries. A plain job gets the one that every feature level knows.
    #[must_use]
    pub fn into_command(self) -> Command {
        let Self { job, pipeline, description, hold, .. } = self;
        let queuing = Some(self.queuing).filter(|queuing| *queuing != Queuing::default());
        let mut more = More::default();
        more = self.tasks.iter().fold(more, |more, it| more.with(SubmitOnTerms::TASKS, it));
        more = self.needs.iter().fold(more, |more, it| more.with(SubmitOnTerms::NEEDS, it));
        more = queuing.iter().fold(more, |more, it| more.with(SubmitOnTerms::QUEUING, it));
        more = self.attended.iter().fold(more, |more, it| more.with(SubmitOnTerms::ATTENDED, it));
        more = self.condition.iter().fold(more, |more, it| more.with(SubmitOnTerms::CONDITION, it));
        more = self.undoes.iter().fold(more, |more, it| more.with(SubmitOnTerms::UNDOES, it));
        more = self.resumes.iter().fold(more, |more, it| more.with(SubmitOnTerms::RESUMES, it));
        more = self.files.iter().fold(more, |more, it| more.with(SubmitOnTerms::FILES, it));
        more = self.team.iter().fold(more, |more, it| more.with(SubmitOnTerms::TEAM, it));
        more = self.charged_team.iter().fold(more, |more, it| more.with(SubmitOnTerms::CHARGED_TEAM, it));
        more = self.warm.iter().fold(more, |more, it| more.with(SubmitOnTerms::WARM, it));
        more = self.setup_timeout_ms.iter().fold(more, |more, it| more.with(SubmitOnTerms::SETUP_TIMEOUT, it));
        more = self.machines.iter().fold(more, |more, it| more.with(SubmitOnTerms::MACHINES, it));
        if self.has_captured_env {
            more.set(SubmitOnTerms::CAPTURED, &());
        }
        if self.is_exclusive {
            more.set(SubmitOnTerms::EXCLUSIVE, &());
        }
        if pipeline.is_none() && description.is_none() && !hold && more == More::default() {
            return Command::SubmitJob(Box::new(job));
        }
        Command::SubmitOnTerms(Box::new(SubmitOnTerms { job, pipeline, description, hold, more }))
    }

    /// Drops the hints that a cluster of this feature level cannot store. The job runs without them.
    pub fn drop_hints_above(&mut self, level: u32) {
        if level < HINTS_LEVEL {
            (self.warm, self.setup_timeout_ms) = (None, None);
        }
    }

    /// Checks that a gang has no option that it cannot have.
    ///
    /// # Errors
    /// The first such option.
    pub fn check_gang(&self) -> Result<(), Invalid> {
        let Some(machines) = self.machines else { return Ok(()) };
        gang::check_spec(machines, &self.job.spec)?;
        check(self.tasks.is_none(), "array", "no array, because the job has machines")?;
        check(self.warm.is_none(), "warm", "no warm process, because the job has machines")?;
        let is_kept = self.attended.as_ref().is_some_and(|it| it.keep_on_failure_ms > 0);
        check(!is_kept, "keep_on_failure", "no time, because the job has machines")?;
        check(self.attended.is_none(), "machines", "no machines, because the job is interactive")
    }

    /// Decodes and checks a command. The order of the checks decides the outcome of a log entry with two mistakes.
    pub(crate) fn checked(command: &SubmitOnTerms) -> Result<Self, Invalid> {
        let SubmitOnTerms { job, pipeline, description, hold, more } = command;
        validate::stored(job)?;
        validate::description(description.as_deref())?;
        let tasks = more.get(SubmitOnTerms::TASKS)?;
        let needs = more.get(SubmitOnTerms::NEEDS)?;
        let queuing = more.get(SubmitOnTerms::QUEUING)?.unwrap_or_default();
        queuing.check()?;
        let attended = more.get(SubmitOnTerms::ATTENDED)?;
        attended.iter().try_for_each(Attended::check)?;
        let condition = more.get(SubmitOnTerms::CONDITION)?;
        condition.iter().try_for_each(Condition::check)?;
        let undoes = more.get(SubmitOnTerms::UNDOES)?;
        check(undoes.as_ref().is_none_or(|it| it.jobs.len() <= MAX_UNDONE), "undoes", "at most 10,000 jobs")?;
        let resumes = more.get(SubmitOnTerms::RESUMES)?;
        let files = more.get(SubmitOnTerms::FILES)?.filter(|files| !files.is_empty());
        files.iter().try_for_each(JobFiles::check)?;
        tasks.iter().try_for_each(|tasks| array::check_numbers(&tasks.numbers))?;
        needs.iter().try_for_each(|needs| needs::check_needs(needs, job.job))?;
        let warm = more.get(SubmitOnTerms::WARM)?;
        let setup_timeout_ms = more.get(SubmitOnTerms::SETUP_TIMEOUT)?;
        validate::hints(warm.as_deref(), setup_timeout_ms)?;
        let job = job.clone();
        let pipeline = *pipeline;
        let description = description.clone();
        let hold = *hold;
        let entries = Vec::new();
        let submission = Self {
            job,
            pipeline,
            description,
            hold,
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
            entries,
        };
        submission.check_gang().map(|()| submission)
    }
}
