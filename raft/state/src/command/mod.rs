//! The commands: everything that can change the state. Variants of [`Command`] are stored by their position, so a new
//! command goes to the end.

mod access;
mod cas;
pub mod fields;
mod gpus;
mod jobs;
pub mod level;
mod members;
mod once;
mod parts;
mod pipelines;
mod providers;
mod retention;
mod scheduler;
mod schedules;
mod secrets;
mod submit;
pub mod validate;
mod workers;

use serde::{Deserialize, Serialize};

use crate::format::{
    codec::{CodecError, decode, encode},
    extensions::Extensions,
};
use crate::model::{
    files::{BundleInfo, Digest},
    flapping::SetAsideChange,
    gang::Assignment,
    ids::{
        AttemptRef, Caller, JobId, KeyId, Millis, NodeId, PipelineId, SecretId, TokenId, UserId, WallTime, WorkerId,
    },
    job::{LogEnd, Reason},
    notification::DeliveryResult,
    provider::{Failure, Phase, ProviderState, ProvisionedWorker},
    registry::SessionRef,
    score::{Choice, WeightsChange},
};

pub use access::{AccessCommand, CreateKey, UsersChange};
pub use cas::{AddCa, CaChange};
pub use gpus::GpuCommand;
pub use jobs::{Clearance, MarkJob, PutLimit, RemoveByName, SetPriority, UpdateJob};
pub use members::{CreateToken, Init, NodeHello, ReplaceNode, RetireNode, UseToken};
pub use once::Once;
pub use parts::PartsCommand;
pub use pipelines::{CreatePipeline, StartJob, StartPipeline};
pub use providers::{OrderWorker, PutPool, PutProvider, SaveServiceOutput};
pub use retention::RetentionCommand;
pub use scheduler::{SaveShares, SchedulerChange};
pub use schedules::{FireSchedule, PauseSchedule, PutSchedule, PutTemplate, ScheduleFired, SettleRuns};
pub use secrets::{AddSecretsKey, LinkSecret, PutSecret, Reseal};
pub use submit::{AddEntries, Submission, SubmitJob, SubmitWithOptions};
pub use workers::{
    DrainWithOptions, DrainWorker, JobFinished, LogPartLocation, OpenSession, SaveCheckpoint, SaveHistory,
};

/// Maximum size in memory of a decoded batch of commands. A log entry carries at most about 1 MiB of commands, plus one
/// submission of up to 1 MiB. The rest allows for the overhead of the decoded structures.
const MAX_BATCH: usize = 64 * 1024 * 1024;

