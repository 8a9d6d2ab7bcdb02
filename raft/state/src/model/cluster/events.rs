//! The newest events of the cluster, in the order of the log. Readers can follow them, and resume after the last event
//! that they have seen.
//!
//! Events are part of the state: `apply` writes them, so every node stores the same events at the same positions. The
//! position of an event is the log index of its entry and its number among the events of that entry.

use serde::{Deserialize, Serialize};

use crate::model::{
    ids::{Caller, JobId, KeyId, Millis, NodeId, PipelineId, Role, SessionId, TokenId, WallTime, WorkerId},
    job::{Eviction, JobState, Reason, StartFailure},
    provider::{Failure, ProviderState},
    schedule::{RunEnd, RunResult},
};

/// Minimum number of events that are kept. It must be the same on all nodes.
pub const MIN_KEPT_EVENTS: u64 = 20_000;

/// The position of an event. Positions are ordered like the events: by log index, then by offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventPosition {
    /// Log index.
    pub index: u64,
    /// Number of the event within its log entry: 0, 1, 2 …
    pub offset: u32,
}

/// An event with its position and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// The position of the event. A reader resumes after it.
    pub position: EventPosition,
    /// The stamp of the event's log entry.
    pub at: Millis,
    pub event: Event,
}

/// The kinds of events. An event does not repeat what can be looked up in the state, so that it stays small. New kinds
/// go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The cluster was initialised.
    ClusterInitialised,
    /// A node enrolled. The event [`Event::TokenUsed`] of the same entry names the token.
    NodeJoined { node: NodeId },
    /// A node started and reported its address.
    NodeStarted { node: NodeId },
    /// A node was permanently removed.
    NodeRemoved { node: NodeId, by: Caller },
    /// The cluster's feature level was raised.
    FeatureLevelRaised { level: u32, by: Caller },
    /// A token was created.
    TokenCreated { token: TokenId, role: Role, by: Caller },
    /// A node, an agent or a user enrolled with a token.
    TokenUsed { token: TokenId, issued: Caller },
    /// A token was revoked.
    TokenRevoked { token: TokenId, by: Caller },
    /// A job was submitted.
    JobSubmitted { job: JobId, by: Caller },
    /// A job was assigned to a worker.
    JobScheduled { job: JobId, attempt: u32, worker: WorkerId },
    /// The agent reported that the job's process has started.
    JobStarted { job: JobId, attempt: u32, worker: WorkerId },
    /// The cancellation of a job was requested.
    JobCancelRequested { job: JobId, by: Caller },
    /// An attempt's lease expired. The next event says what happened to the job.
    AttemptLost { job: JobId, attempt: u32, worker: WorkerId },
    /// An attempt ended, and the job is in the queue again.
    JobRequeued { job: JobId, attempt: u32, worker: WorkerId, end: EndReason },
    /// A job ended. `worker` is `None` if the job was not assigned when it ended.
    JobEnded { job: JobId, attempt: u32, worker: Option<WorkerId>, state: JobState, end: EndReason },
    /// Finished jobs were removed.
    JobsRemoved { jobs: u32, by: Caller },
    /// A new agent process took over its worker.
    WorkerRegistered { worker: WorkerId, session: SessionId },
    /// A worker's stream was connected to this node.
    WorkerAttached { worker: WorkerId, node: NodeId },
    /// A worker's stream broke.
    WorkerDetached { worker: WorkerId },
    /// A worker's agent process ended its session.
    WorkerClosed { worker: WorkerId },
    /// A worker is being drained.
    WorkerDrained { worker: WorkerId, by: Caller, deadline: Option<Millis>, requeue: bool },
    /// The deadline of a worker's drain has passed. Its live attempts are evicted.
    WorkerDrainOverdue { worker: WorkerId },
    /// A worker is no longer drained.
    WorkerUndrained { worker: WorkerId, by: Caller },
    /// A worker was permanently removed.
    WorkerRemoved { worker: WorkerId, by: Caller, force: bool },
    /// A flapping worker gets no new jobs until `until`, because it has lost this many sessions and attempts. Also
    /// emitted when that period is extended.
    WorkerSetAside { worker: WorkerId, until: Millis, sessions: u32, attempts: u32 },
    /// A worker is no longer set aside: the period has expired (`by` is `None`), or an administrator ended it early.
    WorkerSetAsideEnded { worker: WorkerId, by: Option<Caller> },
    /// An attempt is preempted for a job of higher priority.
    JobPreempted { job: JobId, attempt: u32, worker: WorkerId, for_job: JobId },
    /// An attempt was given this version of a secret.
    SecretUsed { job: JobId, attempt: u32, worker: WorkerId, name: String, version: u64 },
    /// A node lost Raft data and continues under a new id.
    NodeReplaced { node: NodeId, replacement: NodeId },
    /// A node continues alone, because all others were permanently lost. Entries that only they had are lost too.
    ClusterRecovered { survivor: NodeId },
    /// A user or an administrator was revoked. This and all later variants need at least feature level 2.
    UserRevoked { user: Caller, by: Caller },
    /// A provider was added or changed.
    ProviderPut { name: String, by: Caller },
    /// A provider was activated, put into maintenance or disabled.
    ProviderStateSet { name: String, state: ProviderState, by: Caller },
    /// An engine fails, or works again (`failure` is `None`).
    ProviderHealth { name: String, failure: Option<Failure> },
    /// A provider was removed.
    ProviderRemoved { name: String, by: Caller },
    /// A pool was added or changed.
    PoolPut { name: String, by: Caller },
    /// A pool was removed.
    PoolRemoved { name: String, by: Caller },
    /// A worker was ordered from a provider.
    WorkerOrdered { worker: WorkerId, pool: String },
    /// A worker could not be provisioned, or exited early.
    WorkerProvisioningFailed { worker: WorkerId, failure: Failure },
    /// A provisioned worker gets no more jobs and will be deleted.
    WorkerReleased { worker: WorkerId },
    /// A pipeline was created.
    PipelineCreated { pipeline: PipelineId, by: Caller },
    /// The first job of a pipeline was started.
    PipelineStarted { pipeline: PipelineId },
    /// A pipeline was cancelled.
    PipelineCancelled { pipeline: PipelineId, by: Caller },
    /// A job was held: it is not in the queue.
    JobHeld { job: JobId, by: Caller },
    /// A held job entered the queue.
    JobReleased { job: JobId, by: Caller },
    /// An API key was created.
    KeyCreated { key: KeyId, by: Caller },
    /// An API key was revoked.
    KeyRevoked { key: KeyId, by: Caller },
    /// A limit was set. This and all later variants need at least feature level 3.
    LimitPut { name: String, by: Caller },
    /// A limit was removed.
    LimitRemoved { name: String, by: Caller },
    /// The priority of a job was changed.
    PriorityChanged { job: JobId, priority: i32, by: Caller },
    /// A schedule was added or replaced.
    SchedulePut { name: String, by: Caller },
    /// A schedule was removed.
    ScheduleRemoved { name: String, by: Caller },
    /// A schedule was paused or resumed.
    SchedulePaused { name: String, paused: bool, by: Caller },
    /// A schedule was due. `result` says whether a run was started.
    ScheduleRan { name: String, at: WallTime, result: RunResult },
    /// A new version of a template was stored.
    TemplatePut { name: String, version: u32, by: Caller },
    /// A template was removed.
    TemplateRemoved { name: String, by: Caller },
    /// A user or an administrator got a name. This and all later variants need at least feature level 4.
    UserRenamed { user: crate::model::ids::UserId, name: String, by: Caller },
    /// The list of users whose jobs may use a secret was changed.
    SecretUsersSet { name: String, by: Caller },
    /// The cluster's rights were changed.
    RightsSet { rights: crate::model::access::Rights, by: Caller },
    /// The last job of a pipeline has ended. Needs feature level 5.
    PipelineEnded { pipeline: PipelineId, result: RunEnd },
    /// A job's timeout, resources or `max_parallel` were changed. Needs feature level 7.
    JobUpdated { job: JobId, by: Caller },
}

