//! Handles the inputs and outputs of a job when it is submitted, is retried or ends.

use std::collections::BTreeSet;

use crate::command::validate::MAX_MEMORY_MB;
use crate::format::extensions::Extensions;
use crate::model::{
    agent,
    dependencies::Dependencies,
    files::{self, Digest, Input, JobFiles, OutputBundle, Outputs, RunOutputs},
    ids::{AttemptRef, JobId, PipelineId},
    job::{JobState, Reason},
    outcome::Refusal,
    spec::JobSpec,
};
use crate::state::State;

impl State {
    /// Checks that a new job's uploads exist, and that each job from which it takes inputs will have outputs in time.
    /// The jobs of a pipeline file are submitted in any order, so their inputs may name jobs that do not exist yet.
    pub(in crate::apply) fn check_files(
        &self,
        files: &JobFiles,
        pipeline: Option<PipelineId>,
        dependencies: Option<&Dependencies>,
    ) -> Result<(), Refusal> {
        self.check_bundles(&files.bundles)?;

        let is_from_file = self.pipeline_progress(pipeline).is_some();
        for &Input { job, .. } in &files.inputs {
            let is_dependency = dependencies.is_some_and(|dependencies| dependencies.jobs.binary_search(&job).is_ok());
            let refuse = |expected: &str| {
                Err(Refusal::Invalid { field: "inputs".into(), expected: format!("{expected}, unlike {job}") })
            };
            match (self.job(job), self.kept_outputs(job)) {
                (Some(_), None) if self.task(job).is_some() => return refuse("a whole array or a job that is no task"),
                (Some(_), None) => return refuse("a job that declares outputs"),
                (Some(source), Some(_)) if !is_dependency && !source.state.is_terminal() => {
                    return refuse("a job that has ended or is a dependency");
                }
                (_, Some(_)) => {}
                (None, None) if self.outputs.contains(&job) => return Err(Refusal::JobRemoved { job }),
                (None, None) if is_from_file && is_dependency => {}
                (None, None) => return self.known_job(job).map(drop),
            }
        }
        Ok(())
    }

    /// Checks that a new job does not reuse the id of a removed job whose outputs are still kept.
    pub(in crate::apply) fn check_no_outputs(&self, job: JobId) -> Result<(), Refusal> {
        if self.outputs.contains(&job) { Err(Refusal::JobRemoved { job }) } else { Ok(()) }
    }