/// A change of the state. The proposer puts ids, nonces and random choices into the command, so that every node applies
/// the same values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster: creates the cluster, its CA and its first member (node 1).
    Init(Init),
    /// A node reports its address and version after a start. Reports with an older start counter are ignored.
    NodeHello(NodeHello),
    /// Removes a member permanently. The reconcile loop then removes the node from the Raft membership.
    RemoveNode {
        node: NodeId,
    },
    /// Raises the feature level of the cluster: every member can now read commands of this level.
    SetFeatureLevel {
        level: u32,
    },
    CreateToken(CreateToken),
    RevokeToken {
        token: TokenId,
    },
    /// Enrolls a node, an agent or a user with a token.
    UseToken(UseToken),

    /// Submits a job and puts it in the queue.
    SubmitJob(Box<SubmitJob>),
    CancelJob {
        job: JobId,
        /// At most 256 bytes.
        reason: String,
    },
    /// Removes finished jobs (retention).
    RemoveJobs {
        /// The jobs. Jobs that are unknown or have not ended are skipped.
        jobs: Vec<JobId>,
    },

    /// The scheduler's decision to run a job on a worker. `apply` checks the job's state, the session and the capacity
    /// again.
    Assign {
        /// The job. Its next attempt must be `attempt`.
        job: JobId,
        /// The number of the attempt, starting at 1.
        attempt: u32,
        /// The worker and its session.
        on: SessionRef,
        /// Sequence number of a confirmed heartbeat of the session.
        heartbeat: u64,
        /// Why the scheduler chose this worker.
        choice: Choice,
    },
    /// The leader reports that an attempt's lease has expired.
    AttemptLost {
        attempt: AttemptRef,
    },
    /// The leader reports that an attempt should have timed out long ago.
    AttemptOverdue {
        attempt: AttemptRef,
    },

    /// A new agent process takes over its worker.
    OpenSession(Box<OpenSession>),
    /// The worker's stream is now connected to this gateway. Older stream numbers are refused.
    AttachWorker {
        /// The worker and its session.
        worker: SessionRef,
        /// The number of the stream. It grows within the session.
        stream: u64,
        /// The node that the stream is connected to.
        gateway: NodeId,
    },
    /// The worker's stream broke. Refused if a newer stream is attached.
    DetachWorker {
        /// The worker and its session.
        worker: SessionRef,
        /// The number of the stream.
        stream: u64,
    },
    /// The agent process ends its session permanently.
    CloseSession {
        /// The worker and its session.
        worker: SessionRef,
    },
    /// The process of an attempt has started.
    JobStarted {
        attempt: AttemptRef,
        /// The reporting session.
        by: SessionRef,
        /// Where the attempt's log is, if there is any output yet.
        part: Option<LogPartLocation>,
    },
    /// The session has not started the attempt and never will.
    JobDeclined {
        attempt: AttemptRef,
        /// The reporting session.
        by: SessionRef,
        /// The reason given by the agent.
        reason: String,
    },
    JobResult {
        attempt: AttemptRef,
        /// The reporting session.
        by: SessionRef,
        /// How the attempt ended.
        reason: Reason,
        /// The totals against which the complete log is verified.
        log: LogEnd,
        /// Where the attempt's log is, unless an earlier command said so.
        part: Option<LogPartLocation>,
    },
    /// Records where another part of an attempt's log is. Accepted for ended attempts too.
    PlaceLog {
        attempt: AttemptRef,
        /// Where this part of the log is.
        part: LogPartLocation,
    },
    /// Drains a worker: it gets no new jobs until [`Command::UndrainWorker`]. Replaces an earlier drain, unless the
    /// nonce is the same.
    DrainWorker(DrainWorker),
    /// The leader reports that the deadline of a drain has passed.
    DrainOverdue {
        worker: WorkerId,
        nonce: u128,
    },
    /// The worker gets jobs again, whether it was drained or set aside. Evictions in progress are not undone.
    UndrainWorker {
        worker: WorkerId,
    },
    /// Removes a worker permanently. Its identity is revoked, and its key cannot be registered again.
    RemoveWorker {
        worker: WorkerId,
        /// Remove the worker even if it has live attempts. This does not end them: their leases are no longer extended,
        /// and they end when the leases expire.
        force: bool,
    },

    /// Changes the scheduler's scoring weights, and its policy for flapping workers.
    ConfigureScheduler {
        /// The weights that change.
        weights: WeightsChange,
        /// The values of the set-aside policy that change.
        set_aside: SetAsideChange,
    },
    /// Runs an ended job again. This creates a new job with the same spec, because a terminal state never changes.
    RetryJob {
        /// The id of the new job, generated by the client.
        job: JobId,
        /// The job to run again. It has ended without success.
        of: JobId,
    },
    /// The scheduler's decision to end an attempt for a job of higher priority. `apply` checks the priorities and the
    /// budget again.
    Preempt {
        attempt: AttemptRef,
        /// The job that needs the capacity.
        for_job: JobId,
    },
    /// Creates a secret, or a new version of a secret.
    PutSecret(Box<PutSecret>),
    RemoveSecret {
        /// The id of its newest version.
        secret: SecretId,
    },
    /// The leader reports that the period in which a flapping worker gets no jobs is over.
    SetAsideOver {
        worker: WorkerId,
    },
    /// A member may have lost Raft votes and log entries, so it continues under a new id. The old id is revoked at
    /// once. In the Raft membership, the new id replaces the old one after it has caught up.
    ReplaceNode(ReplaceNode),
    /// All other members are permanently lost, and this member continues alone with the data that it has. This command
    /// is never proposed: an operator has it applied to the state of a node that is not running.
    Recover {
        /// The member that continues.
        survivor: NodeId,
    },
    /// Revokes a user or an administrator, and the tokens that this user created. The last administrator cannot be
    /// revoked. Needs feature level 2.
    RevokeUser {
        user: UserId,
        extensions: Extensions,
    },
    /// The session has not started the attempt and never will, because its worker lacks something that every job needs,
    /// such as disk space. This costs the job no retry. Needs feature level 2.
    JobRejected {
        attempt: AttemptRef,
        /// The reporting session.
        by: SessionRef,
        extensions: Extensions,
    },

    /// Adds a provider, or replaces its settings. This and all later commands need at least feature level 2.
    PutProvider(Box<PutProvider>),
    /// Sets whether a provider may provision workers.
    SetProviderState {
        provider: String,
        state: ProviderState,
        extensions: Extensions,
    },
    /// The node that drives a provider reports that its engine has failed, or works again.
    ProviderHealth {
        provider: String,
        /// The kind of failure and the engine's error message; `None`: the engine works.
        failed: Option<(Failure, String)>,
        extensions: Extensions<fields::ProviderHealth>,
    },
    /// Removes a provider that no pool uses.
    RemoveProvider {
        provider: String,
        extensions: Extensions,
    },
    /// Adds a pool, or changes it.
    PutPool(Box<PutPool>),
    /// Removes a pool. Its workers are released when they are idle.
    RemovePool {
        pool: String,
        extensions: Extensions,
    },
    /// The leader orders a worker. Nothing is created before this command is committed.
    OrderWorker(Box<OrderWorker>),
    /// The node that drives a provider reports the provisioning phase of a worker.
    WorkerProgress {
        worker: WorkerId,
        /// Pulling, Created, Started or Failed.
        phase: Phase,
        /// The engine's own id of the worker, once it is known.
        engine_id: Option<String>,
        /// May hold a [`ProvisionedWorker::MESSAGE`]. An empty message clears the previous one.
        extensions: Extensions<ProvisionedWorker>,
    },
    /// The engine has confirmed that a worker's agent has exited, so its attempts have ended too.
    WorkerExited {
        worker: WorkerId,
        /// The engine's description of the exit.
        message: String,
        extensions: Extensions<fields::WorkerExited>,
    },
    /// The worker gets no more jobs, and its provider deletes it. Refused while the worker has live attempts, unless
    /// [`Self::DRAIN`] is set.
    ReleaseWorker {
        worker: WorkerId,
        extensions: Extensions<fields::ReleaseWorker>,
    },
    /// The provider has deleted all of a worker's resources from its engine.
    WorkerGone {
        worker: WorkerId,
        extensions: Extensions,
    },
    /// Fails jobs for which no worker can be provisioned, or that have not started in time.
    FailJobs {
        /// Jobs that no longer wait are skipped.
        jobs: Vec<JobId>,
        /// The reason that users see.
        message: String,
        extensions: Extensions<fields::FailJobs>,
    },

    /// Creates a pipeline without jobs.
    CreatePipeline(Box<CreatePipeline>),
    /// Cancels a pipeline and up to 1,000 of its jobs. A larger pipeline needs the command repeated until it changes
    /// nothing.
    CancelPipeline {
        pipeline: PipelineId,
        /// At most 256 bytes.
        reason: String,
        extensions: Extensions<fields::CancelPipeline>,
    },
    /// Removes pipelines with their jobs (retention), at most 1,000 jobs at once. Pipelines with jobs that have not
    /// ended are skipped.
    RemovePipelines {
        pipelines: Vec<PipelineId>,
        extensions: Extensions,
    },
    /// Submits a job with options, such as a pipeline, a hold, dependencies or tasks.
    SubmitWithOptions(Box<SubmitWithOptions>),
    /// Takes a pending job out of the queue until it is started.
    HoldJob {
        job: JobId,
        extensions: Extensions,
    },
    /// Starts a held job: it enters the queue. Can also run an ended job again.
    StartJob(Box<StartJob>),
    /// Creates an API key for the caller.
    CreateKey(Box<CreateKey>),
    /// Revokes an API key. The caller is its owner or an administrator.
    RevokeKey {
        key: KeyId,
        extensions: Extensions<fields::RevokeKey>,
    },
    /// The scheduler's decision to assign a short job before its worker has free capacity. The agent starts the attempt
    /// as soon as others have ended. `apply` checks the same as for [`Command::Assign`], except that the job only has
    /// to fit the worker's total capacity, and that the number of waiting attempts is limited.
    AssignAhead {
        /// The job. Its next attempt must be `attempt`.
        job: JobId,
        /// The number of the attempt, starting at 1.
        attempt: u32,
        /// The worker and its session.
        on: SessionRef,
        /// Sequence number of a confirmed heartbeat of the session.
        heartbeat: u64,
        /// Why the scheduler chose this worker.
        choice: Choice,
        extensions: Extensions,
    },
    /// The session returns an attempt that it has not started, because no capacity became free in time or a secret was
    /// unavailable.
    JobReturned {
        attempt: AttemptRef,
        /// The session that owned the attempt.
        by: SessionRef,
        extensions: Extensions<fields::JobReturned>,
    },
    /// A member lost its disk and has joined again at the same address. Its old id is removed. Level 3, like all
    /// commands below.
    RetireNode(RetireNode),
    /// The scheduler's decision to run the next task of an array on a worker. `apply` chooses the task, creates its
    /// job, and does the checks of [`Command::Assign`] or, if `ahead`, of [`Command::AssignAhead`].
    StartTask {
        /// The job of the array.
        array: JobId,
        /// The worker and its session.
        on: SessionRef,
        /// Sequence number of a confirmed heartbeat of the session.
        heartbeat: u64,
        /// Why the scheduler chose this worker.
        choice: Choice,
        /// Whether the task is assigned before the worker has free capacity.
        ahead: bool,
        extensions: Extensions,
    },
    /// Cancels the next 1,000 tasks of a stopped array.
    CancelTasks {
        /// The job of the array.
        array: JobId,
        extensions: Extensions<fields::CancelTasks>,
    },
    /// Appends entries, the input strings of tasks, to an array.
    AddEntries(Box<AddEntries>),
    /// Starts a pipeline with a file, after all its jobs have been submitted.
    StartPipeline(Box<StartPipeline>),
    /// Resolves up to 1,000 dependencies whose upstream jobs have ended, so that the waiting jobs can be queued or
    /// skipped.
    SettleDependencies {
        extensions: Extensions<fields::SettleDependencies>,
    },
    /// A [`Command::JobResult`] with values for dependents, outputs or usage.
    JobFinished(Box<JobFinished>),
    /// Sets a limit, or changes it.
    PutLimit(Box<PutLimit>),
    /// Resets a limit to its default.
    RemoveLimit(RemoveByName),
    SetPriority(SetPriority),
    /// Adds a schedule, or replaces it.
    PutSchedule(Box<PutSchedule>),
    RemoveSchedule(RemoveByName),
    /// Pauses or resumes a schedule.
    PauseSchedule(PauseSchedule),
    /// The leader reports that a schedule is due, and when it is due next.
    FireSchedule(Box<FireSchedule>),
    /// Records the result of submitting a schedule's run.
    ScheduleFired(Box<ScheduleFired>),
    /// Adds a version of a template.
    PutTemplate(Box<PutTemplate>),
    /// Removes a template with all versions.
    RemoveTemplate(RemoveByName),

    /// The leader reports the current time by the wall clocks of a majority of nodes. It does so when a job's start
    /// time has come ([`crate::start_time`]), when [`crate::usage`] needs the time, or when the log's stamps lag
    /// behind. Needs feature level 4.
    ReachTime {
        now: WallTime,
        extensions: Extensions<fields::ReachTime>,
    },
    /// Copies the results of a schedule's ended runs into the schedule's row. This and all later commands need at least
    /// feature level 4.
    SettleRuns(SettleRuns),

    /// Records an uploaded bundle, which is kept for a day unless a job uses it. If the bundle is already known, the
    /// day starts again and `holders` are added to its holders.
    AddBundle {
        info: BundleInfo,
        /// The members that store the bundle durably. The list may be empty only if the state already knows a member
        /// that holds the bundle.
        holders: Vec<NodeId>,
        extensions: Extensions<fields::AddBundle>,
    },
    /// A member has received or lost copies of bundles. At most 1,000 of each; unknown bundles are skipped.
    PlaceBundles {
        node: NodeId,
        added: Vec<Digest>,
        lost: Vec<Digest>,
        extensions: Extensions,
    },
    /// Deletes the next 1,000 rows of unused bundles and outputs (retention). `apply` chooses them.
    RemoveFiles {
        extensions: Extensions,
    },
    /// An attempt's processes have ended, but its outputs are still being uploaded. From now on the attempt does not
    /// time out, and is neither preempted nor evicted by a drain.
    ProcessEnded {
        attempt: AttemptRef,
        /// The reporting session.
        by: SessionRef,
        extensions: Extensions,
    },
    /// Records that all jobs up to this end time and id are archived.
    MarkArchived {
        /// Identifies the archive's location, or is 0 if there is no archive. If the location changes, the recorded
        /// progress is reset.
        place: u64,
        through: (Millis, JobId),
        extensions: Extensions,
    },
    /// Adds, uses or removes a CA.
    ChangeCa(Box<CaChange>),
    /// Changes users, teams, the users of a secret, or the cluster's rights.
    Access(Box<AccessCommand>),
    /// Rotates the secrets key.
    AddSecretsKey(Box<AddSecretsKey>),
    /// The leader has sealed a secret or the private key of a CA with the newest secrets key.
    Reseal(Box<Reseal>),
    /// As [`Command::PutSecret`], for a secret whose value is in a secret source.
    LinkSecret(Box<LinkSecret>),
    Retention(Box<RetentionCommand>),
    /// The scheduler's decision to run all members of a gang. `apply` does the checks of [`Command::Assign`] for each
    /// member, and assigns all or none. Needs feature level 5.
    StartRound {
        gang: JobId,
        /// The number of each member's attempt.
        round: u32,
        /// Ordered by rank.
        members: Vec<Assignment>,
        extensions: Extensions,
    },
    /// [`Command::ConfigureScheduler`] with further settings. Needs feature level 6.
    ChangeScheduler(Box<SchedulerChange>),
    /// The leader has delivered a notification, or has given up on it. Needs feature level 7.
    RemoveNotification {
        number: u64,
        result: DeliveryResult,
        extensions: Extensions,
    },
    /// Records a checkpoint of a live attempt and frees the oldest, or records why a save has failed. Needs feature
    /// level 7.
    SaveCheckpoint(Box<SaveCheckpoint>),
    /// Needs feature level 7.
    UpdateJob(Box<UpdateJob>),
    /// An administrator's [`Command::DrainWorker`] with a time or a reason. Needs feature level 7.
    DrainWithOptions(Box<DrainWithOptions>),
    /// Gives an unstarted task its job, which other commands can then name. The task still starts in its turn
    /// ([`crate::array`]). Needs feature level 8.
    PrepareTask {
        array: JobId,
        number: u32,
        extensions: Extensions,
    },
    /// Applies an unsafe command, unless it was accepted before under the same id ([`crate::request`]). Needs feature
    /// level 8.
    Once(Box<Once>),
    /// Ends a held or waiting job without running it ([`crate::mark`]). Needs feature level 8.
    MarkJob(Box<MarkJob>),
    /// Records the usage history of an attempt ([`crate::history`]). Needs feature level 8.
    SaveHistory(Box<SaveHistory>),
    /// Records the last output of a worker's services ([`crate::service`]). Needs feature level 8.
    SaveServiceOutput(Box<SaveServiceOutput>),
    /// Reports, drains or claims single GPUs ([`crate::gpus`]). Needs feature level 8.
    Gpus(Box<GpuCommand>),
    /// Stores the leader's recent usage for its successor ([`crate::shares`]). Needs feature level 8.
    SaveShares(Box<SaveShares>),
    /// Stores, joins or releases parts of bundles ([`crate::parts`]). Needs feature level 8.
    Parts(Box<PartsCommand>),
    /// Returns `selector`, so that [`Command::Once`] keeps it for the later tries of a request ([`crate::request`]).
    /// Needs feature level 9.
    PinSelector {
        selector: String,
        extensions: Extensions<fields::PinSelector>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The party that asks for the command. `apply` checks that it is not revoked and may propose this command.
    pub caller: Caller,
    pub command: Command,
}

/// Encodes a batch of commands, in order. A log entry holds one batch.
pub fn encode_batch(batch: &[Envelope]) -> Vec<u8> {
    encode(batch)
}

/// Decodes the bytes of [`encode_batch`].
///
/// # Errors
/// If the bytes are not a batch. If this happens for a committed log entry, the node stops; it never skips the entry.
pub fn decode_batch(bytes: &[u8]) -> Result<Vec<Envelope>, CodecError> {
    decode::<_, MAX_BATCH>(bytes)
}
