//! Commands for pipelines: their creation, admission and removal.

use crate::{
    apply::{Context, MAX_REMOVALS, Result, queue::jobs::KEYS_LEVEL},
    command::{CreatePipeline, validate},
    format::{extensions::Extensions, invalid::check},
    model::{
        dependencies::{PipelineProgress, REPAIR_LEVEL, SHARED_DEPENDENCIES_LEVEL, rest_barrier, start_barrier},
        events::Event,
        ids::{Caller, JobId, PipelineId},
        limit::{QueueOptions, check_job_limits},
        outcome::{Outcome, Refusal},
        pipeline::{JobCounts, MAX_JOBS, MAX_PIPELINES, Pipeline, PipelineState, SCHEDULED_PIPELINES_LEVEL},
    },
    state::{State, index::OutputOwner},
};

impl State {
    /// Creates a pipeline without jobs. A repeated creation is recognised by the pipeline's id or by the caller's
    /// idempotency key.
    pub(in crate::apply) fn create_pipeline(&mut self, context: Context, create: &CreatePipeline) -> Result {
        validate::pipeline(create)?;
        if let Some(known) = self.known_creation(context.caller, create) {
            let pipeline = known.id;
            if known.owner != context.caller || known.digest != create.digest {
                return Err(Refusal::PipelineMismatch { pipeline });
            }
            if known.removed_at.is_some() && self.feature_level() >= KEYS_LEVEL {
                return Err(Refusal::PipelineRemoved { pipeline });
            }
            return Ok(Outcome::PipelineCreated { pipeline, existing: true });
        }

        if let Some(key) = &create.idempotency_key {
            self.check_key_unused(context.caller, key)?;
        }
        self.check_id(JobId(create.pipeline.0))?;
        let planned_field = self.level_3_field(&create.extensions, CreatePipeline::PLANNED)?;
        let has_file = planned_field.is_some();
        let retry_of = planned_field.flatten();

        // With ancestry, the dependencies between the pipeline's jobs are transitive.
        let has_ancestry = create.extensions.has(CreatePipeline::ANCESTRY);
        if has_ancestry {
            // If the original already has a retry, return that one, so that two requests do not retry a pipeline twice.
            let retry = retry_of.and_then(|of| self.retry_of_pipeline(self.pipeline(of)?));
            if let Some(retry) = retry {
                return Ok(Outcome::PipelineCreated { pipeline: retry.id, existing: true });
            }
            // No job may have one of the pseudo job ids that are derived from the pipeline's id.
            let barriers = [start_barrier(create.pipeline), rest_barrier(create.pipeline)];
            check(barriers.iter().all(|barrier| self.job(*barrier).is_none()), "id", "a new UUIDv7")?;
        }
        let inherits_outputs_of = retry_of.filter(|_| has_ancestry);
        self.check_pipeline_outputs(create.pipeline, inherits_outputs_of)?;

        // Validate the options.
        let limits = create.extensions.get(CreatePipeline::LIMITS)?.unwrap_or_default();
        let has_file_and_ancestry = has_file && has_ancestry;
        check(limits.is_empty() || has_file_and_ancestry, "limits", "a pipeline with a file")?;
        QueueOptions { limits: limits.clone(), ..QueueOptions::default() }.check()?;
        let job_limits = create.extensions.get(CreatePipeline::JOB_LIMITS)?.unwrap_or_default();
        check_job_limits(&job_limits)?;
        check(self.pipelines.len() < MAX_PIPELINES, "pipeline", "at most 100,000 pipelines")?;
        let labels = create.extensions.get(CreatePipeline::LABELS)?;
        let replace = create.extensions.get(CreatePipeline::REPLACE)?;
        check(replace.is_none() || has_file_and_ancestry, "replace", "a pipeline with a file")?;
        let notify = create.extensions.get(CreatePipeline::NOTIFY)?;
        check(notify.is_none() || has_file, "notify", "a pipeline with a file")?;

        let retried = retry_of.and_then(|of| self.pipeline(of));
        let retried_team = retried.map(|of| ("pipeline", of.team()));
        let team = self.checked_team(create.extensions.get(CreatePipeline::TEAM)?, retried_team)?;
        let charged_team =
            self.team_to_charge(context.caller, create.extensions.get(CreatePipeline::CHARGED_TEAM)?, retry_of);

        // A retry keeps the rules of its first run.
        let has_rollback_rules = create.extensions.has(CreatePipeline::ROLLBACK_RULES);
        let protects_deployments = has_rollback_rules
            && self.feature_level() >= REPAIR_LEVEL
            && retried.is_none_or(Pipeline::protects_deployments);
        let is_changed = create.extensions.has(CreatePipeline::CHANGED) || retried.is_some_and(Pipeline::is_changed);

        let shares_dependencies = has_file_and_ancestry && self.feature_level() >= SHARED_DEPENDENCIES_LEVEL;
        let progress = has_file.then(|| PipelineProgress { retry_of, ..PipelineProgress::default() });
        let mut pipeline = self
            .new_pipeline_row(context, create)
            .with(Pipeline::ANCESTRY, has_ancestry.then_some(&()))
            .with(Pipeline::SHARED_DEPENDENCIES, shares_dependencies.then_some(&()))
            .with(Pipeline::ROLLBACK_RULES, has_rollback_rules.then_some(&()))
            .with(Pipeline::PROTECTS_DEPLOYMENTS, protects_deployments.then_some(&()))
            .with(Pipeline::CHANGED, is_changed.then_some(&()))
            .with(Pipeline::LABELS, &labels)
            .with(Pipeline::REPLACE, &replace)
            .with(Pipeline::NOTIFY, &notify)
            .with(Pipeline::CHARGED_TEAM, &charged_team.filter(|_| team.is_none()))
            .with(Pipeline::PROGRESS, &progress)
            .with(Pipeline::TEAM, &team);
        if !limits.is_empty() {
            pipeline = pipeline.with(Pipeline::LIMITS, &limits).with(Pipeline::JOB_LIMITS, &job_limits);
        }

        self.put_pipeline(pipeline);
        self.inherit_pipeline_outputs(create.pipeline, inherits_outputs_of);
        self.emit(&Event::PipelineCreated { pipeline: create.pipeline, by: context.caller });
        Ok(Outcome::PipelineCreated { pipeline: create.pipeline, existing: false })
    }

