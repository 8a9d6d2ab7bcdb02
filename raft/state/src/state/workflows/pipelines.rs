//! Reads pipelines, and the holds, releases and retries of jobs.

use std::{
    collections::BTreeSet,
    iter,
    ops::Bound::{Excluded, Included, Unbounded},
};

use crate::model::{
    dependencies::planned_job_id,
    ids::{Caller, JobId, Millis, PipelineId},
    job::{Attempt, Job, JobState, Reason},
    pipeline::{Hold, Pipeline, PipelineState, is_failure},
    spec::JobSpec,
};
use crate::state::{
    State,
    index::{self, queue::QueuePosition},
};

/// Maximum number of jobs that are searched for retries. A larger pipeline with a failed job counts as failed even if
/// that job was retried.
const MAX_JOBS_SEARCHED: usize = 10_000;

impl State {
    /// The key under which a job's next attempt may reuse a warm process. `None` once the job has failed in a warm
    /// process.
    pub fn warm_key(&self, job: JobId) -> Option<String> {
        let key = self.job_options(self.array_or_job(job))?.warm()?;
        (!self.attempts(job).any(Attempt::was_retried_cold)).then_some(key)
    }

    /// The job that a caller has submitted with an idempotency key. It may have been removed.
    pub fn job_with_key(&self, caller: Caller, key: &str) -> Option<JobId> {
        self.indexes.idempotency_keys.get(&(caller, key.into())).copied()
    }

    /// The pipeline that a caller has created with an idempotency key. It may have been removed.
    pub fn pipeline_with_key(&self, caller: Caller, key: &str) -> Option<PipelineId> {
        self.indexes.pipeline_keys.get(&(caller, key.into())).copied()
    }

    /// The hold on a pending job, if there is one.
    pub fn hold(&self, job: &Job) -> Option<Hold> {
        self.job_options(job.id).and_then(|options| options.hold).filter(|_| job.state == JobState::Pending)
    }

    /// Whether a job has ended while a user held it, so that nobody has allowed it to run.
    pub fn has_ended_on_hold(&self, job: &Job) -> bool {
        let hold = self.job_options(job.id).and_then(|options| options.hold);
        job.state.is_terminal() && hold.is_some_and(|hold| !hold.is_from_restore())
    }

    pub fn pipeline(&self, pipeline: PipelineId) -> Option<&Pipeline> {
        self.pipelines.get(&pipeline).filter(|pipeline| pipeline.removed_at.is_none())
    }

    /// Like [`Self::pipeline`], but also finds the row that a removed pipeline leaves behind.
    pub fn pipeline_row(&self, pipeline: PipelineId) -> Option<&Pipeline> {
        self.pipelines.get(&pipeline)
    }

    /// The state of a pipeline as users see it. If all of its jobs have ended, the pipeline has succeeded or failed.
    /// It is active again as soon as it gets another job.
    pub fn pipeline_state(&self, pipeline: &Pipeline) -> PipelineState {
        match pipeline.state {
            PipelineState::Created | PipelineState::Active if pipeline.jobs.all > 0 && pipeline.all_jobs_ended() => {
                if self.has_failed(pipeline) {
                    PipelineState::Failed
                } else {
                    PipelineState::Succeeded
                }
            }
            state => state,
        }
    }

    /// Whether a job of the pipeline ended without success and was not retried.
    pub(in crate::state) fn has_failed(&self, pipeline: &Pipeline) -> bool {
        if let Some(progress) = pipeline.progress() {
            return progress.has_failed;
        }
        if pipeline.jobs.failed == 0 {
            return false;
        }

        // The newest jobs come first, so a retry is seen before the job that it retries.
        let mut retried = BTreeSet::new();
        for (index, job) in self.pipeline_jobs(pipeline.id, None).enumerate() {
            retried.extend(job.retry_of.as_deref().copied());
            if index == MAX_JOBS_SEARCHED || (is_failure(job.state) && !retried.contains(&job.id)) {
                return true;
            }
        }
        false
    }

    /// Pipelines that were created before a position (log index and offset), newest first.
    pub fn pipelines_newest_first(&self, before: Option<(u64, u32)>) -> impl Iterator<Item = &Pipeline> {
        let before = before.map_or(Unbounded, Excluded);
        let range = (Unbounded, before);
        self.indexes.pipelines.range(range).rev().filter_map(|(_, id)| self.pipeline(*id))
    }

    /// The jobs of a pipeline that were submitted before a position (log index and offset), newest first.
    pub fn pipeline_jobs(&self, pipeline: PipelineId, before: Option<(u64, u32)>) -> impl Iterator<Item = &Job> {
        let before = before.unwrap_or((u64::MAX, u32::MAX));
        let jobs = self.indexes.by_pipeline.range((pipeline, (0, 0))..(pipeline, before)).rev();
        jobs.filter_map(|(_, position)| self.submitted_at_position(*position))
    }

