//! The larger commands about pipelines and their jobs: arrays, dependencies and holds.

use serde::{Deserialize, Serialize};

use super::SubmitJob;
use crate::format::more::{Field, More};
use crate::model::{
    array::{Entries, TaskSet},
    attended::Attended,
    condition::Condition,
    files::JobFiles,
    ids::{JobId, PipelineId},
    limit::Queuing,
    needs::Needs,
    spec::{Body, Constraint, JobSpec},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatePipeline {
    /// The pipeline's id, made by the client.
    pub pipeline: PipelineId,
    /// Its name, at most 128 bytes.
    pub name: String,
    /// Free text for people, at most 1,024 bytes.
    pub description: Option<String>,
    /// At most 128 bytes.
    pub idempotency_key: Option<String>,
    /// SHA-256 of the request as received.
    pub digest: [u8; 32],
    pub more: More<4>,
}

impl CreatePipeline {
    /// The pipeline has a file: its jobs start when all of them are there. The value is the pipeline of which it runs
    /// what did not succeed.
    pub const PLANNED: Field<Option<PipelineId>> = Field::new(1, "retry_of");
    /// The pipeline follows the rules of [`crate::needs::ANCESTRY_LEVEL`] for as long as it exists.
    pub const ANCESTRY: Field<()> = Field::new(2, "ancestry");
    /// The limits that a pipeline with a file holds from its start to its end.
    pub const LIMITS: Field<Vec<String>> = Field::new(3, "limits");
    /// Beside [`Self::LIMITS`]: the names of the other limits that its jobs need.
    pub const JOB_LIMITS: Field<Vec<String>> = Field::new(4, "limits");
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitOnTerms {
    /// The submission. Its digest covers the fields below.
    pub job: SubmitJob,
    /// The pipeline that the job belongs to.
    pub pipeline: Option<PipelineId>,
    /// Free text for people, at most 1,024 bytes.
    pub description: Option<String>,
    /// Whether the job waits until somebody starts it.
    pub hold: bool,
    pub more: More<7>,
}

impl SubmitOnTerms {
    /// The job is an array of these tasks.
    pub const TASKS: Field<TaskSet> = Field::new(1, "array");
    /// The job needs others.
    pub const NEEDS: Field<Needs> = Field::new(2, "depends_on");
    /// When the job may start.
    pub const QUEUING: Field<Queuing> = Field::new(3, "queue");
    /// How a person takes part in the job.
    pub const ATTENDED: Field<Attended> = Field::new(4, "attended");
    /// What must hold of the values of upstream jobs.
    pub const CONDITION: Field<Condition> = Field::new(5, "if");
    /// The job is a retry of this ended array, and leaves out the tasks that succeeded there.
    pub const RESUMES: Field<JobId> = Field::new(6, "retry_of");
    /// What goes into the job's directory, and what comes out of it.
    pub const FILES: Field<JobFiles> = Field::large(7, "files");
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddEntries {
    /// The job of the array.
    pub array: JobId,
    /// The next entries.
    pub entries: Entries,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartPipeline {
    pub pipeline: PipelineId,
    /// How many jobs it must have.
    pub jobs: u32,
    /// Its file with its parameters, as the node wrote it.
    pub file: Body,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartJob {
    pub job: JobId,
    /// Made by the client for this request. A repeated request is recognised by it. If an ended job is run again, the
    /// new job has this id.
    pub request: JobId,
    /// Whether to run the job again as a new one if it has ended. Otherwise an ended job is refused.
    pub again: bool,
    /// Replaces the job's spec. Refused if the job was in the queue before.
    pub spec: Option<JobSpec>,
    /// Further constraints that the worker must meet. They change the spec, too.
    pub constraints: Vec<Constraint>,
    pub more: More,
}
