//! Reads and writes the rows of dependencies, values and pipeline files. [`crate::needs`] explains the terms.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use crate::model::{
    condition::{Condition, HAS_RUN},
    ids::{JobId, PipelineId},
    job::{Job, JobState, Reason, StartFailure},
    needs::{
        Comparison, Dependent, Need, PipelineFile, Planned, Values, When, ancestors_of, pipeline_of, rest_of, start_of,
        undone_key,
    },
    pipeline::{Pipeline, PipelineState, Terms, is_failure},
    spec::Body,
};

/// Maximum number of jobs that [`State::failures_before`] searches for further failures.
const MAX_SEARCHED: usize = 10_000;

impl State {
    /// The values that an ended job wrote for its dependents.
    #[must_use]
    pub fn values(&self, job: JobId) -> Option<&BTreeMap<String, String>> {
        self.values.get(&job).map(|row| &row.values)
    }

    /// The file of a pipeline with its parameters; `None` if it has none, or has not started.
    #[must_use]
    pub fn pipeline_file(&self, pipeline: PipelineId) -> Option<&Body> {
        self.pipeline_files.get(&pipeline).map(|file| &file.body)
    }

    /// The progress of a pipeline, if it has a file.
    #[must_use]
    pub fn planned(&self, pipeline: Option<PipelineId>) -> Option<Planned> {
        self.pipeline(pipeline?)?.planned()
    }

    /// Whether a job has failed and `allow_failure` excuses the failure. A job that never ran is not excused.
    #[must_use]
    pub fn is_allowed_failure(&self, job: &Job) -> bool {
        let Some(options) = self.terms(job.id).filter(|_| is_failure(job.state)) else { return false };

        let could_not_start = matches!(
            job.reason.as_deref(),
            Some(Reason::CouldNotStart { message, .. }) if !message.starts_with(hodei_common::VALUES_REFUSED)
        );
        // An array has no attempts of its own, so only `started_at` shows that it has run.
        let has_run = (job.attempt > 0 || job.started_at.is_some()) && !could_not_start;
        (has_run || !options.has_ancestry()) && options.dependent().is_some_and(|dependent| dependent.allow_failure)
    }

    /// Whether a job has ended with a failure that stops its dependents and fails its pipeline.
    pub(crate) fn counts_as_failure(&self, job: &Job) -> bool {
        is_failure(job.state) && !self.is_allowed_failure(job)
    }

    /// The failed job that an ended job reports to its dependents: the job itself, or an ancestor if the job did not
    /// run.
    pub(crate) fn failure_of(&self, job: &Job) -> Option<JobId> {
        let own = self.counts_as_failure(job).then_some(job.id);
        let inherited = || self.terms(job.id).filter(|options| options.has_ancestry())?.dependent()?.failed;
        match job.reason.as_deref() {
            // A rollback with nothing to undo must not stop steps that also follow other handlers.
            Some(Reason::Skipped { failed: None }) if self.terms(job.id).is_some_and(Terms::is_rollback) => None,
            Some(Reason::Skipped { .. }) => inherited().or(own),
            Some(Reason::CouldNotStart { .. }) => own.or_else(inherited),
            _ => own,
        }
    }

    /// The result of an upstream job or a barrier: `None` if it has not ended, `Some(None)` if it has succeeded, and
    /// `Some(Some(job))` if `job` has failed.
    pub(crate) fn end_of(&self, upstream: JobId) -> Option<Option<JobId>> {
        // The barrier for a job's ancestors ends when that job has no open dependency. In an abandoned pipeline, the
        // job itself may end first, and then its result applies.
        if let Some(Dependent { open, failed, .. }) = self.shared_dependencies(upstream) {
            return if open == 0 { Some(failed) } else { self.end_of(ancestors_of(upstream)) };
        }

        if let Some(job) = self.job(upstream) {
            let has_ended = job.state.is_terminal() && !self.awaits_ancestors(upstream);
            return has_ended.then(|| self.failure_of(job));
        }

        // Otherwise the id is the barrier for the start or for the rest of a pipeline.
        pipeline_of(upstream).into_iter().find_map(|(id, is_start)| {
            let pipeline = self.pipelines.get(&id)?;
            let Planned { rest, failed, .. } = pipeline.planned()?;
            let has_begun =
                pipeline.is_admitted() || pipeline.is_complete() || pipeline.state == PipelineState::Cancelled;
            if is_start { has_begun.then_some(None) } else { (has_begun && rest == 0).then_some(failed) }
        })
    }

