//! The operations: what clients ask of the cluster, and what it answers.

use serde::{Deserialize, Serialize};

/// A request. The record's key is the id of the job, unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "val", rename_all = "snake_case")]
pub enum Request {
    /// Submits a job.
    Submit(Submit),
    /// Reads a job.
    Get(Get),
    /// Lists all jobs. The record has no key.
    List(Get),
    /// Cancels a job.
    Cancel,
    /// An agent reports how an attempt ended.
    Result(AttemptResult),
    /// Creates a token; the key is the token's id.
    CreateToken(CreateToken),
    /// Revokes a token; the key is the token's id.
    RevokeToken,
    /// A party enrolls with a token; the key is the token's id.
    Enroll(Enroll),
    /// Removes or revokes an identity; the key is the identity (`role/id`).
    Revoke,
    /// Any other RPC; the key is the identity of the caller (`role/id`).
    Call(Call),
    /// Changes a register; the key is the register (`kind/name`).
    Write(Change),
    /// Reads a register; the key is the register.
    Read,
}

/// The answer to a request that took effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "val", rename_all = "snake_case")]
pub enum Reply {
    /// The job is accepted.
    Submit(SubmitReply),
    /// The state of the job. Without a state, there is no such job.
    Get(JobView),
    /// All jobs.
    List(JobList),
    /// The state of the job after the cancel.
    Cancel(CancelAccepted),
    /// The result is acknowledged.
    Result,
    /// The token is created.
    CreateToken,
    /// The token is revoked.
    RevokeToken,
    /// The identity that the party got.
    Enroll(EnrollReply),
    /// The identity is removed.
    Revoke,
    /// The RPC was served.
    Call,
    /// The value of the register after the change.
    Write(RegisterValue),
    /// The value of the register.
    Read(RegisterValue),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The name of the operation, as [`Request::name`] gives it.
    pub f: String,
    /// The error code, such as `no_quorum`. Empty if the error has none.
    pub code: String,
    pub message: String,
}

/// The prefix of the payload of a job that runs the program `witness` (`bin/witness.rs`).
pub const WITNESS_PREFIX: &str = "witness ";

/// See [`Request::Submit`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Submit {
    /// A short substitute for the job's specification. Submissions of the same specification have the same payload.
    pub payload: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
    /// The submitting identity. Idempotency keys of different callers are independent. Empty stands for the identity
    /// that most clients of a run share.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub caller: String,
    /// How long the job runs, including jobs that must run before it. Absent if the job does not end by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_ms: Option<u64>,
    /// The job's dependencies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// A limit that allows one job at a time. Empty if the job names none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub limit: String,
    /// Whether the job stays out of the queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
    /// What the job needs besides one slot.
    #[serde(default, skip_serializing_if = "Capacity::is_zero")]
    pub needs: Capacity,
}

/// The resources that a job needs or a worker has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Capacity {
    /// How many jobs a worker runs at once. Ignored for jobs: each needs one slot.
    pub slots: u64,
    /// Thousandths of a CPU core.
    pub cpu_millis: u64,
    pub memory_mb: u64,
    /// A reserved worker takes only the jobs that require its label. A reserved job requires such a worker.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reserved: bool,
}

impl Capacity {
    fn is_zero(&self) -> bool {
        *self == Self::default()
    }
}

/// The options of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Get {
    /// The node answers from its own state, which may be old.
    pub stale: bool,
}

/// See [`Reply::Submit`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubmitReply {
    /// The job's id. If the idempotency key was used before, this is the id of the earlier job.
    pub job: String,
    /// Whether the job existed before this submission.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub existing: bool,
}

/// A job as a read shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobView {
    /// The job's state. Absent if there is no such job.
    #[serde(default)]
    pub state: Option<JobState>,
    /// The number of the newest attempt; 0 before the first one.
    #[serde(default)]
    pub attempt: u32,
    /// The exit code of the job's process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// All attempts, if the reader asked for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<AttemptView>,
}

/// See [`Reply::Cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelAccepted {
    /// The job's state after the request: `Cancelled`, or `Scheduled` or `Running` if an attempt has yet to stop.
    pub state: JobState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttemptView {
    /// The number of the attempt, from 1.
    pub number: u32,
    /// The log index of the entry that assigned the attempt.
    pub fence: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

/// The states of a job, with the product's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the product's states")]
pub enum JobState {
    Pending,
    Scheduled,
    Running,
    Succeeded,
    Failed,
    Cancelled,
    Timeout,
}

impl JobState {
    /// Whether a job in this state has ended.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled | Self::Timeout)
    }
}

/// See [`Reply::List`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobList {
    pub jobs: Vec<String>,
}

/// See [`Request::Result`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttemptResult {
    pub attempt: u32,
    pub fence: u64,
    /// The exit code that the agent reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
}

/// See [`Request::CreateToken`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// How many parties the token admits.
    pub uses: u32,
    /// How long the token is valid. Absent if it outlives the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// See [`Request::Enroll`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Enroll {
    /// A random value that the enrolling client repeats in each retry.
    pub nonce: String,
    pub public_key: String,
}

/// See [`Reply::Enroll`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrollReply {
    /// The identity that was issued, as `role/id`.
    pub identity: String,
}

/// See [`Request::Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Call {
    /// The name of the RPC, as `Service/Method`.
    pub rpc: String,
}

/// See [`Request::Write`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    Set(u64),
    /// Adds one to the value.
    Increment,
}

/// See [`Reply::Write`] and [`Reply::Read`]. A new register has the value 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegisterValue {
    pub value: u64,
}

impl Request {
    /// The field `f` of a record.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Submit(_) => "submit",
            Self::Get(_) => "get",
            Self::List(_) => "list",
            Self::Cancel => "cancel",
            Self::Result(_) => "result",
            Self::CreateToken(_) => "create_token",
            Self::RevokeToken => "revoke_token",
            Self::Enroll(_) => "enroll",
            Self::Revoke => "revoke",
            Self::Call(_) => "call",
            Self::Write(_) => "write",
            Self::Read => "read",
        }
    }
}

impl Reply {
    /// The field `f` of a record.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Submit(_) => "submit",
            Self::Get(_) => "get",
            Self::List(_) => "list",
            Self::Cancel(_) => "cancel",
            Self::Result => "result",
            Self::CreateToken => "create_token",
            Self::RevokeToken => "revoke_token",
            Self::Enroll(_) => "enroll",
            Self::Revoke => "revoke",
            Self::Call => "call",
            Self::Write(_) => "write",
            Self::Read(_) => "read",
        }
    }
}
