//! Reads and writes the rows of dependencies, values and pipeline files. [`crate::dependencies`] explains the terms.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    condition::{Condition, HAS_RUN},
    dependencies::{
        Comparison, Dependency, DependencyState, PipelineFile, PipelineProgress, RunWhen, Values, ancestors_barrier,
        pipelines_of_barrier, rest_barrier, start_barrier, undone_key,
    },
    ids::{JobId, PipelineId},
    job::{Job, JobState, Reason, StartFailure},
    pipeline::{JobOptions, Pipeline, PipelineState, is_failure},
    spec::Body,
};
use crate::state::State;

/// Maximum number of jobs that [`State::failures_before`] searches for further failures.
const MAX_SEARCHED: usize = 10_000;

impl State {
    /// The values that an ended job wrote for its dependents.
    pub fn values(&self, job: JobId) -> Option<&BTreeMap<String, String>> {
        self.values.get(&job).map(|row| &row.values)
    }

    /// The file of a pipeline with its parameters; `None` if it has none, or has not started.
    pub fn pipeline_file(&self, pipeline: PipelineId) -> Option<&Body> {
        self.pipeline_files.get(&pipeline).map(|file| &file.body)
    }

    /// The progress of a pipeline, if it has a file.
    pub fn pipeline_progress(&self, pipeline: Option<PipelineId>) -> Option<PipelineProgress> {
        self.pipeline(pipeline?)?.progress()
    }

    /// Whether a job has failed and `allow_failure` excuses the failure. A job that never ran is not excused,
    /// unless a user has marked it.
    pub fn is_allowed_failure(&self, job: &Job) -> bool {
        let Some(options) = self.job_options(job.id).filter(|_| is_failure(job.state)) else { return false };

        let could_not_start = matches!(
            job.reason.as_deref(),
            Some(Reason::CouldNotStart { message, .. }) if !message.starts_with(hodei_common::VALUES_REFUSED)
        );
        // An array has no attempts of its own, so only `started_at` shows that it has run.
        let has_run = (job.attempt > 0 || job.started_at.is_some()) && !could_not_start;
        // Jobs from before `ANCESTRY_LEVEL` are excused even if they never ran.
        (has_run || job.mark().is_some() || !options.has_ancestry())
            && options.dependency_state().is_some_and(|dependent| dependent.allow_failure)
    }

    /// Whether a job has ended with a failure that stops its dependents and fails its pipeline.
    pub(crate) fn counts_as_failure(&self, job: &Job) -> bool {
        is_failure(job.state) && !self.is_allowed_failure(job)
    }

    /// The failed job that an ended job reports to its dependents: the job itself, or an ancestor if the job did not
    /// run.
    pub(crate) fn failure_of(&self, job: &Job) -> Option<JobId> {
        let own = self.counts_as_failure(job).then_some(job.id);
        let inherited =
            || self.job_options(job.id).filter(|options| options.has_ancestry())?.dependency_state()?.failed;
        match job.reason.as_deref() {
            // This rollback was skipped because it had nothing to undo. It passes on no failure, because its dependents
            // may still have to run after other failure handlers.
            Some(Reason::Skipped { failed: None }) if self.job_options(job.id).is_some_and(JobOptions::is_rollback) => {
                None
            }
            Some(Reason::Skipped { .. }) => inherited().or(own),
            Some(Reason::CouldNotStart { .. }) => own.or_else(inherited),
            _ => own,
        }
    }

