//! The stored description of a job. Version 1 has fields for everything that the design names, so that later features
//! do not change the format.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    format::codec::{CodecError, append, decode, encode},
    model::{captured, ids::JobId},
};

/// Maximum size in memory of a decoded body. It is above that of any spec that passes validation.
const MAX_BODY: usize = 8 * 1024 * 1024;

/// The feature level of [`Execution::captured`].
pub const CAPTURE_LEVEL: u32 = 6;

/// The spec of a job. The fields that the scheduler reads are stored directly. [`Execution`], which only the agent
/// needs, is an encoded body; the node moves a large body to a payload file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The job's name, at most 128 bytes. It must not be `last` or a full job id, because commands would read such a
    /// name as a reference to another job.
    pub name: Option<String>,
    /// Jobs with a higher priority go first.
    pub priority: i32,
    /// What an attempt needs in addition to a slot.
    pub resources: Resources,
    /// Free text for selecting jobs, at most 64 pairs.
    pub labels: BTreeMap<String, String>,
    /// Timeout in milliseconds, counted from the start of the process.
    pub timeout_ms: Option<u64>,
    /// The length of the lease (`docs/internals/leases.md`), at least 5,000 ms.
    pub lost_after_ms: u64,
    /// Time between SIGTERM and SIGKILL, in milliseconds.
    pub grace_period_ms: u64,
    /// Retry budgets and backoff.
    pub retry: Retry,
    /// What happens when the agent's disk buffer for unsent output (its spool) is full.
    pub output_policy: OutputPolicy,
    /// Whether an attempt of this job may be ended for a job of higher priority.
    pub preemptible: bool,
    /// Rarely used fields. Boxed, because a million specs must fit into memory.
    pub extras: Option<Box<Extras>>,
    /// The encoded [`Execution`].
    pub body: Body,
}

/// Defaults for fields that a submission leaves out.
pub mod defaults {
    /// Length of the lease: two minutes.
    pub const LOST_AFTER_MS: u64 = 120_000;
    /// The shortest lease that heartbeats can keep alive.
    pub const MIN_LOST_AFTER_MS: u64 = 5_000;
    /// Time between SIGTERM and SIGKILL: ten seconds.
    pub const GRACE_PERIOD_MS: u64 = 10_000;
    /// Retries for attempts that the infrastructure lost.
    pub const INFRASTRUCTURE_RETRIES: u32 = 3;
    /// How often a preemptible job may be preempted.
    pub const PREEMPTIONS: u32 = 3;
    pub const BACKOFF_INITIAL_MS: u64 = 1_000;
    pub const BACKOFF_MAX_MS: u64 = 60_000;
}

/// Where the encoded [`Execution`] is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// In the spec's row.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// In a payload file that is named by its digest.
    Payload {
        /// SHA-256 of the bytes.
        digest: [u8; 32],
        len: u64,
    },
}

impl Default for Body {
    fn default() -> Self {
        Self::Inline(Vec::new())
    }
}

/// What the agent executes. The scheduler does not read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Execution {
    pub action: Action,
    /// Variables that are added to the clean environment.
    pub env: BTreeMap<String, String>,
    /// An absolute path; `None`: the attempt's private directory.
    pub working_directory: Option<String>,
    /// The variables in `env` that were captured from the submitter's environment. Only the job's owner may read their
    /// values. If there are any, their [list](captured) is appended to the encoded body, and the job has
    /// [`crate::pipeline::JobOptions::CAPTURED`].
    #[serde(skip)]
    pub captured: BTreeSet<String>,
}

/// How the process is started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// A program, executed without a shell.
    Exec {
        /// The program, looked up in PATH.
        cmd: String,
        /// The arguments, passed unchanged.
        args: Vec<String>,
    },
    /// A script, written to a file and executed.
    Script {
        /// An absolute path; `None`: `/bin/bash` with `set -euo pipefail`.
        interpreter: Option<String>,
        content: String,
    },
}