    /// The row of a new pipeline, without extension fields.
    fn new_pipeline_row(&self, context: Context, create: &CreatePipeline) -> Pipeline {
        let now = self.stamp();
        Pipeline {
            id: create.pipeline,
            name: create.name.clone(),
            description: create.description.clone(),
            owner: context.caller,
            idempotency_key: create.idempotency_key.clone(),
            digest: create.digest,
            created_index: context.index,
            created_offset: context.offset,
            state: PipelineState::Created,
            jobs: JobCounts::default(),
            created_at: now,
            updated_at: now,
            started_at: None,
            ended_at: None,
            last_started: None,
            removed_at: None,
            extensions: Extensions::default(),
        }
    }

    /// The existing pipeline that has the request's id or the caller's idempotency key.
    pub(in crate::apply) fn known_creation(&self, caller: Caller, create: &CreatePipeline) -> Option<&Pipeline> {
        let by_key = || self.indexes.pipeline_keys.get(&(caller, create.idempotency_key.as_deref()?.into()));
        self.pipelines.get(&create.pipeline).or_else(|| self.pipelines.get(by_key()?))
    }

    /// Gives waiting pipelines the free slots of their concurrency limits, after each command. From
    /// [`SCHEDULED_PIPELINES_LEVEL`] on, this does nothing, because the scheduler chooses the pipelines.
    pub(in crate::apply) fn admit_pipelines(&mut self) {
        while let Some(pipeline) = self.next_admission().cloned() {
            self.put_pipeline(pipeline.with(Pipeline::ADMITTED, &()));
        }
    }

    /// Gives each pipeline that the scheduler has chosen a slot in its concurrency limits, if it is still next in line.
    pub(in crate::apply) fn admit_chosen(&mut self, chosen: &[PipelineId]) {
        let in_turn = self.indexes.admission.eligible().into_iter().filter(|(.., id)| chosen.contains(id));
        for pipeline in in_turn.filter_map(|(.., id)| self.pipeline(id)).cloned().collect::<Vec<_>>() {
            let demand = pipeline.demand();
            if demand.own.iter().all(|limit| self.indexes.groups.has_free_slot(*limit))
                && !self.indexes.admission.could_deadlock(&demand)
            {
                self.put_pipeline(pipeline.with(Pipeline::ADMITTED, &()));
            }
        }
    }

    pub(in crate::apply) fn emit_pipeline_ends(&mut self) {
        for id in std::mem::take(&mut self.just_ended_pipelines) {
            let emits_ends = self.feature_level() >= SCHEDULED_PIPELINES_LEVEL;
            if let Some(pipeline) = self.pipeline(id).filter(|pipeline| emits_ends && pipeline.has_ended()) {
                self.emit(&Event::PipelineEnded { pipeline: id, result: self.pipeline_result(pipeline) });
                self.notify_of_pipeline(id);
            }
        }
    }