/// Why an attempt ended, in short. The job's row has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// The process exited with this code.
    Exited(i32),
    /// This signal ended the process.
    Signaled(i32),
    /// See [`Reason::OutOfMemory`].
    OutOfMemory,
    /// See [`Reason::WorkerLost`].
    WorkerLost,
    /// See [`Reason::NotProvisioned`].
    NotProvisioned,
    /// See [`Reason::Cancelled`].
    Cancelled,
    /// See [`Reason::Timeout`].
    Timeout,
    /// See [`Reason::CouldNotStart`].
    CouldNotStart(StartFailure),
    /// See [`Reason::Evicted`].
    Evicted(Eviction),
    /// See [`Reason::Skipped`]. The flag is `true` if an upstream job has failed. Needs feature level 3.
    Skipped(bool),
    /// See [`Reason::OutputsMissing`]. Needs feature level 4.
    OutputsMissing,
    /// See [`Reason::SecretUnavailable`]. Needs feature level 4.
    SecretUnavailable,
    /// See [`Reason::Marked`]. Needs feature level 8.
    Marked(Caller),
}

impl From<&Reason> for EndReason {
    fn from(reason: &Reason) -> Self {
        match reason {
            Reason::Exited { code } | Reason::ExitedAfterKill { code } => Self::Exited(*code),
            Reason::Signaled { signal } => Self::Signaled(*signal),
            Reason::OutOfMemory => Self::OutOfMemory,
            Reason::WorkerLost { .. } => Self::WorkerLost,
            Reason::NotProvisioned { .. } => Self::NotProvisioned,
            Reason::Cancelled { .. } => Self::Cancelled,
            Reason::Timeout { .. } => Self::Timeout,
            Reason::CouldNotStart { cause, .. } => Self::CouldNotStart(*cause),
            Reason::Evicted { eviction, .. } => Self::Evicted(*eviction),
            Reason::Skipped { failed } => Self::Skipped(failed.is_some()),
            Reason::OutputsMissing { .. } => Self::OutputsMissing,
            Reason::SecretUnavailable { .. } => Self::SecretUnavailable,
            Reason::Marked { by, .. } => Self::Marked(*by),
        }
    }
}

