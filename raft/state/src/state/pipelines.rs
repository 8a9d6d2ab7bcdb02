//! Reads pipelines, and the terms of jobs, such as holds and releases.

use std::{
    collections::BTreeSet,
    iter,
    ops::Bound::{Excluded, Included, Unbounded},
};

use super::{
    State,
    index::{self, queue::Order},
};
use crate::command::{Submission, SubmitJob};
use crate::model::{
    array::TaskSet,
    ids::{Caller, JobId, Millis, PipelineId},
    job::{Attempt, Job, JobState, Reason},
    limit::Queuing,
    needs::{Dependent, Needs, planned_job},
    pipeline::{Hold, Pipeline, PipelineState, Terms, is_failure},
    spec::JobSpec,
};

/// If a pipeline has more jobs, and one has failed, the pipeline has failed even if that job was run again.
const MAX_LOOKED_AT: usize = 10_000;

impl State {
    /// What a job is subject to besides its spec. `None` for a plain job.
    #[must_use]
    pub fn terms(&self, job: JobId) -> Option<&Terms> {
        self.terms.get(&job)
    }

    /// Assembles from a job's rows the submission of an equal job. It lacks what concerns only the first one: the
    /// idempotency key, a hold, and the condition and the dependencies that a pipeline file gave it. Entries are not read.
    #[must_use]
    pub fn submission(&self, job: &Job) -> Option<Submission> {
        let id = job.id;
        let submitted = SubmitJob { job: id, digest: job.digest, idempotency_key: None, spec: self.spec(id)? };
        let plain = Submission { job: submitted, files: self.job_files(id), ..Submission::default() };
        let Some(terms) = self.terms(id) else { return Some(plain) };
        let needs = |Dependent { after_rest, when, comparisons, allow_failure, uses_values, .. }| {
            let jobs = self.dependencies(id).collect();
            Needs { jobs, after_rest, when, comparisons, allow_failure, uses_values }
        };
        Some(Submission {
            pipeline: terms.pipeline,
            description: terms.description.clone(),
            tasks: self.array(id).filter(|array| !array.is_gang()).map(|array| TaskSet {
                numbers: array.numbers.clone(),
                max_parallel: array.max_parallel,
                max_fails: array.max_fails,
                has_entries: array.entries.is_some(),
            }),
            needs: terms.dependent().map(needs),
            queuing: Queuing::of(terms, job.submitted_at),
            attended: terms.attended(),
            team: terms.team(),
            charged_team: terms.only_charged_team(),
            warm: terms.warm(),
            setup_timeout_ms: terms.setup_timeout(),
            machines: terms.machines().filter(|_| !terms.is_task()),
            has_captured_env: self.has_captured_env(id),
            is_exclusive: terms.is_exclusive(),
            ..plain
        })
    }

    /// The key under which the next attempt of a job may use a warm process. After a failure in one, the job runs cold.
    #[must_use]
    pub fn warm_key(&self, job: JobId) -> Option<String> {
        let key = self.terms(self.whole(job))?.warm()?;
        (!self.attempts(job).any(Attempt::was_retried_cold)).then_some(key)
    }

    /// The job that a caller has submitted with an idempotency key. It may have been removed.
    #[must_use]
    pub fn job_with_key(&self, caller: Caller, key: &str) -> Option<JobId> {
        self.indexes.keys.get(&(caller, key.into())).copied()
    }

    /// The same for a pipeline.
    #[must_use]
    pub fn pipeline_with_key(&self, caller: Caller, key: &str) -> Option<PipelineId> {
        self.indexes.pipeline_keys.get(&(caller, key.into())).copied()
    }

    /// Why a job is held; `None` if it is not held.
    #[must_use]
    pub fn hold(&self, job: &Job) -> Option<Hold> {
        self.terms(job.id).and_then(|terms| terms.hold).filter(|_| job.state == JobState::Pending)
    }

    #[must_use]
    pub fn pipeline(&self, pipeline: PipelineId) -> Option<&Pipeline> {
        self.pipelines.get(&pipeline).filter(|pipeline| pipeline.removed_at.is_none())
    }

    /// The state of a pipeline as people see it. If all of its jobs have ended, the pipeline has succeeded or failed.
    /// It is active again as soon as it gets another job.
    #[must_use]
    pub fn pipeline_state(&self, pipeline: &Pipeline) -> PipelineState {
        match pipeline.state {
            PipelineState::Created | PipelineState::Active if pipeline.jobs.all > 0 && pipeline.is_at_rest() => {
                if self.has_failed(pipeline) { PipelineState::Failed } else { PipelineState::Succeeded }
            }
            state => state,
        }
    }