    /// Removes pipelines whose jobs have all ended, together with these jobs. If there are too many jobs for one
    /// command, the pipeline disappears at once, and the next command removes more of its jobs.
    pub(in crate::apply) fn remove_pipelines(&mut self, context: Context, pipelines: &[PipelineId]) -> Result {
        check(pipelines.len() <= MAX_REMOVALS, "pipelines", "at most 1,000 at once")?;

        let mut has_changed = false;
        let mut removed_jobs = 0;
        for id in pipelines {
            let Some(pipeline) = self.pipelines.get(id).filter(|pipeline| pipeline.all_jobs_ended()).cloned() else {
                continue;
            };
            if removed_jobs >= MAX_REMOVALS {
                break;
            }
            // An already removed pipeline keeps its row as a tombstone until its idempotency key expires.
            if pipeline.is_tombstone() && self.keeps_key(&pipeline) {
                continue;
            }

            has_changed = true;
            let keeps_key = self.keeps_key(&pipeline);
            removed_jobs += self.remove_jobs_of_pipeline(*id, MAX_REMOVALS - removed_jobs);

            // Delete the row, or only mark it as removed if jobs are left or its idempotency key must be remembered.
            let Some(row) = self.pipelines.get(id).cloned() else { continue };
            if row.jobs.all == 0 && !keeps_key {
                self.delete_pipeline(*id);
            } else {
                let removed_at = row.removed_at.or(Some(self.stamp()));
                self.put_pipeline(Pipeline { removed_at, ..row });
            }
            self.mark_if_orphan(OutputOwner::Run(*id));
        }

        if !has_changed {
            return Ok(Outcome::Unchanged);
        }
        let jobs = u32::try_from(removed_jobs).unwrap_or(u32::MAX);
        if jobs > 0 {
            self.emit(&Event::JobsRemoved { jobs, by: context.caller });
        }
        Ok(Outcome::Removed { jobs })
    }

    /// Removes a pipeline's jobs and their tasks, until `limit` is reached or a job must stay. Returns the number of
    /// removed jobs.
    fn remove_jobs_of_pipeline(&mut self, id: PipelineId, limit: usize) -> usize {
        let jobs: Vec<JobId> = self.pipeline_jobs(id, None).take(limit).map(|job| job.id).collect();

        let mut total = 0;
        for job in jobs {
            let (count, is_gone) = self.remove_with_tasks(job, limit - total);
            total += count;
            if !is_gone || total >= limit {
                break;
            }
        }
        total
    }

    /// Whether the row of a removed pipeline stays, so that its idempotency key cannot create a second pipeline.
    fn keeps_key(&self, pipeline: &Pipeline) -> bool {
        let until = self.pipeline_key_expiry(pipeline.removed_at.unwrap_or(self.stamp()));
        pipeline.idempotency_key.is_some()
            && self.feature_level() >= KEYS_LEVEL
            && self.pipelines.len() <= MAX_PIPELINES / 2
            && until > self.stamp()
    }

    /// Updates a job's pipeline, if it has one, after the job was started.
    pub(in crate::apply) fn record_pipeline_job_start(&mut self, job: JobId) {
        let pipeline = self.job_options(job).and_then(|options| options.pipeline).and_then(|id| self.pipeline(id));
        let Some(pipeline) = pipeline.cloned() else { return };

        let id = pipeline.id;
        let now = self.stamp();
        let state_changes = pipeline.state == PipelineState::Created;
        self.put_pipeline(Pipeline {
            // A cancelled pipeline stays cancelled, even though some of its jobs may still start.
            state: if state_changes { PipelineState::Active } else { pipeline.state },
            started_at: pipeline.started_at.or(Some(now)),
            updated_at: now,
            last_started: Some(job),
            ..pipeline
        });
        if state_changes {
            self.emit(&Event::PipelineStarted { pipeline: id });
        }
    }

    /// Checks that a pipeline, if there is one, can get another job.
    pub(in crate::apply) fn check_pipeline(&self, pipeline: Option<PipelineId>) -> Result<()> {
        let Some(id) = pipeline else { return Ok(()) };
        self.check_not_cancelled(Some(id))?;
        let jobs = self.known_pipeline(id)?.jobs.all;
        Ok(check(jobs < MAX_JOBS, "pipeline", "a pipeline with fewer than 100,000 jobs")?)
    }

    /// Checks that a job of a pipeline may be started.
    pub(in crate::apply) fn check_not_cancelled(&self, pipeline: Option<PipelineId>) -> Result<()> {
        let Some(id) = pipeline else { return Ok(()) };
        let cancelled = self.known_pipeline(id)?.state == PipelineState::Cancelled;
        if cancelled { Err(Refusal::PipelineCancelled { pipeline: id }) } else { Ok(()) }
    }

    pub(super) fn known_pipeline(&self, id: PipelineId) -> Result<&Pipeline> {
        self.pipeline(id).ok_or(Refusal::UnknownPipeline { pipeline: id })
    }
}
