//! Determines the result of a job or a pipeline. Exit codes, failure handlers, events and schedule health all use it.
//!
//! A failure takes precedence over a cancellation. Otherwise a run that fails and is then replaced would not count as
//! failed.

use std::iter::successors;

use crate::model::{
    ids::JobId,
    job::{Job, JobState, Reason},
    pipeline::{Pipeline, PipelineState, SCHEDULED_PIPELINES_LEVEL},
    schedule::RunEnd,
};
use crate::state::{State, workflows::runs::MAX_RETRIES_SEARCHED};

impl State {
    /// The retry whose result counts for `job`: a live one, or else a successful one, or else the newest. Without
    /// retries, returns `job` itself, even if it was removed.
    pub fn current_run(&self, job: JobId) -> JobId {
        let precedence = |job: &Job| {
            let is_live = !job.state.is_terminal();
            (is_live, is_live && job.cancel.is_none(), job.state == JobState::Succeeded)
        };
        let retries = self.retries_of(job).into_iter();
        let current = retries.max_by_key(|(position, retry)| (self.job(*retry).map(precedence), *position));
        current.map_or(job, |(_, retry)| retry)
    }

    /// Whether the job has not been superseded by a retry in its pipeline. Always `true` for the jobs of a pipeline
    /// file, which are retried in a new pipeline.
    pub fn is_current_in_pipeline(&self, job: JobId) -> bool {
        let earlier = successors(Some(job), |job| self.job(*job)?.retry_of.as_deref().copied());
        let first = earlier.take(MAX_RETRIES_SEARCHED).last().unwrap_or(job);
        self.pipeline_progress(self.job_options(job).and_then(|options| options.pipeline)).is_some()
            || self.current_run(first) == job
    }

    /// Whether the job itself has failed, without `allow_failure`. A cancelled array counts if one of its tasks had
    /// failed.
    pub(in crate::state) fn has_own_failure(&self, job: &Job) -> bool {
        let has_failed_task = || {
            self.feature_level() >= SCHEDULED_PIPELINES_LEVEL
                && self.array(job.id).is_some_and(|array| array.tasks.failed > 0)
        };
        let has_failed = matches!(job.state, JobState::Failed | JobState::Timeout)
            || (job.state == JobState::Cancelled && has_failed_task());
        has_failed && !self.is_allowed_failure(job)
    }

    /// The result of a job; `None` if it has not ended.
    pub(in crate::state) fn result_of_job(&self, job: &Job) -> Option<RunEnd> {
        // A job that was skipped after an upstream failure is stored as cancelled, but counts as failed.
        let is_skipped = matches!(job.reason.as_deref(), Some(Reason::Skipped { .. }));
        match job.state {
            JobState::Pending | JobState::Scheduled | JobState::Running => None,
            JobState::Succeeded => Some(RunEnd::Succeeded),
            JobState::Cancelled if !is_skipped && !self.has_own_failure(job) => Some(RunEnd::Cancelled),
            JobState::Failed | JobState::Timeout | JobState::Cancelled => Some(RunEnd::Failed),
        }
    }

    /// The result of a pipeline, assuming that no further job fails. For a cancelled pipeline, this may read all jobs.
    pub fn pipeline_result(&self, pipeline: &Pipeline) -> RunEnd {
        match pipeline.state {
            PipelineState::Cancelled if self.pipeline_failure(pipeline).is_some() => RunEnd::Failed,
            PipelineState::Cancelled => RunEnd::Cancelled,
            _ if self.has_failed(pipeline) => RunEnd::Failed,
            _ => RunEnd::Succeeded,
        }
    }

    /// A job of the pipeline that has itself failed and was not retried. Prefers the first failure, if that is
    /// recorded.
    pub(in crate::state) fn pipeline_failure(&self, pipeline: &Pipeline) -> Option<&Job> {
        let first = pipeline.progress().and_then(|progress| self.job(progress.failed?));
        let mut jobs = first.into_iter().chain(self.pipeline_jobs(pipeline.id, None));
        jobs.find(|job| self.has_own_failure(job) && self.is_current_in_pipeline(job.id))
    }
}
