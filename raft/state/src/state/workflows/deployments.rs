//! Finds what a replacement must wait for, and what must run after a cancel, so that no deployment stays half done.
//!
//! A **deployment** is the set of jobs that one [rollback](super::handlers) undoes. A cancel **interrupts** it if one of
//! these jobs may have started and one is unfinished.
//!
//! ```text
//! migrate ──► deploy ──► smoke ──► page (if: failure) ──► rollback (undoes migrate, deploy) ──► reopen
//! ```
//!
//! After a cancel between the start of `migrate` and the end of `deploy`, the last three jobs run. After any other
//! cancel, none of them does. A replacement interrupts nothing: once `migrate` has started, it waits for `deploy` and
//! `smoke`, which decide whether the rollback runs.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    dependencies::{RunWhen, ancestors_barrier, rest_barrier},
    ids::JobId,
    job::Job,
    pipeline::{JobOptions, Pipeline},
};
use crate::state::State;

/// The handlers and steps that a cancel must spare because it interrupts a deployment.
#[derive(Default)]
pub(crate) struct Interruption {
    pub spared: BTreeSet<JobId>,
    /// The rollbacks among `spared` whose own deployments are not interrupted. They are skipped instead of cancelled,
    /// so that the steps after them can run.
    pub skipped: BTreeSet<JobId>,
}

impl State {
    /// A job that a replacement must wait for: a running job of a deployment, or an unfinished ancestor of a rollback
    /// whose deployment has started.
    pub(crate) fn job_blocking_replacement(&self, pipeline: &Pipeline) -> Option<JobId> {
        let has_started = |rollback: &JobId| self.targets(*rollback).any(|job| self.may_have_started(job));
        let rollbacks: Vec<_> = self.open_rollbacks(pipeline).filter(has_started).collect();
        if rollbacks.is_empty() {
            return None;
        }

        let mut unfinished = rollbacks.iter().flat_map(|rollback| self.unfinished_targets(*rollback));
        let running = unfinished.find(|job| self.may_have_started(job)).map(|job| job.id);
        running.or_else(|| self.unfinished_ancestor(pipeline, &rollbacks))
    }

    /// An unfinished ancestor of one of `jobs`. Held jobs and their descendants do not count, as they may never end.
    fn unfinished_ancestor(&self, pipeline: &Pipeline, jobs: &[JobId]) -> Option<JobId> {
        let mut parents = Edges::new();
        let mut children = Edges::new();
        let mut connect = |parent: JobId, child: JobId| {
            parents.entry(child).or_default().push(parent);
            children.entry(parent).or_default().push(child);
        };
        for job in self.pipeline_jobs(pipeline.id, None) {
            // The barriers stay in the graph, so that a matrix after a matrix costs only the sum of their sizes.
            connect(ancestors_barrier(job.id), job.id);
            for parent in self.unsettled_upstreams(job.id) {
                connect(parent, ancestors_barrier(job.id));
            }
            if !self.dependent(job.id).is_some_and(|dependent| dependent.after_rest) {
                connect(job.id, rest_barrier(pipeline.id));
            }
        }

        let held = self.pipeline_jobs(pipeline.id, None).filter(|job| self.hold(job).is_some());
        let blocked = closure(&children, held.map(|job| job.id).collect());
        let ancestors = closure(&parents, jobs.iter().copied().map(ancestors_barrier).collect());
        ancestors.difference(&blocked).copied().find(|id| self.job(*id).is_some_and(|job| !job.state.is_terminal()))
    }

