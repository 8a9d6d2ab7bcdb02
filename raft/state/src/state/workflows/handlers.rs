//! Failure handlers in pipeline files: whether a rollback has anything to undo, and which handlers must still run when
//! their pipeline is replaced.
//!
//! A **handler** is a job with `if = "failure"`, and its **follow-up steps** run only if the handler has run. A
//! **rollback** is a handler or step that undoes other jobs. A handler and its steps are **due** as soon as one of its
//! ancestors has failed, even while other ancestors still run.

use std::collections::BTreeSet;

use crate::model::{
    dependencies::{DependencyState, RunWhen, ancestors_barrier},
    ids::JobId,
    job::{Attempt, Job},
    pipeline::{JobOptions, Pipeline},
};
use crate::state::State;

/// Maximum number of jobs that are searched for failure handlers in a pipeline from before
/// [`crate::dependencies::ROLLBACK_LEVEL`].
const MAX_SEARCHED: usize = 10_000;
/// If an array has assigned more tasks than this, it is assumed that one of them has started a process.
const MAX_TASKS_SEARCHED: u32 = 1_000;

impl State {
    /// Whether a job may have had a process. A worker that was lost may have started one without reporting it. A job
    /// that is marked as succeeded counts too, because a user has done its work.
    pub fn may_have_started(&self, job: &Job) -> bool {
        let Some(array) = self.array(job.id) else {
            return job.has_done_work() || self.attempts(job.id).any(Attempt::may_have_started);
        };

        let task = |position| self.task_job(job.id, array.number(position)?);
        let any_task =
            || (0..array.next_position).any(|position| task(position).is_none_or(|task| self.may_have_started(task)));
        job.started_at.is_some() && (array.is_gang() || array.next_position > MAX_TASKS_SEARCHED || any_task())
    }

    /// Whether any job that a rollback undoes may have started. `None` if the job is not a rollback.
    pub(crate) fn has_work_to_undo(&self, rollback: JobId) -> Option<bool> {
        let options = self.job_options(rollback)?;
        let has_earlier_work = options.extensions.stored(JobOptions::ROLLBACK)?;
        if options.extensions.has(JobOptions::DEPLOYMENT_STAYS) {
            return Some(false);
        }

        let may_have_started = |id| self.job(id).is_none_or(|job| self.may_have_started(job));
        Some(has_earlier_work || self.undone_by(rollback).any(may_have_started))
    }

    /// The failure handlers that `job` follows up on: its condition tests whether they have run.
    pub(in crate::state) fn handlers_followed_by(&self, job: JobId) -> Vec<JobId> {
        self.job_options(job).and_then(JobOptions::condition).map_or_default(|condition| condition.handlers())
    }

    /// Whether a failure has triggered a rollback in the pipeline that has not finished. A newer pipeline that replaces
    /// this one must then wait for this pipeline's jobs.
    pub fn is_handling_failure(&self, pipeline: &Pipeline) -> bool {
        if !pipeline.has_rollback_rules() {
            return self.has_any_due_handler(pipeline);
        }

        let rolls_back = |job: JobId| self.has_work_to_undo(job) == Some(true);
        let due = self.due_handlers(pipeline);
        let followed: BTreeSet<_> = due.iter().flat_map(|job| self.handlers_followed_by(*job)).collect();
        if due.iter().chain(&followed).copied().any(rolls_back) {
            return true;
        }
        if followed.is_empty() || !pipeline.protects_deployments() {
            return false;
        }

        // A rollback may itself be a step. When it has ended, the remaining steps of its handler must still run.
        let started = self.pipeline_jobs(pipeline.id, None).filter(|job| job.has_done_work());
        let mut handlers = started.filter(|job| rolls_back(job.id)).flat_map(|job| self.handlers_followed_by(job.id));
        handlers.any(|handler| followed.contains(&handler))
    }

    /// Whether a failure has triggered any failure handler or follow-up step that has not ended. Used for pipelines
    /// from before [`crate::dependencies::ROLLBACK_LEVEL`], in which every handler counts as a rollback.
    fn has_any_due_handler(&self, pipeline: &Pipeline) -> bool {
        let is_due = |job: &Job| {
            let Some(dependent) = self.dependent(job.id) else { return false };
            let is_due_handler =
                dependent.when == RunWhen::Failure && (dependent.failed.is_some() || dependent.after_rest);
            let is_due_step = || dependent.unsettled == 0 && !self.handlers_followed_by(job.id).is_empty();
            is_due_handler || is_due_step()
        };

        let jobs = self.pipeline_jobs(pipeline.id, None).take(MAX_SEARCHED);
        self.has_failed(pipeline) && jobs.filter(|job| !job.state.is_terminal()).any(is_due)
    }

    /// The unfinished failure handlers that a failure has triggered, and the unfinished steps that follow such
    /// handlers.
    pub(crate) fn due_handlers(&self, pipeline: &Pipeline) -> Vec<JobId> {
        if !self.has_failed(pipeline) {
            return Vec::new();
        }

        let downstream = self.downstream_of_failures(pipeline);
        let is_handler = |job| self.dependent(job).is_some_and(|dependent| dependent.when == RunWhen::Failure);
        let is_due = |job: JobId| downstream.contains(&job) && is_handler(job);

        let live = self.pipeline_jobs(pipeline.id, None).filter(|job| !job.state.is_terminal()).map(|job| job.id);
        live.filter(|job| is_due(*job) || self.handlers_followed_by(*job).into_iter().any(is_due)).collect()
    }

    /// The jobs of a pipeline that a failure has reached, or will reach when their dependencies are settled.
    fn downstream_of_failures(&self, pipeline: &Pipeline) -> BTreeSet<JobId> {
        let has_rest_failed = pipeline.progress().is_some_and(|progress| progress.failed.is_some());
        let has_failed_upstream =
            |dependent: DependencyState| dependent.failed.is_some() || (dependent.after_rest && has_rest_failed);

        let mut to_visit = Vec::new();
        for job in self.pipeline_jobs(pipeline.id, None) {
            if self.dependent(job.id).is_some_and(has_failed_upstream) {
                to_visit.push(job.id);
            }
            if self.counts_as_failure(job) {
                to_visit.extend(self.dependents(job.id));
            }
        }

        let mut reached = BTreeSet::new();
        while let Some(job) = to_visit.pop() {
            if reached.insert(job) {
                to_visit.extend(self.dependents(job).chain(self.dependents(ancestors_barrier(job))));
            }
        }
        reached
    }

    pub(in crate::state) fn dependent(&self, job: JobId) -> Option<DependencyState> {
        self.job_options(job)?.dependency_state()
    }
}
