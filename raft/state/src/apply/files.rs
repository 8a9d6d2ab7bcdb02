//! What the files of a job add to its submission, its retry and its end.

use std::collections::BTreeSet;

use crate::command::validate::MAX_MEMORY_MB;
use crate::format::more::More;
use crate::model::{
    agent,
    files::{self, Digest, Input, JobFiles, OutputBundle, Outputs, RunOutputs},
    ids::{JobId, PipelineId},
    job::{JobState, Reason},
    needs::Needs,
    outcome::Refusal,
    spec::JobSpec,
};
use crate::state::State;

impl State {
    /// Checks that a new job can get its files. In a planned pipeline, the jobs that it needs may come later.
    pub(super) fn check_files(
        &self,
        files: &JobFiles,
        pipeline: Option<PipelineId>,
        needs: Option<&Needs>,
    ) -> Result<(), Refusal> {
        self.check_bundles(&files.bundles)?;
        let is_planned = self.planned(pipeline).is_some();
        for &Input { job, .. } in &files.inputs {
            let is_needed = needs.is_some_and(|needs| needs.jobs.binary_search(&job).is_ok());
            let refuse = |expected: &str| {
                Err(Refusal::Invalid { field: "inputs".into(), expected: format!("{expected}, unlike {job}") })
            };
            match (self.job(job), self.kept_outputs(job)) {
                (Some(_), None) if self.task(job).is_some() => return refuse("a whole array or a job that is no task"),
                (Some(_), None) => return refuse("a job that declares outputs"),
                (Some(earlier), Some(_)) if !is_needed && !earlier.state.is_terminal() => {
                    return refuse("a job that has ended or is a dependency");
                }
                (_, Some(_)) => {}
                (None, None) if self.outputs.contains(&job) => return Err(Refusal::JobRemoved { job }),
                (None, None) if is_planned && is_needed => {}
                (None, None) => return self.known_job(job).map(drop),
            }
        }
        Ok(())
    }

    /// Checks that the id of a new job is not that of a removed one whose outputs are still there.
    pub(super) fn check_no_outputs(&self, job: JobId) -> Result<(), Refusal> {
        if self.outputs.contains(&job) { Err(Refusal::JobRemoved { job }) } else { Ok(()) }
    }

