//! The larger commands about arrays, pipelines, held jobs and API keys.

use serde::{Deserialize, Serialize};

use super::SubmitJob;
use crate::{
    array::{Entries, TaskSet},
    attended::Attended,
    codec::CodecError,
    ids::{JobId, KeyId, PipelineId},
    key::Scope,
    limit::Queuing,
    more::More,
    needs::Needs,
    spec::{Body, Constraint, JobSpec},
};

/// See [`super::Command::CreatePipeline`].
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
    /// For later fields.
    pub more: More<4>,
}

impl CreatePipeline {
    /// The pipeline has a file: its jobs start when all of them are there. The value is the pipeline of which it runs
    /// what did not succeed.
    pub const PLANNED: u16 = 1;
    /// The pipeline follows the rules of [`crate::needs::ANCESTRY_LEVEL`] for as long as it exists (`()`).
    pub const ANCESTRY: u16 = 2;
    /// The limits that a pipeline with a file holds from its start to its end (`Vec<String>`).
    pub const LIMITS: u16 = 3;
    /// Beside [`Self::LIMITS`]: the names of the other limits that its jobs need.
    pub const JOB_LIMITS: u16 = 4;
}

/// See [`super::Command::SubmitOnTerms`].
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
    /// For later fields.
    pub more: More<6>,
}

impl SubmitOnTerms {
    /// The job is an array of these tasks ([`TaskSet`]).
    pub const TASKS: u16 = 1;
    /// The job needs others ([`Needs`]).
    pub const NEEDS: u16 = 2;
    /// When the job may start ([`Queuing`]).
    pub const QUEUING: u16 = 3;
    /// How a person takes part in the job ([`Attended`]).
    pub const ATTENDED: u16 = 4;
    /// What must hold of the values of upstream jobs ([`crate::condition::Condition`]).
    pub const CONDITION: u16 = 5;
    /// The job is a retry of this ended array ([`JobId`]), and leaves out the tasks that succeeded there.
    pub const RESUMES: u16 = 6;

    /// The tasks, if the job is an array.
    ///
    /// # Errors
    /// The field cannot be read.
    pub fn tasks(&self) -> Result<Option<TaskSet>, CodecError> {
        self.more.get(Self::TASKS)
    }

    /// What the job needs, if it says so.
    ///
    /// # Errors
    /// The field cannot be read.
    pub fn needs(&self) -> Result<Option<Needs>, CodecError> {
        self.more.get(Self::NEEDS)
    }

    /// When the job may start, if it says so.
    ///
    /// # Errors
    /// The field cannot be read.
    pub fn queuing(&self) -> Result<Option<Queuing>, CodecError> {
        self.more.get(Self::QUEUING)
    }

    /// How a person takes part in the job, if it says so.
    ///
    /// # Errors
    /// The field cannot be read.
    pub fn attended(&self) -> Result<Option<Attended>, CodecError> {
        self.more.get(Self::ATTENDED)
    }
}

/// See [`super::Command::AddEntries`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddEntries {
    /// The job of the array.
    pub array: JobId,
    /// The next entries.
    pub entries: Entries,
}

/// See [`super::Command::StartPipeline`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartPipeline {
    /// The pipeline.
    pub pipeline: PipelineId,
    /// How many jobs it must have.
    pub jobs: u32,
    /// Its file with its parameters, as the node wrote it.
    pub file: Body,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::StartJob`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartJob {
    /// The job.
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
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::CreateKey`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateKey {
    /// The key's id, made by the client. A repeated request with the same content succeeds.
    pub key: KeyId,
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// Its name, at most 128 bytes.
    pub name: String,
    /// What the key may do: at most what its owner may do.
    pub scope: Scope,
    /// How long the key is valid, counted from the stamp of the command.
    pub ttl_ms: u64,
    /// For later fields.
    pub more: More,
}