/// The resources that one attempt needs in addition to a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// CPU in thousandths of a core.
    pub cpu_millis: u64,
    /// Memory in MiB.
    pub memory_mb: u64,
    /// Disk space in MiB.
    pub storage_mb: u64,
    pub gpu: u32,
    /// For example `x86_64`.
    pub architecture: Option<String>,
}

/// Retry budgets and backoff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    pub infrastructure: u32,
    pub failure: u32,
    /// Exit codes that use the `failure` budget. If empty, every exit code but 0 does.
    pub exit_codes: Vec<i32>,
    pub timeout: u32,
    /// How often a preemptible job may be preempted.
    pub preemption: u32,
    pub backoff_initial_ms: u64,
    pub backoff_max_ms: u64,
    /// Maximum number of attempts in total; 0: no maximum.
    pub max_attempts: u32,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            infrastructure: defaults::INFRASTRUCTURE_RETRIES,
            failure: 0,
            exit_codes: Vec::new(),
            timeout: 0,
            preemption: defaults::PREEMPTIONS,
            backoff_initial_ms: defaults::BACKOFF_INITIAL_MS,
            backoff_max_ms: defaults::BACKOFF_MAX_MS,
            max_attempts: 0,
        }
    }
}

/// What happens to a job's output when the agent's spool is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputPolicy {
    /// The job blocks until the spool has space again.
    #[default]
    Block,
    /// Lines are dropped and counted in a gap record.
    Drop,
}

/// Rarely used parts of a spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// Constraints that the worker must meet.
    pub constraints: Vec<Constraint>,
    /// Constraints that the worker should meet.
    pub preferences: Vec<Preference>,
    /// Jobs that must have succeeded before this job starts.
    pub depends_on: Vec<JobId>,
    /// Makes the job an array of equal jobs.
    pub array: Option<Array>,
    pub image: Option<String>,
    /// Secrets that the job is given, by name. A spec never holds their values.
    pub secrets: Vec<SecretRef>,
    /// The user that runs the process.
    pub user: Option<String>,
}

/// `attribute operator value`, for example `label.zone = a`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    /// `label.<key>`, `architecture`, `kernel`, `hostname`, `provider`, `region`.
    pub attribute: String,
    /// `=`, `!=`, `in`, `not_in`, `exists`, `not_exists`, `<`, `<=`, `>`, `>=`.
    pub operator: String,
    /// The right-hand side.
    pub value: String,
}

/// A constraint with a weight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preference {
    pub constraint: Constraint,
    /// The importance of this preference, relative to the job's other preferences. A negative weight avoids workers
    /// that meet the constraint.
    pub weight: i32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    /// Number of elements.
    pub count: u32,
    /// Number of elements that may run at once; 0: no maximum.
    pub max_parallel: u32,
}

/// A secret that a job is given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRef {
    pub name: String,
    /// The environment variable that holds the value. If `None`, the value is passed as JSON on stdin.
    pub env: Option<String>,
}

/// Encodes an [`Execution`], the body of a spec.
pub fn encode_execution(execution: &Execution) -> Vec<u8> {
    let mut bytes = encode(execution);
    if !execution.captured.is_empty() {
        append(&mut bytes, &captured::list(&execution.captured, &execution.env));
    }

    // These bytes stay in memory for a long time, so release the spare capacity.
    bytes.shrink_to_fit();
    bytes
}

/// Decodes the bytes of [`encode_execution`].
///
/// # Errors
/// If the bytes are not an encoded [`Execution`].
pub fn decode_execution(bytes: &[u8]) -> Result<Execution, CodecError> {
    match decode::<_, MAX_BODY>(bytes) {
        // Bytes after the `Execution` are the optional list of captured variables. Decode again, including the list.
        Err(CodecError::Trailing(_)) => {
            let (execution, list) = decode::<(Execution, Vec<String>), MAX_BODY>(bytes)?;
            Ok(Execution { captured: captured::names(&list, &execution.env), ..execution })
        }
        plain => plain,
    }
}