    /// The spec of a job with these files. It asks for an agent that knows files, and for [`State::input_bytes`] of
    /// storage. Only whole MiB count, so that a job with a few small files needs no more than one without.
    pub(super) fn spec_with<'a>(
        &self,
        mut spec: JobSpec,
        sent: &[Digest],
        inputs: impl Iterator<Item = &'a Input>,
    ) -> JobSpec {
        let bytes = self.bytes_of(sent, inputs);
        spec.resources.storage_mb = spec.resources.storage_mb.max((bytes >> 20).min(MAX_MEMORY_MB));
        agent::require(&mut spec.extras.get_or_insert_default().constraints, agent::FILES);
        spec
    }

    /// [`State::spec_with`] the files of a job, if it has any.
    pub(super) fn spec_with_files_of(&self, job: JobId, spec: JobSpec) -> JobSpec {
        if self.has_files(job) { self.spec_with(spec, self.sent(job), self.inputs(job)) } else { spec }
    }

    /// The spec of a job whose dependencies have ended, so that the size of its inputs is known; `None` if it has no inputs.
    pub(super) fn spec_with_known_inputs(&self, job: JobId) -> Option<JobSpec> {
        self.inputs(job).next()?;
        Some(self.spec_with_files_of(job, self.specs.get(&job)?))
    }

    /// Gives a job that was just inserted its checked files. An array takes over the outputs of the tasks that it leaves out.
    pub(super) fn attach_files(&mut self, id: JobId, files: JobFiles, name: Option<&str>) {
        if !files.outputs.is_empty() {
            let array = self.array(id);
            let resumed = self.job(id).filter(|_| array.is_some_and(|array| array.tasks.succeeded > 0));
            let earlier =
                resumed.and_then(|job| job.retry_of.as_deref()).and_then(|of| Some((*of, self.outputs.get(of)?)));
            let lost = earlier.iter().flat_map(|(of, _)| self.outputs_to_remake(*of));
            let taken = earlier.map(|(_, outputs)| outputs.succeeded).unwrap_or_default();
            let taken = lost.fold(taken, |taken, lost| taken.without(&lost.bundle));
            let pipeline = self.terms(id).and_then(|terms| terms.pipeline);
            let outputs = Outputs {
                is_array: array.is_some(),
                earlier: earlier.map(|(of, _)| of),
                run: pipeline.filter(|_| self.planned(pipeline).is_some()).zip(name.map(str::to_owned)),
                all: taken,
                succeeded: taken,
                more: More::default(),
            };
            self.insert_outputs(id, outputs);
        }
        self.put_job_files(id, files);
    }

    /// The files of a retry. An input that is a dependency follows it to its newest retry.
    #[must_use]
    pub fn retried_files(&self, of: JobId) -> Option<JobFiles> {
        let mut files = self.job_files(of)?;
        let dependencies: BTreeSet<_> = self.dependencies(of).collect();
        for input in files.inputs.iter_mut().filter(|input| dependencies.contains(&input.job)) {
            input.job = self.newest_retry(input.job);
        }
        Some(files)
    }

    /// Checks that a new pipeline can take over the outputs of the one that it retries, and has none of a namesake.
    pub(super) fn check_run(&self, pipeline: PipelineId, retry_of: Option<PipelineId>) -> Result<(), Refusal> {
        if self.run_outputs.contains(&pipeline) {
            return Err(Refusal::PipelineRemoved { pipeline });
        }
        retry_of
            .filter(|of| self.pipeline(*of).is_none())
            .map_or(Ok(()), |of| Err(Refusal::UnknownPipeline { pipeline: of }))
    }

    /// Lets a new pipeline keep the outputs of the one that it retries.
    pub(super) fn take_over_run(&mut self, pipeline: PipelineId, retry_of: Option<PipelineId>) {
        if retry_of.is_some_and(|of| self.run_outputs.contains(&of)) {
            self.insert_run_outputs(pipeline, RunOutputs { earlier: retry_of, more: More::default() });
        }
    }

    /// The end of an attempt that reports these outputs, and the outputs if a member has them. A success without the outputs that
    /// the job requires is none: an older agent may have taken the attempt over.
    pub(super) fn with_outputs(
        &self,
        job: JobId,
        reason: &Reason,
        outputs: Option<Digest>,
    ) -> (Reason, Option<Digest>) {
        let message = match outputs {
            Some(digest) if self.bundle(&digest).is_none_or(|bundle| self.holders(bundle).is_empty()) => {
                format!("its outputs were lost after the upload: no node has bundle {}", files::hex(&digest))
            }
            None if self.requires_outputs(job) => "its agent has reported none, and may be too old".to_owned(),
            outputs => return (reason.clone(), outputs),
        };
        // What a member has found counts for its gang only if it is kept.
        let has_lost_part = outputs.is_some() && reason.is_unmatched() && self.gang_of(job).is_some();
        let code = reason.exit_code().filter(|_| reason.is_success() || has_lost_part);
        (code.map_or_else(|| reason.clone(), |code| Reason::OutputsMissing { code, message }), None)
    }

    /// Records the outputs of the attempt that has just ended a job. Those of a task belong to its array. A member can
    /// have `succeeded` before its job ends.
    pub(super) fn record_outputs(&mut self, job: JobId, digest: Digest, succeeded: bool) {
        let has_succeeded = succeeded || self.job(job).is_some_and(|job| job.state == JobState::Succeeded);
        self.put_output(
            self.task(job).unwrap_or((job, 0)),
            OutputBundle { digest, has_succeeded, more: More::default() },
        );
    }
}
