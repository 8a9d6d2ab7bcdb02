//! Resolves ("settles") a job's dependencies when its upstream jobs have ended, and starts the pipelines that are
//! defined by a pipeline file.

use crate::{
    apply::{Context, Result, attempts::scheduling::out_of_date},
    command::{StartPipeline, validate},
    format::invalid::check,
    model::{
        array::MAX_TASKS,
        dependencies::{
            Dependencies, DependencyState, PipelineFile, PipelineProgress, RunWhen, rest_barrier, start_barrier,
        },
        events::{EndReason, Event},
        ids::{JobId, PipelineId},
        job::{Job, JobState, Reason, finish},
        mark::APPROVAL_LEVEL,
        outcome::{Outcome, Refusal},
        pipeline::{JobOptions, Pipeline, PipelineState},
    },
    state::State,
};

/// How many dependencies on finished jobs each command resolves in addition to its own work.
const SETTLED_AFTER_EACH_COMMAND: usize = 10;
/// How many dependencies on finished jobs one `SettleDependencies` command resolves.
const SETTLE_BATCH_SIZE: usize = 1_000;
/// The jobs that one command adds to the queue are ordered by a number ([`State::release_position`]). This is the first
/// number for jobs whose last dependency has ended. Lower numbers are reserved for the tasks of an array.
const FIRST_PLACE: u32 = MAX_TASKS + 1;

