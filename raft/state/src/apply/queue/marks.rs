//! Ends a job with the result that a user gives it ([`crate::mark`]).

use crate::{
    apply::{Context, Result},
    command::MarkJob,
    format::invalid::check,
    model::{
        events::{EndReason, Event},
        ids::JobId,
        job::{Job, JobState, Reason, finish},
        mark::{APPROVAL_LEVEL, Mark},
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
    },
    state::State,
};

impl State {
    /// Ends a held or waiting job. Its retry policy does not apply. Its hold stays recorded, so that a retry is
    /// held too.
    pub(in crate::apply) fn mark_job(&mut self, context: Context, command: &MarkJob) -> Result {
        let id = command.job;
        check(command.reason.len() <= 256, "reason", "at most 256 bytes")?;
        let mut job = self.known_job(id)?.clone();
        self.check_markable(&job, command.mark)?;
        if command.mark == Mark::Failed && self.hold(&job).is_some() && self.feature_level() >= APPROVAL_LEVEL {
            self.forbid_failure(id);
        }

        let reason = Reason::Marked { mark: command.mark, by: context.caller, reason: command.reason.clone() };
        let end = EndReason::from(&reason);
        finish(&mut job, reason, self.stamp());

        let ended = Event::JobEnded { job: id, attempt: job.attempt, worker: None, state: job.state, end };
        self.update_job(job);
        self.emit(&ended);
        Ok(Outcome::Marked { job: id })
    }

    /// Removes a job's `allow_failure`, so that its rejection stops its dependents.
    fn forbid_failure(&mut self, id: JobId) {
        let options = self.options_or_default(id);
        let Some(mut dependencies) = options.dependency_state() else { return };
        dependencies.allow_failure = false;
        self.update_job_options(options.with(JobOptions::DEPENDENCY_STATE, &dependencies), None);
    }

    fn check_markable(&self, job: &Job, mark: Mark) -> Result<()> {
        let id = job.id;
        let is_single = self.array(id).is_none() && self.task(id).is_none();
        check(is_single, "job", "a single job, not an array, a task or a job on several machines")?;

        let reason = match job.state {
            JobState::Scheduled => "it is assigned to a worker",
            JobState::Running => "it is running",
            JobState::Pending if self.open_dependencies(id) > 0 => "it still waits for its dependencies",
            JobState::Pending if mark == Mark::Succeeded && self.requires_outputs(id) => {
                "it has required outputs, so it succeeds only by running"
            }
            JobState::Pending => return Ok(()),
            state => return Err(Refusal::AlreadyTerminal { job: id, state }),
        };
        Err(Refusal::NotMarkable { job: id, reason: reason.to_owned() })
    }
}