    /// Extends a spec so that it requires an agent that supports files, and [`State::input_bytes`] of storage. Only
    /// whole MiB count, so that a job with a few small files needs no more than a job without files.
    pub(in crate::apply) fn spec_with_files<'a>(
        &self,
        mut spec: JobSpec,
        sent: &[Digest],
        inputs: impl Iterator<Item = &'a Input>,
    ) -> JobSpec {
        let inputs: Vec<_> = inputs.collect();
        let bytes = self.disk_bytes_for(sent, inputs.iter().copied());
        spec.resources.storage_mb = spec.resources.storage_mb.max((bytes >> 20).min(MAX_MEMORY_MB));

        let version = if self.exceeds_whole_bundles(sent, &inputs) { agent::PARTS } else { agent::FILES };
        agent::require(&mut spec.extras.get_or_insert_default().constraints, version);
        spec
    }

    /// Calls [`State::spec_with_files`] and [`State::spec_with_checkpoint`] for an existing job.
    pub(in crate::apply) fn spec_with_files_of(&self, job: JobId, spec: JobSpec) -> JobSpec {
        let spec = self.spec_with_checkpoint(job, spec);
        if self.has_files(job) { self.spec_with_files(spec, self.uploads(job), self.inputs(job)) } else { spec }
    }

    /// A job's spec with enough storage for its inputs, whose size is known once its upstream jobs have ended. Returns
    /// `None` if the job has no inputs.
    pub(in crate::apply) fn spec_with_known_inputs(&self, job: JobId) -> Option<JobSpec> {
        self.inputs(job).next()?;
        Some(self.spec_with_files_of(job, self.specs.get(&job)?))
    }

    /// Attaches validated files to a job that was just inserted.
    pub(in crate::apply) fn attach_files(&mut self, id: JobId, files: JobFiles, name: Option<&str>) {
        if !files.outputs.is_empty() {
            let outputs = self.initial_outputs(id, name);
            self.insert_outputs(id, outputs);
        }
        self.put_job_files(id, files);
    }

    /// The outputs row of a new job. The retry of an array inherits the outputs of the tasks that it skips.
    fn initial_outputs(&self, id: JobId, name: Option<&str>) -> Outputs {
        let array = self.array(id);
        let mut earlier = None;
        let mut inherited = files::OutputTotals::default();
        if array.is_some_and(|array| array.tasks.succeeded > 0)
            && let Some(&original) = self.job(id).and_then(|job| job.retry_of.as_deref())
            && let Some(outputs) = self.outputs.get(&original)
        {
            earlier = Some(original);
            inherited =
                self.outputs_to_recreate(original).fold(outputs.succeeded, |totals, lost| totals.without(&lost.bundle));
        }

        let pipeline = self.job_options(id).and_then(|options| options.pipeline);
        let planned_pipeline = pipeline.filter(|_| self.pipeline_progress(pipeline).is_some());
        Outputs {
            is_array: array.is_some(),
            retry_of: earlier,
            run: planned_pipeline.zip(name.map(str::to_owned)),
            all: inherited,
            succeeded: inherited,
            extensions: Extensions::default(),
        }
    }

    /// The files of a retry. An input from an upstream job is redirected to that job's newest retry.
    pub fn retried_files(&self, of: JobId) -> Option<JobFiles> {
        let mut files = self.job_files(of)?;
        let dependencies: BTreeSet<_> = self.dependencies(of).collect();
        for input in files.inputs.iter_mut().filter(|input| dependencies.contains(&input.job)) {
            input.job = self.newest_retry(input.job);
        }
        Some(files)
    }

    /// Checks that no outputs remain of a removed pipeline with the same id, and that the retried pipeline exists.
    pub(in crate::apply) fn check_pipeline_outputs(
        &self,
        pipeline: PipelineId,
        retry_of: Option<PipelineId>,
    ) -> Result<(), Refusal> {
        if self.run_outputs.contains(&pipeline) {
            return Err(Refusal::PipelineRemoved { pipeline });
        }
        match retry_of {
            Some(of) if self.pipeline(of).is_none() => Err(Refusal::UnknownPipeline { pipeline: of }),
            _ => Ok(()),
        }
    }

    /// Lets a new pipeline keep the outputs of the one that it retries.
    pub(in crate::apply) fn inherit_pipeline_outputs(&mut self, pipeline: PipelineId, retry_of: Option<PipelineId>) {
        if retry_of.is_some_and(|of| self.run_outputs.contains(&of)) {
            self.insert_run_outputs(pipeline, RunOutputs { retry_of, extensions: Extensions::default() });
        }
    }

    /// Verifies the outputs that an attempt reports. Returns the reason to record, and the outputs if a node stores
    /// them. A success becomes a failure if its outputs are lost, or if required outputs were not reported. The latter
    /// happens if an agent that is too old to upload outputs has taken over the attempt.
    pub(in crate::apply) fn verify_outputs(
        &self,
        job: JobId,
        reason: &Reason,
        outputs: Option<Digest>,
    ) -> (Reason, Option<Digest>) {
        let message = match outputs {
            Some(digest) if self.bundle(&digest).is_none_or(|bundle| !self.is_stored(bundle)) => {
                format!("its outputs were lost after the upload: no node has bundle {}", files::hex(&digest))
            }
            None if self.requires_outputs(job) => "its agent has reported none, and may be too old".to_owned(),
            outputs => return (reason.clone(), outputs),
        };

        // A gang member may supply just some of its gang's outputs. Losing those is a failure too.
        let has_lost_part = outputs.is_some() && reason.is_unmatched_output() && self.gang_of(job).is_some();
        let code = reason.exit_code().filter(|_| reason.is_success() || has_lost_part);
        (code.map_or_else(|| reason.clone(), |code| Reason::OutputsMissing { code, message }), None)
    }

    /// Adds the outputs of an ended attempt to those of the job's earlier attempts, and frees the oldest. Returns
    /// whether it has done so.
    pub(in crate::apply) fn record_attempt_outputs(&mut self, attempt: AttemptRef, digest: Digest) -> bool {
        let row = self.attempt_outputs.get(&attempt.job);
        let has_ended = self.job(attempt.job).is_none_or(|job| job.state.is_terminal());
        if self.feature_level() < files::ATTEMPT_OUTPUTS_LEVEL || (has_ended && row.is_none()) {
            return false;
        }
        // An attempt that has created only directories must not displace one with files.
        if self.bundle(&digest).is_none_or(|bundle| bundle.info.files == 0) {
            return false;
        }

        let mut row = row.cloned().unwrap_or_default();
        row.kept.insert(0, (attempt.attempt, digest));
        row.kept.truncate(files::KEPT_ATTEMPTS);
        self.put_attempt_outputs(attempt.job, row);
        true
    }

    /// Records the outputs of the attempt that has just ended a job. A task's outputs belong to its array. `succeeded`
    /// marks them as successful regardless of the job's state, because a gang member stays pending until all members
    /// have ended.
    pub(in crate::apply) fn record_outputs(&mut self, job: JobId, digest: Digest, succeeded: bool) {
        let has_succeeded = succeeded || self.job(job).is_some_and(|job| job.state == JobState::Succeeded);
        self.put_output(
            self.task(job).unwrap_or((job, 0)),
            OutputBundle { digest, has_succeeded, extensions: Extensions::default() },
        );
    }
}
