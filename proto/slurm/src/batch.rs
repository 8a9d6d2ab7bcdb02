//! The description of a batch job that `sbatch` passes to the agent.
//!
//! The job's command is the user's script. The variable [`VARIABLE`] holds a [`Batch`], and makes the agent run the
//! script as Slurm would. `sbatch` sets the `SLURM_*` variables that are the same on every worker, and the agent sets
//! the others.

use serde::{Deserialize, Serialize};

use crate::values::WarningSignal;

/// The environment variable that holds a [`Batch`], as JSON.
pub const VARIABLE: &str = "HODEI_SLURM_BATCH";
/// As [`VARIABLE`], for the job of an `srun` with one task. The job's command is that task, and keeps its own streams,
/// variables and exit status. An agent before 0.7 ignores this variable, so the task runs there without steps.
pub const TASK_VARIABLE: &str = "HODEI_SLURM_TASK";
/// The variable in which `srun --jobid` passes the caller's environment to the job's `srun`, as a JSON object.
pub const CALLER_VARIABLE: &str = "HODEI_SLURM_CALLER";
/// The variable in which `hodei-node` passes its path to a job's command, which may have to call it back.
pub const CLIENT_VARIABLE: &str = "HODEI_SLURM_CLIENT";
/// The variable that names a directory inside a batch job. Its `bin` has the job's own `srun` and other commands.
pub const DIRECTORY_VARIABLE: &str = "HODEI_SLURM_DIR";
/// The file in which a Slurm command inside a batch job records that Hodei cannot do what it was asked. If the file
/// exists when the script exits, the job fails. It lies in the directory that [`DIRECTORY_VARIABLE`] names.
pub const REFUSED_FILE: &str = "refused";
/// The job value that holds the uid of a job that has cancelled itself. Such a job needs no identity, so the cluster
/// sees only a failure with the exit code of SIGTERM.
pub const CANCELLED_BY_VALUE: &str = "slurm.cancelled_by";
/// The lowest agent version (label `hodei.agent`) that supports [`VARIABLE`].
pub const AGENT_VERSION: u32 = 5;
/// The lowest agent version that gives terminals to scripts and tasks, and input to a job on several machines.
pub const INTERACTIVE_AGENT_VERSION: u32 = 6;
/// The lowest agent version that makes a step an MPI world.
pub const MPI_AGENT_VERSION: u32 = 6;
/// The exit code with which a job asks for another attempt, after `scontrol requeue`.
pub const REQUEUE_CODE: i32 = 213;
/// The time between SIGTERM and SIGKILL when a batch job is stopped. This is Slurm's default `KillWait`.
pub const GRACE_SECONDS: u64 = 30;

/// The settings of a batch job. They are stored in jobs, so a field can be added, but neither renamed nor removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    /// The script's path, as it was typed.
    pub source: String,
    #[serde(skip_serializing_if = "is_default")]
    pub arguments: Vec<String>,
    /// The pattern of the file for stdout.
    pub output: String,
    /// The pattern of the file for stderr. `None`: the same file as stdout.
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    /// The pattern of the file for stdin. `None`: no input.
    #[serde(skip_serializing_if = "is_default")]
    pub input: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub appends: bool,
    pub umask: u32,
    /// Whether the script gets a login environment instead of the submitter's.
    #[serde(skip_serializing_if = "is_default")]
    pub logs_in: bool,
    /// The variables that `--export` names. With `logs_in`, their values take precedence over those of the profile.
    #[serde(skip_serializing_if = "is_default")]
    pub exported: Vec<String>,
    /// The submitter's `TMPDIR`. A machine uses it if the job can write there.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpdir: Option<String>,
    /// The submitter's [soft limits](crate::limits). The job gets those that exceed the worker's.
    #[serde(skip_serializing_if = "is_default")]
    pub soft_limits: Vec<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_requeue: bool,
    /// The job's time limit, or 0 if it has none.
    #[serde(skip_serializing_if = "is_default")]
    pub limit_seconds: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub notice: Option<WarningSignal>,
    /// The memory on each machine that concurrent calls of `srun` divide among them. If 0, they never wait for memory.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_mb: u64,
    /// Whether the job has its workers to itself (`--exclusive`). Only the agent then knows how many cores it has.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exclusive: bool,
    /// Whether the job ends with its command's exit code, even if Hodei has refused one of Slurm's commands.
    #[serde(skip_serializing_if = "is_default")]
    pub keeps_exit_code: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Batch {
    /// The value of [`VARIABLE`].
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers can be encoded")
    }

    /// Reads the value of [`VARIABLE`].
    ///
    /// # Errors
    /// If the text is not the JSON that [`Self::encode`] writes.
    pub fn decode(text: &str) -> serde_json::Result<Self> {
        serde_json::from_str(text)
    }
}