    /// If `barrier` is the [`ancestors_of`] a job, returns the state of that job's dependencies.
    fn shared_dependencies(&self, barrier: JobId) -> Option<Dependent> {
        let options = self.terms(ancestors_of(barrier))?;
        self.pipelines.get(&options.pipeline?).filter(|pipeline| pipeline.shares_needs()).and(options.dependent())
    }

    /// The number of upstream jobs that `job` still waits for.
    #[must_use]
    pub fn open_dependencies(&self, job: JobId) -> u32 {
        let own = self.terms(job).and_then(Terms::dependent).map_or(0, |dependent| dependent.open);
        self.unsettled_upstreams(job)
            .find_map(|upstream| self.shared_dependencies(upstream))
            .map_or(own, |shared| shared.open.max(1))
    }

    fn unsettled_upstreams(&self, downstream: JobId) -> impl Iterator<Item = JobId> {
        self.indexes
            .needs_of
            .range((downstream, JobId(0))..=(downstream, JobId(u128::MAX)))
            .map(|(_, upstream)| *upstream)
    }

    /// Whether a job's dependents must still wait for its ancestors. Never in an abandoned pipeline, in which some
    /// ancestors may not have been submitted.
    fn awaits_ancestors(&self, job: JobId) -> bool {
        let Some(options) = self.terms(job).filter(|options| options.has_open_ancestors()) else { return false };
        let pipeline = options.pipeline.and_then(|id| self.pipelines.get(&id));
        !pipeline.is_some_and(Pipeline::is_abandoned)
    }

    /// Up to `max` failed jobs to report to a job with `if = "failure"` or `if = "always"`, or to its follow-up step.
    /// `None` for any other job.
    #[must_use]
    pub fn failures_before(&self, job: JobId, max: usize) -> Option<Vec<&Job>> {
        // A follow-up step gets the same list as the first of its handlers that has run.
        let has_run = |handler: &JobId| self.job(*handler).is_some_and(|job| job.started_at.is_some());
        let job = self.continued_by(job).into_iter().find(has_run).unwrap_or(job);
        let options = self.terms(job)?;
        let dependent =
            options.dependent().filter(|dependent| matches!(dependent.when, When::Failure | When::Always))?;

        // Failures among the job's dependencies come first, and then other failures in its pipeline file.
        let direct = self.dependencies(job).filter_map(|id| self.failure_of(self.job(id)?));
        let planned =
            options.pipeline.filter(|_| dependent.failed.is_some() && self.planned(options.pipeline).is_some());
        let others = planned
            .into_iter()
            .flat_map(|pipeline| self.pipeline_jobs(pipeline, None).take(MAX_SEARCHED))
            // A job that was cancelled before it ran may be downstream of this job.
            .filter(|other| other.state != JobState::Cancelled || other.started_at.is_some())
            .filter_map(|other| self.failure_of(other));

        let mut seen = BTreeSet::new();
        let failed_ids = dependent.failed.into_iter().chain(direct).chain(others).filter(|id| seen.insert(*id));
        let mut failed: Vec<_> = failed_ids.filter_map(|id| self.job(id)).take(max).collect();

        // If the pipeline was cancelled without a failure, report the cancelled jobs.
        if failed.is_empty()
            && let Some(pipeline) = options.pipeline.and_then(|id| self.pipeline(id))
            && pipeline.state == PipelineState::Cancelled
        {
            let jobs = self.pipeline_jobs(pipeline.id, None).take(MAX_SEARCHED);
            failed.extend(jobs.filter(|job| job.cancel.is_some()).take(max));
        }
        Some(failed)
    }

    fn dependency_rows(&self, first: JobId) -> impl Iterator<Item = (JobId, &Need)> {
        self.needs.range((first, JobId(0))..=(first, JobId(u128::MAX))).map(|((_, second), row)| (*second, row))
    }

    /// All unsettled dependencies, as pairs of upstream job and dependent.
    pub(crate) fn unsettled_needs(&self) -> impl Iterator<Item = (JobId, JobId)> {
        self.needs.iter().filter(|(_, row)| !row.is_record()).map(|(key, _)| *key)
    }

    /// The first job with an unsettled dependency on `upstream`.
    pub(crate) fn needed_by(&self, upstream: JobId) -> Option<JobId> {
        self.waiting_for(upstream).next()
    }