    /// What a cancel of the pipeline would have to spare now. Empty if it interrupts no deployment.
    pub(crate) fn interruption(&self, pipeline: &Pipeline) -> Interruption {
        let is_interrupted = |rollback: &JobId| {
            self.unfinished_targets(*rollback).next().is_some() && self.has_work_to_undo(*rollback) == Some(true)
        };
        let rollbacks: BTreeSet<_> = self.open_rollbacks(pipeline).filter(is_interrupted).collect();
        if rollbacks.is_empty() {
            return Interruption::default();
        }

        // A step runs only if none of the handlers and steps before it is cancelled.
        let is_step = |job: &JobId| !self.handlers_followed_by(*job).is_empty();
        let handles_failure = |job: &JobId| self.run_when(*job) == Some(RunWhen::Failure) || is_step(job);
        let mut parents = Edges::new();
        let mut children = Edges::new();
        for step in self.pipeline_jobs(pipeline.id, None).map(|job| job.id).filter(is_step) {
            for parent in self.awaited_jobs(step).into_iter().filter(handles_failure) {
                parents.entry(step).or_default().push(parent);
                children.entry(parent).or_default().push(step);
            }
        }

        let required = closure(&parents, rollbacks.clone());
        let spared = closure(&parents, closure(&children, rollbacks));
        let skipped = spared.difference(&required).copied().filter(|job| self.is_rollback(*job)).collect();
        Interruption { spared, skipped }
    }

    /// Whether a cancel has triggered this failure handler. The handler cannot rely on the cancelled jobs for that,
    /// because they may have `allow_failure`.
    pub(crate) fn is_triggered_by_cancel(&self, handler: JobId) -> bool {
        let spared = self.job_options(handler).filter(|options| options.extensions.has(JobOptions::SPARED));
        spared.and_then(|options| self.pipeline(options.pipeline?)).is_some_and(Pipeline::protects_deployments)
    }

    /// The rollbacks that still run, or have yet to run, in a cancelled pipeline.
    pub fn remaining_rollbacks(&self, pipeline: &Pipeline) -> impl Iterator<Item = JobId> {
        self.open_rollbacks(pipeline).filter(|rollback| self.has_work_to_undo(*rollback) == Some(true))
    }

    /// The rollbacks that have not ended, and are neither cancelled nor switched off. Empty for a run from before
    /// [`crate::dependencies::REPAIR_LEVEL`].
    fn open_rollbacks(&self, pipeline: &Pipeline) -> impl Iterator<Item = JobId> {
        let jobs = pipeline.protects_deployments().then(|| self.pipeline_jobs(pipeline.id, None));
        let open = jobs.into_iter().flatten().filter(|job| !job.state.is_terminal() && job.cancel.is_none());
        open.map(|job| job.id).filter(|job| self.is_rollback(*job) && self.run_when(*job) != Some(RunWhen::Never))
    }

    /// The jobs that a rollback undoes, without handlers and jobs that are switched off.
    fn targets(&self, rollback: JobId) -> impl Iterator<Item = &Job> {
        let undone = self.undone_by(rollback).filter_map(|job| self.job(job));
        undone.filter(|job| self.run_when(job.id) == Some(RunWhen::Success))
    }

    /// The targets that a cancel would keep from finishing.
    fn unfinished_targets(&self, rollback: JobId) -> impl Iterator<Item = &Job> {
        self.targets(rollback).filter(|job| !job.state.is_terminal())
    }

    fn is_rollback(&self, job: JobId) -> bool {
        self.job_options(job).is_some_and(JobOptions::is_rollback)
    }

    fn run_when(&self, job: JobId) -> Option<RunWhen> {
        Some(self.dependent(job)?.when)
    }
}

type Edges = BTreeMap<JobId, Vec<JobId>>;

/// `jobs`, and all jobs that are reachable from them.
fn closure(edges: &Edges, mut jobs: BTreeSet<JobId>) -> BTreeSet<JobId> {
    let mut to_visit: Vec<_> = jobs.iter().copied().collect();
    while let Some(job) = to_visit.pop() {
        let neighbours = edges.get(&job).into_iter().flatten().copied();
        to_visit.extend(neighbours.filter(|neighbour| jobs.insert(*neighbour)));
    }
    jobs
}