    /// The result of an upstream job or a barrier: `None` if it has not ended, `Some(None)` if it has succeeded, and
    /// `Some(Some(job))` if `job` has failed.
    pub(crate) fn upstream_result(&self, upstream: JobId) -> Option<Option<JobId>> {
        // If `upstream` is a barrier that stands for the upstream jobs of some job, it ends when that job has no open
        // dependency. In an abandoned pipeline, that job may end first, and then its result applies.
        // `ancestors_barrier` maps the barrier back to the job.
        if let Some(DependencyState { unsettled, failed, .. }) = self.shared_dependencies(upstream) {
            return if unsettled == 0 { Some(failed) } else { self.upstream_result(ancestors_barrier(upstream)) };
        }

        if let Some(job) = self.job(upstream) {
            let has_ended = job.state.is_terminal() && !self.awaits_ancestors(upstream);
            return has_ended.then(|| self.failure_of(job));
        }

        // Otherwise `upstream` can only be the `start_barrier` or the `rest_barrier` of a pipeline.
        pipelines_of_barrier(upstream).into_iter().find_map(|(id, is_start)| {
            let pipeline = self.pipelines.get(&id)?;
            let PipelineProgress { unfinished_rest, failed, .. } = pipeline.progress()?;
            let has_begun =
                pipeline.is_admitted() || pipeline.is_complete() || pipeline.state == PipelineState::Cancelled;
            if is_start { has_begun.then_some(None) } else { (has_begun && unfinished_rest == 0).then_some(failed) }
        })
    }

    /// If `barrier` is the [`ancestors_barrier`] of a job, returns the state of that job's dependencies.
    fn shared_dependencies(&self, barrier: JobId) -> Option<DependencyState> {
        let options = self.job_options(ancestors_barrier(barrier))?;
        self.pipelines
            .get(&options.pipeline?)
            .filter(|pipeline| pipeline.shares_dependencies())
            .and(options.dependency_state())
    }

    /// The number of upstream jobs that `job` still waits for.
    pub fn open_dependencies(&self, job: JobId) -> u32 {
        let own =
            self.job_options(job).and_then(JobOptions::dependency_state).map_or(0, |dependent| dependent.unsettled);
        self.unsettled_upstreams(job)
            .find_map(|upstream| self.shared_dependencies(upstream))
            .map_or(own, |shared| shared.unsettled.max(1))
    }

    /// The upstream jobs that `job` still waits for, including those behind an [`ancestors_barrier`].
    pub(in crate::state) fn awaited_jobs(&self, job: JobId) -> Vec<JobId> {
        let mut awaited = Vec::new();
        for upstream in self.unsettled_upstreams(job) {
            if self.shared_dependencies(upstream).is_some() {
                awaited.extend(self.unsettled_upstreams(ancestors_barrier(upstream)));
            } else {
                awaited.push(upstream);
            }
        }
        awaited
    }

    pub(in crate::state) fn unsettled_upstreams(&self, downstream: JobId) -> impl Iterator<Item = JobId> {
        self.indexes
            .dependencies
            .range((downstream, JobId(0))..=(downstream, JobId(u128::MAX)))
            .map(|(_, upstream)| *upstream)
    }

    /// Whether the dependents of `job` must still wait for the upstream jobs of `job`. Always `false` if the pipeline
    /// was cancelled during its submission, because some of those upstream jobs may never exist.
    fn awaits_ancestors(&self, job: JobId) -> bool {
        let Some(options) = self.job_options(job).filter(|options| options.has_open_ancestors()) else { return false };
        let pipeline = options.pipeline.and_then(|id| self.pipelines.get(&id));
        !pipeline.is_some_and(Pipeline::is_abandoned)
    }