    /// All jobs with an unsettled dependency on `upstream`.
    pub(super) fn waiting_for(&self, upstream: JobId) -> impl Iterator<Item = JobId> {
        self.dependency_rows(upstream).filter(|(_, row)| !row.is_record()).map(|(downstream, _)| downstream)
    }

    /// Whether there is an unsettled dependency on a job, or on the barrier for its ancestors.
    pub fn is_needed(&self, job: JobId) -> bool {
        let ancestors = ancestors_of(job);
        self.needed_by(job).is_some()
            || (self.needed_by(ancestors).is_some() && self.shared_dependencies(ancestors).is_some())
    }

    /// The upstream jobs of a job, ended or not. Empty for jobs of a pipeline file, because the file records them.
    pub fn dependencies(&self, downstream: JobId) -> impl Iterator<Item = JobId> {
        self.dependency_rows(downstream).filter(|(_, row)| row.is_record()).map(|(upstream, _)| upstream)
    }

    pub(crate) fn record_dependency(&mut self, upstream: JobId, downstream: JobId) {
        self.needs.put((downstream, upstream), Need::record(), &mut self.dirty);
    }

    /// The jobs that a rollback undoes, excluding those of earlier runs.
    pub(super) fn undone_by(&self, rollback: JobId) -> impl Iterator<Item = JobId> {
        self.dependencies(undone_key(rollback))
    }

    /// Marks a job and the barrier for its ancestors for settling, each if it has ended and has waiting dependents.
    pub(crate) fn may_settle(&mut self, job: JobId) {
        for upstream in [job, ancestors_of(job)] {
            if self.needed_by(upstream).is_some() && self.end_of(upstream).is_some() {
                self.indexes.settling.insert(upstream);
            }
        }
    }

    /// Marks a pipeline's start and rest barriers for settling, each if it has ended and has waiting dependents.
    pub(crate) fn may_settle_pipeline(&mut self, pipeline: PipelineId) {
        if self.pipelines.get(&pipeline).is_some_and(|pipeline| pipeline.planned().is_some()) {
            self.may_settle(start_of(pipeline));
            self.may_settle(rest_of(pipeline));
        }
    }

    pub(crate) fn put_need(&mut self, upstream: JobId, downstream: JobId) {
        self.needs.put((upstream, downstream), Need::default(), &mut self.dirty);
        self.indexes.needs_of.insert((downstream, upstream));
        self.may_settle(upstream);
    }

    pub(crate) fn remove_need(&mut self, upstream: JobId, downstream: JobId) {
        self.needs.remove(&(upstream, downstream), &mut self.dirty);
        self.indexes.needs_of.remove(&(downstream, upstream));
        if self.needed_by(upstream).is_none() {
            self.indexes.settling.remove(&upstream);
        }
    }

    /// Deletes the dependencies of a removed job. Some may still be unsettled, if their upstream job was never
    /// submitted.
    pub(crate) fn remove_needs_of(&mut self, downstream: JobId) {
        let open: Vec<_> = self.unsettled_upstreams(downstream).collect();
        for upstream in open {
            self.remove_need(upstream, downstream);
        }

        for key in [downstream, undone_key(downstream)] {
            for upstream in self.dependencies(key).collect::<Vec<_>>() {
                self.needs.remove(&(key, upstream), &mut self.dirty);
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
        for upstream in [start_of(pipeline), rest_of(pipeline)] {
            while let Some(downstream) = self.needed_by(upstream) {
                self.remove_need(upstream, downstream);
            }
        }
        self.pipeline_files.remove(&pipeline, &mut self.dirty);
    }

    /// Evaluates a job's conditions. Returns the reason with which the job ends, or `None` if it may run.
    pub(crate) fn unmet_condition(&self, job: JobId, comparisons: &[Comparison]) -> Option<Reason> {
        let parts = comparisons.iter().map(Condition::from).chain(self.terms(job).and_then(Terms::condition));
        let condition = Condition::All(parts.collect());
        let value_of = |job, key: &str| match key {
            HAS_RUN => {
                let was_skipped = matches!(self.job(job)?.reason.as_deref()?, Reason::Skipped { .. });
                (!was_skipped).then_some("true")
            }
            key => self.values(job)?.get(key).map(String::as_str),
        };

        match condition.holds(&value_of) {
            Ok(true) => None,
            Ok(false) => Some(Reason::Skipped { failed: None }),
            Err(message) => Some(Reason::CouldNotStart { cause: StartFailure::Other, message }),
        }
    }
}
