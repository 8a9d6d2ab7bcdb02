//! Cancels pipelines, for a user or for a newer run that replaces them.
//!
//! ```text
//! replacement ─┬─ a deployment or its test runs ──► deferred until the command that ends the awaited job
//!              ├─ a rollback is due ──────────────► nothing: the pipeline runs to its end
//!              └─ otherwise ──────────────────────► cancel: spare the handlers that must run, and stop the other jobs
//! ```

use crate::{
    apply::{Context, Result},
    format::invalid::check,
    model::{
        dependencies::ANCESTRY_LEVEL,
        events::Event,
        ids::{JobId, PipelineId},
        limit::Group,
        outcome::Outcome,
        pipeline::{DeferredReplacement, JobOptions, Pipeline, PipelineState},
    },
    state::State,
};

/// Maximum number of jobs that one command cancels, so that no command takes long.
const MAX_CANCELS: usize = 1_000;

impl State {
    /// Marks a pipeline as cancelled, so that it accepts no more jobs, and cancels the next batch of its unfinished
    /// jobs. The caller repeats the command until it changes nothing. Unless `all` is set, two kinds of jobs still run:
    /// those that are marked to run always, and the rollbacks of failed or interrupted deployments.
    pub(in crate::apply) fn cancel_pipeline(
        &mut self,
        context: Context,
        id: PipelineId,
        reason: &str,
        all: bool,
    ) -> Result {
        check(reason.len() <= 256, "reason", "at most 256 bytes")?;
        let pipeline = self.known_pipeline(id)?;
        let is_first_request = pipeline.state != PipelineState::Cancelled;
        if pipeline.is_complete() && self.feature_level() >= ANCESTRY_LEVEL {
            return Ok(Outcome::Unchanged);
        }

        if is_first_request {
            let now = self.stamp();
            let pipeline =
                Pipeline { state: PipelineState::Cancelled, updated_at: now, ended_at: Some(now), ..pipeline.clone() };
            if !all && pipeline.has_rollback_rules() {
                self.spare_rollbacks(&pipeline);
            }
            let is_abandoned = pipeline.is_abandoned();
            self.put_pipeline(pipeline);
            if is_abandoned {
                // The pipeline was never submitted completely, so some upstream jobs may never exist. Let the jobs that
                // have ended release their dependents without waiting for the missing jobs.
                let jobs: Vec<JobId> = self.pipeline_jobs(id, None).map(|job| job.id).collect();
                for job in jobs {
                    self.mark_for_settling(job);
                }
            }
            self.emit(&Event::PipelineCancelled { pipeline: id, by: context.caller });
        }

        let jobs = self.jobs_to_cancel(self.known_pipeline(id)?, all, MAX_CANCELS);
        for job in &jobs {
            self.cancel_job(context, *job, reason)?;
        }
        Ok(if is_first_request || !jobs.is_empty() { Outcome::Done } else { Outcome::Unchanged })
    }

    /// Cancels a pipeline that a newer one replaces, unless it is deploying or rolling back. Failure handlers that an
    /// earlier failure has triggered still run.
    pub(in crate::apply) fn cancel_replaced(&mut self, context: Context, id: PipelineId, reason: &str) -> Result {
        check(reason.len() <= 256, "reason", "at most 256 bytes")?;
        let pipeline = self.known_pipeline(id)?;
        // Choose the failure handlers to spare only before the first job is cancelled. Afterwards, the cancelled jobs
        // would count as failures and trigger every handler.
        if pipeline.state != PipelineState::Cancelled {
            if let Some(awaited) = self.job_blocking_replacement(pipeline) {
                let deferred = DeferredReplacement { by: context.caller, awaited };
                if pipeline.deferred_replacement() == Some(deferred) {
                    return Ok(Outcome::Unchanged);
                }
                self.put_pipeline(pipeline.clone().with(Pipeline::DEFERRED_REPLACEMENT, &deferred));
                return Ok(Outcome::Done);
            }
            if self.is_handling_failure(pipeline) {
                return Ok(Outcome::Unchanged);
            }
            self.spare_due_handlers(id);
        }
        self.cancel_pipeline(context, id, reason, false)
    }

    /// If a rollback must run after the pipeline's cancel, marks it, its steps and all handlers that are due.
    fn spare_rollbacks(&mut self, pipeline: &Pipeline) {
        let interruption = self.interruption(pipeline);
        if !interruption.spared.is_empty() || self.is_handling_failure(pipeline) {
            self.spare_due_handlers(pipeline.id);
        }

        for job in interruption.spared {
            let Some(options) = self.job_options(job).filter(|options| !options.runs_always()) else { continue };
            let stays = interruption.skipped.contains(&job).then_some(&());
            let options = options.clone().with(JobOptions::SPARED, &()).with(JobOptions::DEPLOYMENT_STAYS, stays);
            self.update_job_options(options, None);
        }
    }

    /// Marks the failure handlers that a failure has already triggered, so that cancelling the pipeline lets them run.
    fn spare_due_handlers(&mut self, id: PipelineId) {
        let Some(pipeline) = self.pipeline(id).filter(|pipeline| pipeline.has_rollback_rules()) else { return };
        let handlers: Vec<_> =
            self.due_handlers(pipeline).into_iter().filter_map(|job| self.job_options(job)).cloned().collect();
        for options in handlers {
            self.update_job_options(options.with(JobOptions::SPARED, &()), None);
        }
    }

    /// Cancels the active pipelines of a group that are older than its newest one. A retry replaces no pipeline. If
    /// there are too many jobs for one command, the scheduler cancels the rest later.
    pub(in crate::apply) fn replace_pipelines(&mut self, context: Context, group: Group) {
        let active: Vec<_> = self.indexes.admission.replaceable(group).filter_map(|id| self.pipeline(id)).collect();
        let replaces = |pipeline: &&&Pipeline| pipeline.progress().is_some_and(|progress| progress.retry_of.is_none());
        let Some(newest) = active.iter().filter(replaces).max_by_key(|pipeline| pipeline.position()) else { return };

        let reason = format!("replaced by pipeline {}", newest.id);
        let older = active.iter().filter(|pipeline| pipeline.position() < newest.position());
        for id in older.map(|pipeline| pipeline.id).collect::<Vec<_>>() {
            let cancelled = self.cancel_replaced(context, id, &reason);
            debug_assert!(cancelled.is_ok(), "an active pipeline can be cancelled");
        }
    }

    /// Tries the replacements again whose awaited jobs have just ended. This is part of the same command, so that the
    /// next job of a replaced pipeline cannot start in between.
    pub(in crate::apply) fn resume_replacements(&mut self, context: Context) {
        while let Some(id) = self.replacements_to_check.pop() {
            let Some((pipeline, deferred)) = self.resumable_replacement(id) else { continue };
            let mut pipeline = pipeline.clone();
            pipeline.extensions.remove(Pipeline::DEFERRED_REPLACEMENT);
            self.put_pipeline(pipeline);

            let cancelled =
                self.cancel_replaced(Context { caller: deferred.by, ..context }, id, "replaced by a later run");
            debug_assert!(cancelled.is_ok(), "a known pipeline can be cancelled");
        }
    }

    fn resumable_replacement(&self, id: PipelineId) -> Option<(&Pipeline, DeferredReplacement)> {
        let pipeline = self.pipeline(id)?;
        let deferred = pipeline.deferred_replacement()?;
        self.job(deferred.awaited)?.state.is_terminal().then_some((pipeline, deferred))
    }
}