impl Event {
    /// The job that the event is about.
    pub fn job(&self) -> Option<JobId> {
        match self {
            Self::JobSubmitted { job, .. }
            | Self::JobScheduled { job, .. }
            | Self::JobStarted { job, .. }
            | Self::JobCancelRequested { job, .. }
            | Self::AttemptLost { job, .. }
            | Self::JobRequeued { job, .. }
            | Self::JobPreempted { job, .. }
            | Self::SecretUsed { job, .. }
            | Self::JobHeld { job, .. }
            | Self::JobReleased { job, .. }
            | Self::PriorityChanged { job, .. }
            | Self::JobUpdated { job, .. }
            | Self::JobEnded { job, .. } => Some(*job),
            _ => None,
        }
    }

    /// The worker that the event is about.
    pub fn worker(&self) -> Option<WorkerId> {
        match self {
            Self::JobScheduled { worker, .. }
            | Self::JobStarted { worker, .. }
            | Self::AttemptLost { worker, .. }
            | Self::JobRequeued { worker, .. }
            | Self::WorkerRegistered { worker, .. }
            | Self::WorkerAttached { worker, .. }
            | Self::WorkerDetached { worker }
            | Self::WorkerClosed { worker }
            | Self::WorkerDrained { worker, .. }
            | Self::WorkerDrainOverdue { worker }
            | Self::WorkerUndrained { worker, .. }
            | Self::WorkerRemoved { worker, .. }
            | Self::WorkerSetAside { worker, .. }
            | Self::WorkerSetAsideEnded { worker, .. }
            | Self::JobPreempted { worker, .. }
            | Self::SecretUsed { worker, .. }
            | Self::WorkerOrdered { worker, .. }
            | Self::WorkerProvisioningFailed { worker, .. }
            | Self::WorkerReleased { worker }
            | Self::TokenUsed { issued: Caller::Agent(worker), .. } => Some(*worker),
            Self::JobEnded { worker, .. } => *worker,
            _ => None,
        }
    }
}

/// Some of the requested events were already dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("events up to {}.{} are no longer retained", newest_dropped.index, newest_dropped.offset)]
pub struct EventsCompacted {
    /// The position of the newest dropped event. A reader that resumes after this position misses nothing.
    pub newest_dropped: EventPosition,
}
