//! Builds the submission of a planned job. [`super::parse`] does the same to check a file, so both find the same
//! mistakes.

use hodei_proto::v1::{JobFiles, JobSpec, QueueJobRequest, SubmitJobRequest};
use hodei_state::{
    codec,
    command::Submission,
    condition::Condition,
    dependencies::{self, Dependencies, MAX_DEPENDENCIES, RunWhen, planned_job_id},
    ids::{JobId, PipelineId},
    spec::Body,
};

use super::{PlannedJob, references};
use crate::convert::{from_proto::FieldError, submissions};

impl PlannedJob {
    /// Whether the job or its `if` refers to values of other jobs.
    pub fn reads_values(&self) -> bool {
        self.uses_values || !self.comparisons.is_empty() || self.condition.is_some()
    }

    /// Disables the job, so that it is always skipped. It then requires no limit, secret, image, input or worker.
    pub(super) fn disable(&mut self) {
        let JobSpec { name, command, env, labels, array, working_directory, files, .. } =
            std::mem::take(&mut self.spec);
        // Keep the outputs, because the inputs of other jobs may refer to them.
        let files = files.map(|files| JobFiles { outputs: files.outputs, ..JobFiles::default() });
        self.spec = JobSpec { name, command, env, labels, array, working_directory, files, ..JobSpec::default() };

        self.when = RunWhen::Never;
        self.comparisons = Vec::new();
        self.condition = None;
        self.is_held = false;
    }

    /// Builds the job's submission, without its dependencies. `id_at` maps a position to a job id, and `id_by_name`
    /// maps the job name of an input to its id.
    pub fn submission(
        &self,
        id: JobId,
        id_at: &dyn Fn(u32) -> JobId,
        id_by_name: &dyn Fn(&str) -> JobId,
    ) -> Result<Submission, FieldError> {
        let mut spec = self.spec.clone();
        for input in spec.files.iter_mut().flat_map(|files| &mut files.inputs) {
            input.job_id = id_by_name(&input.job_id).to_string();
        }

        // If the working directory begins with a reference, only `fill_values` can check that it is absolute. Prefix it
        // with `/` to pass validation, and restore it afterwards.
        let begins_with_value = self.uses_values && references::starts_with_reference(&spec.working_directory);
        if begins_with_value {
            spec.working_directory.insert(0, '/');
        }
        let job = QueueJobRequest { id: id.to_string(), spec: Some(spec), ..QueueJobRequest::default() };
        let request = SubmitJobRequest { job: Some(job), hold: self.is_held, ..SubmitJobRequest::default() };
        let mut submission = submissions::submission(request, None)?;
        if begins_with_value {
            set_directory(&mut submission.job.spec.body, &self.spec.working_directory);
        }

        if let Some(condition) = &self.condition {
            let condition: Condition = condition.map_jobs(&|at, _| Ok(id_at(at)));
            condition.check()?;
            submission.condition = Some(condition);
        }
        Ok(submission)
    }

    /// Performs all validation of the job that does not depend on the cluster's state.
    pub(super) fn check(&self) -> Result<(), FieldError> {
        let id = self.sample_id();
        self.submission(id, &|_| id, &|_| id)?;
        self.check_dependencies()
    }

    fn sample_id(&self) -> JobId {
        // Use a nonzero timestamp. Otherwise the id would be encoded shorter than a real one, which affects size
        // limits.
        planned_job_id(PipelineId(1 << 120), &self.name)
    }

    pub(super) fn check_condition(&self) -> Result<(), FieldError> {
        let id = self.sample_id();
        Ok(self.condition.iter().try_for_each(|condition| condition.map_jobs(&|_, _| Ok(id)).check())?)
    }

    pub(super) fn check_dependencies(&self) -> Result<(), FieldError> {
        let id = self.sample_id();
        if self.dependencies.len() > MAX_DEPENDENCIES {
            return Err(FieldError::new("depends_on", "at most 1,000 jobs"));
        }

        let comparisons = self.comparisons.iter().cloned().map(|comparison| {
            let super::Comparison { job: _, key, default, is_equal, operand } = comparison;
            dependencies::Comparison { job: id, key, default, is_equal, operand }
        });
        Ok(dependencies::validate_dependencies(
            &Dependencies { comparisons: comparisons.collect(), ..Dependencies::default() },
            id,
        )?)
    }
}

fn set_directory(body: &mut Body, directory: &str) {
    if let Body::Inline(bytes) = body {
        let mut execution = codec::decode_execution(bytes).expect("the submission has just encoded it");
        execution.working_directory = Some(directory.to_owned());
        *bytes = codec::encode_execution(&execution);
    }
}
