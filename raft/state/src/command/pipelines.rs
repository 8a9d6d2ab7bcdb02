//! The larger commands about pipelines and their jobs: arrays, dependencies and holds.

use serde::{Deserialize, Serialize};

use super::SubmitJob;
use crate::format::more::More;
use crate::model::{
    array::Entries,
    ids::{JobId, PipelineId},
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
    pub more: More<Self>,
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
    pub more: More<Self>,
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