impl State {
    /// Checks that a job may have these dependencies. The jobs of a pipeline file are submitted in any order before the
    /// pipeline starts, so their upstream jobs need not exist yet.
    pub(in crate::apply) fn check_dependencies(
        &self,
        pipeline: Option<PipelineId>,
        dependencies: Option<&Dependencies>,
    ) -> Result<()> {
        match (self.pipeline_progress(pipeline), dependencies) {
            (Some(progress), dependencies) => {
                let is_part = dependencies.is_some() && !progress.started;
                check(
                    is_part,
                    "pipeline",
                    "a pipeline without a file; jobs cannot be added to a pipeline that has one",
                )?;
            }
            (None, Some(dependencies)) => {
                check(!dependencies.after_rest, "depends_on", "jobs")?;
                for job in &dependencies.jobs {
                    self.known_job(*job)?;
                }
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Resolves the dependencies of a new job. Returns its dependency state, and the upstream jobs that have not ended.
    pub(in crate::apply) fn resolve_dependencies(
        &self,
        pipeline: Option<PipelineId>,
        dependencies: Dependencies,
    ) -> (DependencyState, Vec<JobId>) {
        let Dependencies { jobs, after_rest, when, comparisons, allow_failure, uses_values } = dependencies;
        let file_pipeline = pipeline.filter(|_| self.pipeline_progress(pipeline).is_some());

        let mut unfinished_upstreams = Vec::new();
        let mut first_failure = None;
        let rest_of_pipeline = file_pipeline.filter(|_| after_rest).map(rest_barrier);
        for upstream in jobs.into_iter().chain(rest_of_pipeline) {
            match self.upstream_result(upstream) {
                None => unfinished_upstreams.push(upstream),
                Some(failure) => first_failure = first_failure.or(failure),
            }
        }

        // No job of a pipeline file may run before the pipeline has started. So a job with nothing else to wait for
        // depends on a pseudo job that ends at that start.
        if let Some(pipeline) = file_pipeline
            && unfinished_upstreams.is_empty()
        {
            unfinished_upstreams.push(start_barrier(pipeline));
        }

        let dependency_state = DependencyState {
            unsettled: u32::try_from(unfinished_upstreams.len()).unwrap_or(u32::MAX),
            failed: first_failure,
            after_rest,
            when,
            comparisons,
            allow_failure,
            uses_values,
        };
        (dependency_state, unfinished_upstreams)
    }

    /// Whether dependencies on finished jobs remain to be resolved, or pipelines to be admitted to their limits. Every
    /// command does some of this work, but an idle cluster gets no commands, so the leader proposes
    /// `SettleDependencies` while this is true.
    pub fn is_unsettled(&self) -> bool {
        !self.indexes.settling.is_empty() || self.next_admission().is_some()
    }

    /// Gives each `admitted` pipeline a slot in its concurrency limits, and resolves dependencies on jobs that have
    /// ended.
    pub(in crate::apply) fn admit_and_settle(&mut self, context: Context, admitted: Option<&[PipelineId]>) -> Outcome {
        if let Some(chosen) = admitted {
            self.admit_chosen(chosen);
        }
        let is_idle = !self.is_unsettled();
        self.settle_dependencies(context, SETTLE_BATCH_SIZE);
        if is_idle { Outcome::Unchanged } else { Outcome::Done }
    }

    /// Resolves a few dependencies. If a replacement may resume, it resolves a whole batch, so that a pipeline with
    /// nothing left to run ends with its own result instead of being cancelled.
    pub(in crate::apply) fn settle_after_command(&mut self, context: Context) {
        let limit = if self.replacements_to_check.is_empty() { SETTLED_AFTER_EACH_COMMAND } else { SETTLE_BATCH_SIZE };
        self.settle_dependencies(context, limit);
    }

    /// Resolves up to `limit` dependencies on jobs that have ended. Each job that enters the queue as a result gets its
    /// own position. A job that is skipped instead has ended too, so the dependencies on that job are resolved in turn.
    pub(in crate::apply) fn settle_dependencies(&mut self, context: Context, limit: usize) {
        for place in (FIRST_PLACE..).take(limit) {
            let Some(upstream) = self.indexes.settling.get_min().copied() else { return };
            let Some((end, dependent)) = self.upstream_result(upstream).zip(self.first_dependent(upstream)) else {
                debug_assert!(false, "nothing of {upstream} can be settled");
                return;
            };
            self.remove_dependency(upstream, dependent);
            self.settle_dependency(context, dependent, end, place);
        }
    }

    /// Records that one upstream job of the job `id` has ended. After the last one, the job is queued or skipped.
    /// `failed` is the failed job that the upstream job passes on, if any. `place` orders the jobs that one command
    /// queues.
    fn settle_dependency(&mut self, context: Context, id: JobId, failed: Option<JobId>, place: u32) {
        let is_pending = self.job(id).is_some_and(|job| job.state == JobState::Pending);
        // With ancestry, a job keeps counting its upstream jobs even after it has been cancelled.
        let Some(options) = self.job_options(id).filter(|options| is_pending || options.has_ancestry()).cloned() else {
            return;
        };
        let Some(mut dependencies) = options.dependency_state() else { return };

        let old_unsettled = dependencies.unsettled;
        dependencies.unsettled =
            if crate::armed!("bug::first-need-releases") { 0 } else { old_unsettled.saturating_sub(1) };
        dependencies.failed = dependencies.failed.or(failed);
        let blockers = options.blockers.saturating_sub(old_unsettled - dependencies.unsettled);
        let options = JobOptions { blockers, ..options }.with(JobOptions::DEPENDENCY_STATE, &dependencies);

        if !is_pending || dependencies.unsettled > 0 {
            self.update_job_options(options, None);
            // A job that was cancelled while it waited releases its own dependents only once all of its upstream jobs
            // have ended. That may be the case now.
            return self.mark_for_settling(id);
        }

        if let Some(reason) = self.skip_reason(id, &dependencies, options.has_ancestry()) {
            if options.has_ancestry() {
                self.update_job_options(options, None);
            }
            return self.skip_job(id, reason);
        }

        let released = Some(self.release_position((context.index, context.offset), place));
        let spec = self.spec_with_known_inputs(id);
        self.update_job_options(JobOptions { released, ..options }, spec.as_ref());
        self.mark_for_settling(id);
        self.record_pipeline_job_start(id);
    }

    /// Why a job is skipped, or `None` if it runs. It adds two rules to [`State::skip_reason_by_condition`]: a skipped
    /// job passes an upstream failure on to its own dependents, and a rollback job is skipped if it has nothing to
    /// undo.
    pub(in crate::apply) fn skip_reason(
        &self,
        id: JobId,
        dependent: &DependencyState,
        has_ancestry: bool,
    ) -> Option<Reason> {
        match self.skip_reason_by_condition(id, dependent) {
            Some(Reason::Skipped { .. }) if has_ancestry => Some(Reason::Skipped { failed: dependent.failed }),
            _ if self.has_work_to_undo(id) == Some(false) => Some(Reason::Skipped { failed: None }),
            reason => reason,
        }
    }

    /// Why a job is skipped after all its upstream jobs have ended; `None` if it runs.
    fn skip_reason_by_condition(&self, id: JobId, dependent: &DependencyState) -> Option<Reason> {
        let runs = match dependent.when {
            RunWhen::Success if dependent.failed.is_some() => {
                return Some(Reason::Skipped { failed: dependent.failed });
            }
            RunWhen::Success => !self.follows_skipped_approval(id),
            RunWhen::Always => true,
            RunWhen::Never => false,
            RunWhen::Failure => dependent.failed.is_some() || self.is_triggered_by_cancel(id),
        };
        if !runs {
            return Some(Reason::Skipped { failed: None });
        }
        self.unmet_condition(id, &dependent.comparisons)
    }

    /// Whether an upstream job of a single job was skipped while it was held, or was itself skipped for that reason.
    /// The jobs of a pipeline file record no upstream jobs, and carry the conditions of their approvals instead.
    fn follows_skipped_approval(&self, id: JobId) -> bool {
        let is_unapproved = |upstream: &Job| {
            // Nothing but this rule skips a single `success` job without a failure.
            let is_single_success_job = self.job_options(upstream.id).is_some_and(|options| {
                let when = options.dependency_state().map(|dependent| dependent.when);
                when == Some(RunWhen::Success) && self.pipeline_progress(options.pipeline).is_none()
            });
            let is_skipped = matches!(upstream.reason.as_deref(), Some(Reason::Skipped { .. }));
            is_skipped && (is_single_success_job || self.has_ended_on_hold(upstream))
        };

        self.feature_level() >= APPROVAL_LEVEL
            && self.dependencies(id).filter_map(|upstream| self.job(upstream)).any(is_unapproved)
    }

    pub(in crate::apply) fn skip_job(&mut self, id: JobId, reason: Reason) {
        let Some(mut job) = self.job(id).cloned() else { return };
        let end = EndReason::from(&reason);
        finish(&mut job, reason, self.stamp());
        let state = job.state;
        self.update_job(job);
        self.emit(&Event::JobEnded { job: id, attempt: 0, worker: None, state, end });
    }

    /// Starts a pipeline that is defined by a pipeline file, and stores the file. Refused until all of its jobs are
    /// submitted.
    pub(in crate::apply) fn start_pipeline(&mut self, context: Context, start: &StartPipeline) -> Result {
        let id = start.pipeline;
        self.check_not_cancelled(Some(id))?;
        let Some(pipeline) = self.pipeline(id).cloned() else { return Err(Refusal::UnknownPipeline { pipeline: id }) };
        let progress = pipeline.progress();
        check(progress.is_some(), "pipeline", "a pipeline with a file")?;
        validate::stored_body(&start.file, "file")?;

        let progress = progress.unwrap_or_default();
        if progress.started {
            return Ok(Outcome::Unchanged);
        }
        let submitted = pipeline.jobs.all;
        if submitted != start.jobs {
            return Err(out_of_date(&format!("{submitted} of {} jobs have been submitted", start.jobs)));
        }

        self.put_pipeline_file(id, PipelineFile { body: start.file.clone(), extensions: start.extensions.clone() });
        let now = self.stamp();
        let is_retry = pipeline.has_ancestry() && progress.retry_of.is_some();
        let group = pipeline.replace_group();
        let pipeline =
            Pipeline { state: PipelineState::Active, started_at: Some(now), updated_at: now, ..pipeline.clone() };
        self.put_pipeline(pipeline.with(Pipeline::PROGRESS, &PipelineProgress { started: true, ..progress }));
        if is_retry {
            self.reopen_run(id.0);
        }

        self.emit(&Event::PipelineStarted { pipeline: id });
        if let Some(group) = group {
            self.replace_pipelines(context, group);
        }
        Ok(Outcome::Done)
    }
}
