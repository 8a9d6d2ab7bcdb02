//! The results of commands. Every replica computes the same result; a refusal is an outcome, never a panic.

use serde::{Deserialize, Serialize};

use crate::{
    format::invalid::InvalidField,
    model::{
        ids::{AttemptRef, Caller, ClusterId, JobId, KeyId, Millis, NodeId, PipelineId, SessionId, UserId, WorkerId},
        job::JobState,
    },
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was carried out.
    Done,
    /// Nothing changed: the command was carried out before, or there is nothing left to do.
    Unchanged,
    /// A job is in the queue.
    Submitted {
        /// The job. If the submission was a repetition, this is the existing job.
        job: JobId,
        /// Whether the job existed before this command.
        existing: bool,
    },
    /// A request to cancel the job is committed.
    CancelAccepted { job: JobId, state: JobState },
    Assigned {
        /// The attempt with its fence.
        attempt: AttemptRef,
    },
    /// The token exists.
    TokenCreated { expires_at: Millis },
    /// A node, an agent or a user has enrolled.
    Enrolled {
        /// The new identity.
        issued: Caller,
        /// The cluster that has issued the identity.
        cluster: ClusterId,
    },
    SessionOpened {
        /// The live attempts that the session owns now.
        owned: Vec<AttemptRef>,
    },
    /// Ended jobs were removed.
    Removed { jobs: u32 },
    /// Refused; nothing changed.
    Refused(Refusal),
    /// The secret's version is stored, by this command or by an earlier copy of it.
    SecretPut {
        /// The newest version of the secret.
        version: u64,
    },
    /// The pipeline exists. This variant and all later ones need at least feature level 2.
    PipelineCreated {
        /// The pipeline. If the creation was a repetition, this is the existing one.
        pipeline: PipelineId,
        /// Whether the pipeline existed before this command.
        existing: bool,
    },
    /// The API key exists.
    KeyCreated { expires_at: Millis },
    /// The submitted file is stored as this version of the template. Needs feature level 3.
    TemplatePut {
        version: u32,
        /// Whether the file was already the newest version before this command.
        existing: bool,
    },
    /// The job has ended with the result that the user gave it. Needs feature level 8.
    Marked { job: JobId },
    /// All tries of the request use this selector instead of the name that they carry. Needs feature level 9.
    Pinned { selector: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The cluster is already initialised, or is not initialised yet.
    #[error("the cluster is already initialised, or is not initialised yet")]
    WrongClusterState,
    /// The caller's identity is unknown, removed or revoked.
    #[error("{caller} is unknown to this cluster, or was revoked")]
    CallerRevoked { caller: Caller },
    #[error("{caller} may not do this")]
    NotAllowed { caller: Caller },
    /// A value is out of its bounds.
    #[error("{field}: expected {expected}")]
    Invalid {
        /// Path of the field, for example `resources.cpu_cores`.
        field: String,
        expected: String,
    },
    #[error("no job {job}")]
    UnknownJob { job: JobId },
    #[error("no worker {worker}")]
    UnknownWorker { worker: WorkerId },
    #[error("no node {node}")]
    UnknownNode { node: NodeId },
    /// The job id or the idempotency key was used before with another payload.
    #[error("job {job} already exists with different content")]
    PayloadMismatch {
        /// The existing job.
        job: JobId,
    },
    /// The job was removed. Its id stays reserved for an hour.
    #[error("job {job} has finished and was removed")]
    JobRemoved { job: JobId },
    /// The job has ended.
    #[error("job {job} has already ended: {state:?}")]
    AlreadyTerminal { job: JobId, state: JobState },
    /// The state has changed since the decision was made: for example, the job is no longer pending or the worker not
    /// ready.
    #[error("the decision is out of date: {reason}")]
    OutOfDate {
        /// The precondition that no longer holds.
        reason: String,
    },
    /// The worker still runs jobs.
    #[error("worker {worker} still runs jobs: {live}")]
    WorkerBusy { worker: WorkerId, live: u32 },
    #[error("worker {worker} was removed")]
    WorkerRemoved { worker: WorkerId },
    /// The agent is shutting down, and drains its worker itself.
    #[error("worker {worker} is being drained by its agent, which is shutting down")]
    WorkerShuttingDown { worker: WorkerId },
    /// The worker does not have enough free capacity.
    #[error("worker {worker} has no free capacity")]
    NoCapacity { worker: WorkerId },
    /// The attempt is not live, or does not have this fence.
    #[error("attempt {} of job {} is not live under fence {}", attempt.attempt, attempt.job, attempt.fence)]
    StaleFence {
        /// The attempt that the message names.
        attempt: AttemptRef,
    },
    /// Another session owns the worker or the attempt.
    #[error("session {session} does not own the attempt")]
    StaleSession {
        /// The session that the message names.
        session: SessionId,
    },
    /// The worker already has a newer stream.
    #[error("stream {stream} is older than the attached one")]
    StaleStream {
        /// The stream that the message names.
        stream: u64,
    },
    /// No token has this secret.
    #[error("the token is not known to this cluster")]
    TokenUnknown,
    #[error("the token has expired")]
    TokenExpired,
    /// The token has no uses left.
    #[error("the token has been used")]
    TokenUsed,
    #[error("the token has been revoked")]
    TokenRevoked,
    /// The token grants another role.
    #[error("the token is for another role")]
    TokenRole,
    /// The nonce was used before with another key.
    #[error("the nonce was used with another key")]
    NonceReused,
    /// The node's build does not support the cluster's feature level.
    #[error("feature level {offered} is below the cluster's {required}")]
    FeatureLevel {
        /// The highest feature level of the node's build.
        offered: u32,
        /// The level that the node would have to support.
        required: u32,
    },
    #[error("the last member cannot be removed")]
    LastMember,
    /// The total size of the commands, scripts and environments of unfinished jobs has reached its limit.
    #[error("the queue is full: {queued_bytes} bytes are queued")]
    QueueFull { queued_bytes: u64 },
    /// Only a job that has ended without success can be run again.
    #[error("job {job} is {state:?}: only a job that failed, timed out or was cancelled can be retried")]
    NothingToRetry { job: JobId, state: JobState },
    /// No user or administrator has this id. This variant and all later ones need at least feature level 2.
    #[error("no user or administrator {user}")]
    UnknownUser { user: UserId },
    /// The last administrator cannot be revoked, because nobody could then create a token for a new administrator.
    #[error("the last administrator cannot be revoked")]
    LastAdministrator,
    /// No object has this name.
    #[error("no {object}")]
    Unknown {
        /// The object's kind and name.
        object: String,
    },
    /// An object cannot be removed, because another object refers to it.
    #[error("{object} is used by {by}")]
    InUse {
        /// The object to remove.
        object: String,
        /// The object that refers to it.
        by: String,
    },
    /// The pipeline id or the idempotency key was used before with another payload.
    #[error("pipeline {pipeline} already exists with different content")]
    PipelineMismatch {
        /// The existing pipeline.
        pipeline: PipelineId,
    },
    #[error("no pipeline {pipeline}")]
    UnknownPipeline { pipeline: PipelineId },
    /// The API key does not exist, or belongs to another user.
    #[error("no API key {key}")]
    UnknownKey { key: KeyId },
    #[error("pipeline {pipeline} was cancelled")]
    PipelineCancelled { pipeline: PipelineId },
    #[error("job {job} is {state:?}: only a pending job can be held")]
    NotPending { job: JobId, state: JobState },
    /// The pipeline was removed. Its idempotency key stays reserved for a week. Needs feature level 3.
    #[error("pipeline {pipeline} has ended and was removed")]
    PipelineRemoved { pipeline: PipelineId },
    /// The object belongs to another user, or the secret is restricted to other users. Needs feature level 4.
    #[error("{reason}")]
    Forbidden { reason: String },
    /// Needs feature level 8.
    #[error("job {job} cannot be marked: {reason}")]
    NotMarkable { job: JobId, reason: String },
    /// Needs feature level 9.
    #[error("the idempotency key was used for another request; use a new key")]
    KeyReused,
}

impl From<InvalidField> for Refusal {
    fn from(InvalidField { field, expected }: InvalidField) -> Self {
        Self::Invalid { field, expected }
    }
}