    /// The failed jobs, at most `max`, that are reported to a failure handler. `job` is either the handler, with
    /// `if = "failure"` or `if = "always"`, or a follow-up step that runs only after a handler. Returns `None` for any
    /// other job.
    pub fn failures_before(&self, job: JobId, max: usize) -> Option<Vec<&Job>> {
        // A follow-up step gets the same list as the first of its handlers that has run.
        let has_run =
            |handler: &JobId| self.job(*handler).is_some_and(|job| job.started_at.is_some() || job.mark().is_some());
        let handler = self.handlers_followed_by(job).into_iter().find(has_run).unwrap_or(job);
        let options = self.job_options(handler)?;
        let dependencies =
            options.dependency_state().filter(|state| matches!(state.when, RunWhen::Failure | RunWhen::Always))?;

        // Failures among the handler's own upstream jobs come first.
        let upstream_failures = self.dependencies(handler).filter_map(|id| self.failure_of(self.job(id)?));

        // If the handler is in a pipeline file and a failure has reached it, add the pipeline's other failures.
        let has_file = self.pipeline_progress(options.pipeline).is_some();
        let searched_pipeline = if has_file && dependencies.failed.is_some() { options.pipeline } else { None };
        let other_failures = searched_pipeline
            .into_iter()
            .flat_map(|pipeline| self.pipeline_jobs(pipeline, None).take(MAX_SEARCHED))
            // Skip jobs that were cancelled before they ran, because they may be downstream of the handler.
            .filter(|other| other.state != JobState::Cancelled || other.started_at.is_some())
            .filter_map(|other| self.failure_of(other));

        let all_failures = dependencies.failed.into_iter().chain(upstream_failures).chain(other_failures);
        let mut seen = BTreeSet::new();
        let distinct_failures = all_failures.filter(|id| seen.insert(*id));
        let mut failed_jobs: Vec<_> = distinct_failures.filter_map(|id| self.job(id)).take(max).collect();

        // If the pipeline was cancelled without a failure, report the cancelled jobs.
        if failed_jobs.is_empty()
            && let Some(pipeline) = options.pipeline.and_then(|id| self.pipeline(id))
            && pipeline.state == PipelineState::Cancelled
        {
            let jobs = self.pipeline_jobs(pipeline.id, None).take(MAX_SEARCHED);
            failed_jobs.extend(jobs.filter(|job| job.cancel.is_some()).take(max));
        }
        Some(failed_jobs)
    }

    fn dependency_rows(&self, first: JobId) -> impl Iterator<Item = (JobId, &Dependency)> {
        self.dependencies.range((first, JobId(0))..=(first, JobId(u128::MAX))).map(|((_, second), row)| (*second, row))
    }

    /// All unsettled dependencies, as pairs of upstream job and dependent.
    pub(crate) fn unsettled_dependencies(&self) -> impl Iterator<Item = (JobId, JobId)> {
        self.dependencies.iter().filter(|(_, row)| !row.is_record()).map(|(key, _)| *key)
    }

    /// The first job with an unsettled dependency on `upstream`.
    pub(crate) fn first_dependent(&self, upstream: JobId) -> Option<JobId> {
        self.dependents(upstream).next()
    }

    /// All jobs with an unsettled dependency on `upstream`.
    pub(in crate::state) fn dependents(&self, upstream: JobId) -> impl Iterator<Item = JobId> {
        self.dependency_rows(upstream).filter(|(_, row)| !row.is_record()).map(|(downstream, _)| downstream)
    }

    /// Whether another job still waits for `job`, or waits for its upstream jobs through its [`ancestors_barrier`].
    pub fn has_dependents(&self, job: JobId) -> bool {
        let ancestors = ancestors_barrier(job);
        self.first_dependent(job).is_some()
            || (self.first_dependent(ancestors).is_some() && self.shared_dependencies(ancestors).is_some())
    }

    /// The upstream jobs of a job, ended or not. Empty for jobs of a pipeline file, because the file records them.
    pub fn dependencies(&self, downstream: JobId) -> impl Iterator<Item = JobId> {
        self.dependency_rows(downstream).filter(|(_, row)| row.is_record()).map(|(upstream, _)| upstream)
    }

    pub(crate) fn record_dependency(&mut self, upstream: JobId, downstream: JobId) {
        self.dependencies.put((downstream, upstream), Dependency::record(), &mut self.dirty);
    }

    /// The jobs that a rollback undoes, excluding those of earlier runs.
    pub(in crate::state) fn undone_by(&self, rollback: JobId) -> impl Iterator<Item = JobId> {
        self.dependencies(undone_key(rollback))
    }