    /// Up to `max` jobs that a pipeline's cancellation has yet to cancel, newest first. Jobs that run despite a
    /// cancellation, as with `if = "always"`, are included only if `all` is set or the pipeline never began to run.
    pub fn jobs_to_cancel(&self, pipeline: &Pipeline, all: bool, max: usize) -> Vec<JobId> {
        let newest = |runs_always: bool| {
            let range = (pipeline.id, runs_always, (0, 0))..=(pipeline.id, runs_always, (u64::MAX, u32::MAX));
            self.indexes.cancellable.range(range).rev().take(max).map(|(.., position)| *position)
        };

        let mut positions: Vec<_> = newest(false).collect();
        if all || !pipeline.is_admitted() {
            positions.extend(newest(true));
            positions.sort_unstable();
            positions.reverse();
        }

        positions.into_iter().take(max).filter_map(|at| self.submitted_at_position(at)).map(|job| job.id).collect()
    }

    /// The newest direct or indirect retry of a job, or the job itself if it has none. The job may have been removed.
    pub(crate) fn newest_retry(&self, job: JobId) -> JobId {
        self.retries_of(job).into_iter().max().map_or(job, |(_, newest)| newest)
    }

    /// All direct and indirect retries of a job, each with the log position of its submission.
    pub(crate) fn retries_of(&self, job: JobId) -> Vec<((u64, u32), JobId)> {
        let mut all = Vec::new();
        let mut to_visit = vec![(job, (0, 0))];
        while let Some((job, after)) = to_visit.pop() {
            let retries = self.indexes.retries.range((Excluded((job, after)), Included((job, (u64::MAX, u32::MAX)))));
            for (&(_, position), &retry) in retries {
                all.push((position, retry));
                to_visit.push((retry, position));
            }
        }
        all
    }

    /// The upstream job whose failure caused `job` to be skipped. If the upstream job was retried, returns its newest
    /// retry.
    pub fn skipped_for(&self, job: JobId) -> Option<JobId> {
        match self.job(job)?.reason.as_deref()? {
            Reason::Skipped { failed } => failed.map(|failed| self.newest_retry(failed)),
            _ => None,
        }
    }

    /// The newest retry of a pipeline, ignoring [abandoned](Pipeline::is_abandoned) retries.
    pub fn retry_of_pipeline(&self, pipeline: &Pipeline) -> Option<&Pipeline> {
        let range = (pipeline.id, pipeline.position())..=(pipeline.id, (u64::MAX, u32::MAX));
        let retries = self.indexes.pipeline_retries.range(range);
        retries.rev().filter_map(|(_, id)| self.pipeline(*id)).find(|retry| !retry.is_abandoned())
    }

    /// The newest pipeline that supersedes this one: it is in the same replacement group, is not a retry, and was
    /// submitted after this pipeline's first run.
    pub fn replacement_of(&self, pipeline: &Pipeline) -> Option<&Pipeline> {
        let group = pipeline.replace_group()?;
        let first_run = self.earlier_runs(pipeline).last().unwrap_or(pipeline).position();

        let is_first_run =
            |other: &Pipeline| other.progress().is_some_and(|progress| progress.started && progress.retry_of.is_none());
        let mut newer = self.pipelines_newest_first(None).take_while(|other| other.position() > first_run);
        newer.find(|other| other.replace_group() == Some(group) && is_first_run(other))
    }

    /// The jobs of earlier runs that a pipeline retry does not rerun because they succeeded. Removed runs are not
    /// included.
    pub fn jobs_before_retry<'a>(&'a self, retry: &'a Pipeline) -> impl Iterator<Item = &'a Job> {
        let mut seen_names = BTreeSet::new();
        self.earlier_runs(retry).flat_map(|run| self.pipeline_jobs(run.id, None)).filter(move |job| {
            let name = self.spec(job.id).and_then(|spec| spec.name).unwrap_or_default();
            let is_rerun = self.job(planned_job_id(retry.id, &name)).is_some();
            !is_rerun && seen_names.insert(name)
        })
    }

    /// The pipelines that `retry` retries, directly or indirectly, newest first.
    fn earlier_runs<'a>(&'a self, retry: &'a Pipeline) -> impl Iterator<Item = &'a Pipeline> {
        let earlier = |later: &&'a Pipeline| {
            self.pipeline(later.progress()?.retry_of?).filter(|earlier| earlier.position() < later.position())
        };
        iter::successors(earlier(&retry), earlier)
    }

    /// A pipeline, and then the runs that it retries, newest first.
    pub fn runs_until<'a>(&'a self, latest: &'a Pipeline) -> impl Iterator<Item = &'a Pipeline> {
        iter::once(latest).chain(self.earlier_runs(latest))
    }

    pub fn queue_position(&self, job: &Job, spec: &JobSpec) -> QueuePosition {
        index::queue_position(job, spec, self.job_options(job.id))
    }

    /// When a job entered the queue: at its submission or, if it was held, at its release. The time is adjusted for
    /// later clock jumps ([`State::as_timer`]).
    pub fn queued_at(&self, job: &Job) -> Millis {
        let released = self.job_options(job.id).and_then(|options| options.released);
        self.as_timer(released.map_or(job.submitted_at, |released| released.at))
    }
}