    /// Whether one of the jobs of a pipeline ended without success and was not run again.
    pub(super) fn has_failed(&self, pipeline: &Pipeline) -> bool {
        if let Some(planned) = pipeline.planned() {
            return planned.has_failed;
        }
        let mut run_again = BTreeSet::new();
        // The newest ones come first, so a job comes after those that run it again.
        let mut jobs = self.pipeline_jobs(pipeline.id, None).take(MAX_LOOKED_AT + 1).zip(0..);
        pipeline.jobs.failed > 0
            && jobs.any(|(job, at)| {
                run_again.extend(job.retry_of.as_deref().copied());
                at == MAX_LOOKED_AT || (is_failure(job.state) && !run_again.contains(&job.id))
            })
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

    /// The newest jobs of a pipeline that its cancellation still has to cancel, at most `most`. Those that always run are
    /// spared, unless `all`, or nothing of the pipeline has started.
    pub(crate) fn to_cancel(&self, pipeline: &Pipeline, all: bool, most: usize) -> Vec<JobId> {
        let newest = |always: bool| {
            let range = (pipeline.id, always, (0, 0))..=(pipeline.id, always, (u64::MAX, u32::MAX));
            self.indexes.cancellable.range(range).rev().take(most).map(|(.., position)| *position)
        };
        let mut positions: Vec<_> = newest(false).collect();
        if all || !pipeline.is_admitted() {
            positions.extend(newest(true));
            positions.sort_unstable();
            positions.reverse();
        }
        positions.into_iter().take(most).filter_map(|at| self.submitted_at_position(at)).map(|job| job.id).collect()
    }

    /// The newest of a job's retries and of their retries; the job itself if it has none. It may have been removed.
    pub(crate) fn newest_retry(&self, job: JobId) -> JobId {
        self.retries_of(job).into_iter().max().map_or(job, |(_, newest)| newest)
    }

    /// A job's retries and their retries, each with its place in the order of submission.
    pub(crate) fn retries_of(&self, job: JobId) -> Vec<((u64, u32), JobId)> {
        let mut all = Vec::new();
        let mut open = vec![(job, (0, 0))];
        while let Some((of, after)) = open.pop() {
            let retries = self.indexes.retries.range((Excluded((of, after)), Included((of, (u64::MAX, u32::MAX)))));
            for (&(_, position), &retry) in retries {
                all.push((position, retry));
                open.push((retry, position));
            }
        }
        all
    }

    /// If a job was skipped because another one had failed: the newest retry of that one, or else that one itself.
    #[must_use]
    pub fn skipped_for(&self, job: JobId) -> Option<JobId> {
        match self.job(job)?.reason.as_deref()? {
            Reason::Skipped { failed } => failed.map(|failed| self.newest_retry(failed)),
            _ => None,
        }
    }

    /// The newest retry of a pipeline, unless that was cancelled before all of its jobs were there.
    #[must_use]
    pub fn retry_of_pipeline(&self, of: &Pipeline) -> Option<&Pipeline> {
        let retries = self.indexes.pipeline_retries.range((of.id, of.position())..=(of.id, (u64::MAX, u32::MAX)));
        retries.rev().filter_map(|(_, id)| self.pipeline(*id)).find(|retry| !retry.is_abandoned())
    }

    /// The newest pipeline of the same group that was submitted after the first run of this one, and is no retry.
    #[must_use]
    pub fn replacement_of(&self, pipeline: &Pipeline) -> Option<&Pipeline> {
        let group = pipeline.replace_group()?;
        let runs = iter::successors(Some(pipeline), |later| {
            self.pipeline(later.planned()?.retry_of?).filter(|earlier| earlier.position() < later.position())
        });
        let first = runs.last()?.position();
        let is_first_run = |it: &Pipeline| it.planned().is_some_and(|it| it.started && it.retry_of.is_none());
        let mut later = self.pipelines_newest_first(None).take_while(|it| it.position() > first);
        later.find(|it| it.replace_group() == Some(group) && is_first_run(it))
    }

    /// The jobs that a retry has left out because they had succeeded, as far as the earlier pipelines are kept.
    pub fn jobs_before_retry<'a>(&'a self, retry: &'a Pipeline) -> impl Iterator<Item = &'a Job> {
        let earlier = |later: &&'a Pipeline| {
            self.pipeline(later.planned()?.retry_of?).filter(|earlier| earlier.position() < later.position())
        };
        let runs = iter::successors(earlier(&retry), earlier);
        let mut names = BTreeSet::new();
        runs.flat_map(|run| self.pipeline_jobs(run.id, None)).filter(move |job| {
            let name = self.spec(job.id).and_then(|spec| spec.name).unwrap_or_default();
            self.job(planned_job(retry.id, &name)).is_none() && names.insert(name)
        })
    }

    /// The place of a job in the queue.
    pub(crate) fn order(&self, job: &Job, spec: &JobSpec) -> Order {
        index::order(job, spec, self.terms(job.id))
    }

    /// When a job entered the queue, as a timer: at its submission or, if it was held, at its release.
    pub(crate) fn queued_at(&self, job: &Job) -> Millis {
        let released = self.terms(job.id).and_then(|terms| terms.released);
        self.as_timer(released.map_or(job.submitted_at, |released| released.at))
    }
}