    /// If `job` has ended and other jobs wait for it, queues those dependencies to be resolved. Does the same for the
    /// job's [`ancestors_barrier`].
    pub(crate) fn mark_for_settling(&mut self, job: JobId) {
        for upstream in [job, ancestors_barrier(job)] {
            if self.first_dependent(upstream).is_some() && self.upstream_result(upstream).is_some() {
                self.indexes.settling.insert(upstream);
            }
        }
    }

    /// Calls [`State::mark_for_settling`] for a pipeline's [`start_barrier`] and [`rest_barrier`], so that the jobs
    /// that wait for them can continue.
    pub(crate) fn mark_barriers_for_settling(&mut self, pipeline: PipelineId) {
        if self.pipelines.get(&pipeline).is_some_and(|pipeline| pipeline.progress().is_some()) {
            self.mark_for_settling(start_barrier(pipeline));
            self.mark_for_settling(rest_barrier(pipeline));
        }
    }

    pub(crate) fn put_dependency(&mut self, upstream: JobId, downstream: JobId) {
        self.dependencies.put((upstream, downstream), Dependency::default(), &mut self.dirty);
        self.indexes.dependencies.insert((downstream, upstream));
        self.mark_for_settling(upstream);
    }

    pub(crate) fn remove_dependency(&mut self, upstream: JobId, downstream: JobId) {
        self.dependencies.remove(&(upstream, downstream), &mut self.dirty);
        self.indexes.dependencies.remove(&(downstream, upstream));
        if self.first_dependent(upstream).is_none() {
            self.indexes.settling.remove(&upstream);
        }
    }

    /// Deletes the dependencies of a removed job. Some may still be unsettled, if their upstream job was never
    /// submitted.
    pub(crate) fn remove_dependencies_of(&mut self, downstream: JobId) {
        let open: Vec<_> = self.unsettled_upstreams(downstream).collect();
        for upstream in open {
            self.remove_dependency(upstream, downstream);
        }

        for key in [downstream, undone_key(downstream)] {
            for upstream in self.dependencies(key).collect::<Vec<_>>() {
                self.dependencies.remove(&(key, upstream), &mut self.dirty);
            }
        }
    }

    pub(crate) fn put_values(&mut self, job: JobId, values: BTreeMap<String, String>) {
        self.values.put(job, Values { values, ..Values::default() }, &mut self.dirty);
    }

    pub(crate) fn put_pipeline_file(&mut self, pipeline: PipelineId, file: PipelineFile) {
        self.pipeline_files.put(pipeline, file, &mut self.dirty);
    }

    /// Deletes a pipeline's file and the dependencies on its barriers.
    pub(crate) fn delete_plan(&mut self, pipeline: PipelineId) {
        for upstream in [start_barrier(pipeline), rest_barrier(pipeline)] {
            while let Some(downstream) = self.first_dependent(upstream) {
                self.remove_dependency(upstream, downstream);
            }
        }
        self.pipeline_files.remove(&pipeline, &mut self.dirty);
    }

    /// Evaluates a job's conditions. Returns the reason with which the job ends, or `None` if it may run.
    pub(crate) fn unmet_condition(&self, job: JobId, comparisons: &[Comparison]) -> Option<Reason> {
        let parts =
            comparisons.iter().map(Condition::from).chain(self.job_options(job).and_then(JobOptions::condition));
        let condition = Condition::All(parts.collect());
        let value_of = |job, key: &str| match key {
            HAS_RUN => {
                let was_skipped = matches!(self.job(job)?.reason.as_deref()?, Reason::Skipped { .. });
                (!was_skipped).then_some("true")
            }
            key => self.values(job)?.get(key).map(String::as_str),
        };

        match condition.evaluate(&value_of) {
            Ok(true) => None,
            Ok(false) => Some(Reason::Skipped { failed: None }),
            Err(message) => Some(Reason::CouldNotStart { cause: StartFailure::Other, message }),
        }
    }
}
