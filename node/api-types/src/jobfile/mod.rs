//! Job files: a job's spec as a user writes it, in TOML, YAML or JSON.
//!
//! All formats have the same fields, those of [`JobFile`]. [`parse`] detects the format from the content. An error
//! names the path of the invalid field and what was expected there, before anything is sent.
//!
//! Each flag of `job submit` has a key of its name. Some of those stand for another field ([`flag_keys`]), and some are
//! only for the command line ([`local`]).
//!
//! The [`schema`] is generated from the same definitions. Their doc comments are the descriptions in
//! `docs/job-schema.json`: if you change one, regenerate that file with `hodei-node job schema`.

use std::{collections::BTreeMap, path::PathBuf};

use hodei_proto::v1;
use hodei_state::{notification::NOTIFICATIONS_LEVEL, provider::Pool, validate::InvalidField};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de};

use self::flag_values::{ExitCodes, Pairs, Repeated, SizeWithUnit, Start, Tasks};
use crate::convert::{from_proto::FieldError, notifications};

pub mod array;
mod constraint;
pub mod encoding;
pub mod env_file;
mod files;
pub(crate) mod flag_keys;
pub(crate) mod flag_values;
mod gpus;
pub(crate) mod hidden;
mod instant;
mod local;
mod notify;
pub(crate) mod read;
mod scalar;
pub mod schema;
mod services;
pub(crate) mod suggest;
pub(crate) mod unique;
pub mod units;
mod yaml;

pub use array::{Array, Ids};
pub use files::{Input, Output};
pub use flag_keys::{FLAG_KEYS_LEVEL, Spelling};
pub use gpus::Gpus;
pub use instant::Instant;
pub use local::{LocalKeys, parse_local};
pub use notify::Notify;
pub use read::{parse, parse_stored};
pub use scalar::Texts;
pub use scalar::{Cores, Duration, Size};
pub use services::{NamedService, Service};

/// The feature level from which all nodes know the keys `pool`, `team`, `keep_on_failure`, `warm`, `setup_timeout` and
/// `machines`.
const LATER_KEYS_LEVEL: u32 = 5;

/// The rules by which a file is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// For new input.
    Current,
    /// For pipeline files that release 0.3.0 has stored. YAML numbers are normalized (`3.10` becomes `3.1`), and a
    /// condition that the current grammar rejects is treated as a comparison of two strings.
    Legacy,
}

/// An error in a job or pipeline file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobFileError {
    /// A field is invalid.
    #[error("{field}: {problem}")]
    Field {
        /// Its path, for example `resources.cpu_cores`.
        field: String,
        /// What was found and what was expected.
        problem: String,
    },
    /// The file is not valid TOML, YAML or JSON.
    #[error("{0}")]
    Syntax(String),
}

impl JobFileError {
    pub(crate) fn field(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Field { field: field.into(), problem: problem.into() }
    }

    /// Replaces the list of all known keys by the one that is similar to an unknown key, if there is one.
    pub fn with_suggestion(self) -> Self {
        let Self::Field { field, problem } = &self else { return self };
        let Some((unknown, known)) = problem.split_once("`, expected one of ") else { return self };
        let Some(typed) = unknown.strip_prefix("unknown field `") else { return self };

        // GitHub Actions and GitLab CI call dependencies `needs`.
        let meant = if typed == "needs" { "depends_on" } else { typed };
        let hint = suggest::hint(meant, known.split('`').skip(1).step_by(2));
        if hint.is_empty() { self } else { Self::field(field, format!("unknown field `{typed}`{hint}")) }
    }
}

impl From<FieldError> for JobFileError {
    fn from(error: FieldError) -> Self {
        Self::field(error.field, format!("expected {}", error.expected))
    }
}

impl From<InvalidField> for JobFileError {
    fn from(error: InvalidField) -> Self {
        FieldError::from(error).into()
    }
}

/// A job. Unknown fields are errors, so that no job runs without a limit whose name is misspelt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a job", remote = "Self")]
#[schemars(rename = "JobFile")]
pub struct JobFile {
    /// The job's name, at most 128 bytes.
    pub name: Option<String>,
    /// What the job runs.
    pub command: Option<Command>,
    /// A script that the job runs. It is short for `command.script.content`.
    run: Option<String>,
    /// Variables that are added to the job's clean environment: a map, or a list of `NAME=VALUE`.
    #[serde(default, rename = "env")]
    variables: Pairs,
    #[serde(skip)]
    pub env: BTreeMap<String, String>,
    /// The names of the variables in `env` whose values only the job's owner may read. `["*", "!A"]` means all but A.
    #[serde(default)]
    pub captured_env: Vec<String>,
    /// The resources that the job needs on its worker, besides a slot.
    #[serde(default)]
    pub resources: Resources,
    /// The job is stopped if it runs longer than this, counted from the start of its process.
    pub timeout: Option<Duration>,
    /// Jobs with a higher priority start first.
    #[serde(default, deserialize_with = "scalar::integer")]
    #[schemars(with = "i32")]
    pub priority: i32,
    /// Labels by which to select jobs.
    #[serde(default, deserialize_with = "unique::map")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: BTreeMap<String, String>,
    /// How long the worker may be unreachable before the attempt counts as lost.
    pub lost_after: Option<Duration>,
    /// The job's retry policy.
    #[serde(default)]
    pub retry: Retry,
    /// The time between SIGTERM and SIGKILL.
    pub grace_period: Option<Duration>,
    /// What happens if the job prints faster than its output can be sent.
    #[serde(default)]
    pub output_policy: OutputPolicy,
    /// The pool whose workers run the job. It is short for the constraint `label.hodei.pool = NAME`.
    pub pool: Option<String>,
    /// Conditions that the worker must meet.
    #[serde(default)]
    pub constraints: Vec<Constraint>,
    /// Conditions that the worker should meet, with weights.
    #[serde(default)]
    pub preferences: Vec<Preference>,
    /// The ids of jobs that have to end before this one starts.
    #[serde(default, deserialize_with = "scalar::texts")]
    #[schemars(with = "Texts")]
    pub depends_on: Vec<String>,
    /// The required result of the jobs in `depends_on`. With any other result, this job is skipped.
    #[serde(rename = "if")]
    pub run_if: Option<RunIf>,
    /// Runs many tasks with this spec. A string such as `1-100` is short for `{ids = …}`.
    #[serde(rename = "array")]
    tasks: Option<Tasks>,
    #[serde(skip)]
    pub array: Option<Array>,
    /// Runs the job on this many workers at once. `resources` apply to each worker. Cannot be combined with `array`,
    /// `image`, `pool` or `warm`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(min = 1, max = 64), skip_serializing_if = "Option::is_none")]
    pub machines: Option<u32>,
    /// Each attempt takes a whole worker, with all its cores, GPUs and memory. `resources` are a minimum.
    #[serde(default)]
    pub exclusive: bool,
    /// A container image.
    pub image: Option<String>,
    /// At most 4 containers that run beside the job, such as a database. Each answers on localhost, and by its name.
    #[serde(default, deserialize_with = "unique::map")]
    #[schemars(with = "BTreeMap<String, Service>")]
    pub services: BTreeMap<String, Service>,
    /// Secrets that the job is given.
    #[serde(default)]
    pub secrets: Vec<Secret>,
    /// The job runs as this user of the worker's machine. The agent must run as root. If absent, the agent decides.
    pub user: Option<String>,
    /// The directory in which the job runs. Outputs are relative to it. If absent, the job's own directory.
    pub working_directory: Option<String>,
    /// Whether the job may be preempted by a job of higher priority.
    #[serde(default)]
    pub preemptible: bool,
    /// The team whose members may read, cancel and retry the job. The job's owner must be a member.
    pub team: Option<String>,
    /// Without `team`: the team that the job is charged to, if its owner is a member. That team cannot read the job.
    pub charged_team: Option<String>,
    /// The queue that the job is in. Queues can have limits and weights.
    pub queue: Option<String>,
    /// The names of at most 4 concurrency limits. A limit allows one job at a time, unless it is configured otherwise.
    #[serde(default, deserialize_with = "scalar::texts")]
    #[schemars(with = "Texts")]
    pub limits: Vec<String>,
    /// The job does not start before this time. `job submit` and `job run` also take a delay, such as `2h`.
    #[serde(rename = "start_at")]
    start: Option<Start>,
    #[serde(skip)]
    pub start_at: Option<Instant>,
    /// The job times out if it has not started within this time of becoming eligible. With `0s`, a worker must be free
    /// at once.
    pub start_within: Option<Duration>,
    /// Sends the owner a message when the job, or the whole array, has ended. `failure` omits successes.
    pub notify: Option<Notify>,
    /// If the command fails, the job is kept for this long, to inspect it with `job exec`. Cannot be combined with
    /// `array` or `retry.failure`.
    pub keep_on_failure: Option<Duration>,
    /// Lets the job's process be reused for later jobs with the same key. It must implement the protocol of warm
    /// processes.
    pub warm: Option<String>,
    /// How long the process may take to report that it is ready. `timeout` counts from then on.
    pub setup_timeout: Option<Duration>,
    /// The digests of at most 8 uploads that are unpacked into the job's working directory. Later ones overwrite
    /// earlier ones.
    #[serde(default, deserialize_with = "scalar::texts")]
    #[schemars(with = "Texts")]
    pub bundles: Vec<String>,
    /// Outputs of upstream jobs that this job receives. A string is short for `{job = …}`.
    #[serde(default, deserialize_with = "files::list")]
    #[schemars(with = "files::List<Input>")]
    pub inputs: Vec<Input>,
    /// Files that are kept when the job ends, even if it fails. A string is short for `{path = …}`.
    #[serde(default, deserialize_with = "files::list")]
    #[schemars(with = "files::List<Output>")]
    pub outputs: Vec<Output>,
    /// Patterns for files that are not kept although they match `outputs`, such as `**/*.map`.
    #[serde(default, deserialize_with = "scalar::texts")]
    #[schemars(with = "Texts")]
    pub exclude_outputs: Vec<String>,
    /// One or more subdirectories of the job's directory, or `.` for all of it. Their content is saved while the job
    /// runs, and restored in the next attempt or a retry. Cannot be combined with `working_directory` or `warm`.
    pub checkpoint: Option<Texts>,
    /// The minimum time between two saves of `checkpoint`: `10m` by default, at least `10s`.
    pub checkpoint_every: Option<Duration>,
    /// If the same key is used again with the same content, no new job is created.
    pub idempotency_key: Option<String>,

    // Flag keys. Parsing moves them into the fields above.
    /// The number of cores. Stands for `resources.cpu_cores`.
    cpu: Option<Cores>,
    /// Memory, such as `4GiB`. Stands for `resources.memory_mb`.
    memory: Option<SizeWithUnit>,
    /// Disk space, such as `10GiB`. Stands for `resources.storage_mb`.
    storage: Option<SizeWithUnit>,
    /// The number of GPUs, or a fraction of one. Stands for `resources.gpu`.
    gpu: Option<Gpus>,
    /// The worker's architecture, such as `x86_64`. Stands for `resources.architecture`.
    architecture: Option<String>,
    /// Conditions that the worker must meet, such as `label.zone=a`. Stands for `constraints`.
    constraint: Option<Repeated<Constraint>>,
    /// Conditions that the worker should meet, with weights, such as `label.zone=a:10`. Stands for `preferences`.
    prefer: Option<Repeated<Preference>>,
    /// Labels by which to select jobs: a map, or a list of `KEY=VALUE`. Stands for `labels`.
    label: Option<Pairs>,
    /// Secrets that the job is given: `NAME=VARIABLE`, or `NAME` for stdin. Stands for `secrets`.
    secret: Option<Repeated<Secret>>,
    /// Containers that run beside the job, such as `db=postgres:17,port=5432`. Stands for `services`.
    service: Option<Repeated<NamedService>>,
    /// The names of concurrency limits. Stands for `limits`.
    limit: Option<Repeated<String>>,
    /// The number of retries after the job itself has failed. Stands for `retry.failure`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    retries: Option<u32>,
    /// The same as `retries`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    retry_failure: Option<u32>,
    /// A failed job is retried only after these exit codes. Stands for `retry.exit_codes`.
    retry_exit_codes: Option<ExitCodes>,
    /// The number of retries after a timeout. Stands for `retry.timeout`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    retry_timeout: Option<u32>,
    /// The number of retries after infrastructure failures. Stands for `retry.infrastructure`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    retry_infrastructure: Option<u32>,
    /// The number of times that the job may be preempted. Stands for `retry.preemption`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    retry_preemption: Option<u32>,
    /// The backoff before the first retry. Stands for `retry.backoff_initial`.
    retry_backoff: Option<Duration>,
    /// The maximum backoff between two attempts. Stands for `retry.backoff_max`.
    retry_backoff_max: Option<Duration>,
    /// The maximum number of attempts, over all kinds of retries. Stands for `retry.max_attempts`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(min = 1), skip_serializing_if = "Option::is_none")]
    max_attempts: Option<u32>,
    /// Patterns for files that are kept. The job fails if one matches nothing. Stands for `outputs`.
    output_file: Option<Repeated<String>>,
    /// Like `output_file`, but the job also succeeds if nothing matches.
    optional_output_file: Option<Repeated<String>>,
    /// Patterns for files that are not kept. Stands for `exclude_outputs`.
    exclude_output: Option<Repeated<String>>,
    /// The maximum number of concurrent tasks. Stands for `array.max_parallel`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(min = 1), skip_serializing_if = "Option::is_none")]
    max_parallel: Option<u32>,
    /// After this many failures, the remaining tasks are cancelled. Stands for `array.max_fails`.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(min = 1), skip_serializing_if = "Option::is_none")]
    max_fails: Option<u32>,
    /// Which flag keys the file has used.
    #[serde(skip)]
    pub spelling: Spelling,

    // Local keys. `parse_local` takes them out.
    /// Directories whose files are copied to the job, relative to the job file. Only for the command line.
    send: Option<Repeated<PathBuf>>,
    /// Files or directories that are copied to the job, relative to the job file. Only for the command line.
    input_file: Option<Repeated<PathBuf>>,
    /// Files with a line `NAME=VALUE` for each variable, relative to the job file. `env` overrides them. Only for the
    /// command line.
    env_file: Option<Repeated<PathBuf>>,
    /// A file with a line for each task, relative to the job file. Only for the command line.
    entries: Option<String>,
    /// Runs the job in the submitter's current directory and environment. Only for `job submit` and `job run`.
    here: Option<bool>,
    /// Holds the job until `job release`. Only for `job submit`.
    hold: Option<bool>,
    /// The name or id of the pipeline that the job belongs to. Only for `job submit`.
    pipeline: Option<String>,
}

/// `{shell: {cmd, args}}` or `{script: {interpreter, content}}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A command that is executed as it is, without a shell.
    Shell(Shell),
    /// A script that is written to a file and executed.
    Script(Script),
}

/// A [`Command`] as it is parsed, before the check that it has exactly one kind.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "shell or script; for a command line, use the key `run`")]
struct RawCommand {
    shell: Option<Shell>,
    script: Option<Script>,
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match RawCommand::deserialize(deserializer)? {
            RawCommand { shell: Some(shell), script: None } => Ok(Self::Shell(shell)),
            RawCommand { shell: None, script: Some(script) } => Ok(Self::Script(script)),
            RawCommand { shell: None, script: None } => Err(de::Error::custom("expected shell or script")),
            RawCommand { .. } => Err(de::Error::custom("expected one of shell and script, not both")),
        }
    }
}

/// A command that is executed as it is, without a shell.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with cmd and args")]
pub struct Shell {
    /// The program, which is looked up in PATH.
    pub cmd: String,
    /// The arguments, which are passed unchanged.
    #[serde(default)]
    pub args: Vec<String>,
}

/// A script that is written to a file and executed.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with content and interpreter")]
pub struct Script {
    /// A path, or a name that is looked up in PATH, with its arguments: `python3 -u`. If absent, bash with
    /// `set -euo pipefail`, or `sh` if there is no bash.
    pub interpreter: Option<String>,
    /// The script.
    pub content: String,
}

/// The resources that each attempt needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table such as {cpu_cores = 2}")]
pub struct Resources {
    /// The number of cores, as a decimal.
    pub cpu_cores: Option<Cores>,
    /// Memory: MiB as a number, or a size such as `2GiB`.
    pub memory_mb: Option<Size>,
    /// Disk space: MiB as a number, or a size such as `2GiB`.
    pub storage_mb: Option<Size>,
    /// The number of GPUs, or a fraction of one from 0.01 to 0.99.
    #[serde(default)]
    pub gpu: Gpus,
    /// A fraction of a GPU, as a printed spec has it beside `gpu = 1`.
    pub gpu_fraction: Option<Gpus>,
    /// The worker's architecture, for example `x86_64`.
    pub architecture: Option<String>,
}

/// The retry policy of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table such as {failure = 2}")]
pub struct Retry {
    /// The number of retries after an attempt is lost to an infrastructure failure.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    pub infrastructure: Option<u32>,
    /// The number of retries after the job itself has failed.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    pub failure: Option<u32>,
    /// Which exit codes (1 to 255; 128+n for a signal) count for `failure`.
    #[serde(default, deserialize_with = "scalar::integers")]
    #[schemars(with = "Vec<i32>")]
    pub exit_codes: Vec<i32>,
    /// The number of retries after a timeout.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u32>,
    /// The number of times that a preemptible job may be preempted.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", skip_serializing_if = "Option::is_none")]
    pub preemption: Option<u32>,
    /// The backoff before the second attempt.
    pub backoff_initial: Option<Duration>,
    /// The maximum backoff between two attempts.
    pub backoff_max: Option<Duration>,
    /// The maximum number of attempts, over all kinds of retries.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(min = 1), skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
}

/// What happens when the agent's spool is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutputPolicy {
    /// The job waits.
    #[default]
    Block,
    /// Lines are dropped and counted.
    Drop,
}

/// `attribute operator value`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with attribute, operator and value")]
pub struct Constraint {
    /// `label.<key>`, `architecture`, `kernel`, `hostname`, `provider`, `region` or `team`.
    pub attribute: String,
    /// `=`, `!=`, `in`, `not_in`, `exists`, `not_exists`, `<`, `<=`, `>` or `>=`.
    pub operator: String,
    /// The right-hand side; nothing for `exists` and `not_exists`, comma-separated for `in` and `not_in`.
    #[serde(default)]
    pub value: String,
}

/// A constraint with a weight.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with attribute, operator, value and weight")]
pub struct Preference {
    /// `label.<key>`, `architecture`, `kernel`, `hostname`, `provider`, `region` or `team`.
    pub attribute: String,
    /// `=`, `!=`, `in`, `not_in`, `exists`, `not_exists`, `<`, `<=`, `>` or `>=`.
    pub operator: String,
    /// The right-hand side; nothing for `exists` and `not_exists`, comma-separated for `in` and `not_in`.
    #[serde(default)]
    pub value: String,
    /// The weight among the job's preferences: -100 to 100, not 0.
    #[serde(deserialize_with = "scalar::integer")]
    #[schemars(with = "i32")]
    pub weight: i32,
}

/// The required result of a job's dependencies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunIf {
    /// All have succeeded. This is the default.
    #[default]
    Success,
    /// At least one has failed.
    Failure,
    /// All have ended, with any result.
    Always,
}

/// A secret that the job is given.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with name and env")]
pub struct Secret {
    /// The secret's name.
    pub name: String,
    /// The environment variable that receives the value. If absent, the value is passed as JSON on stdin.
    pub env: Option<String>,
}

impl<'de> Deserialize<'de> for JobFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut file = Self::deserialize(deserializer)?;
        // If both `run` and `command` are set, `run` stays set, and `check` rejects the file.
        if file.command.is_none() {
            file.command = file.run.take().map(|content| Command::Script(Script { interpreter: None, content }));
        }

        file.move_flag_keys();
        Ok(file)
    }
}

impl JobFile {
    /// Checks for mistakes that the protobuf message could not represent: an explicit zero or empty string, or a
    /// command or an array that is specified in two ways. Also validates the paths of inputs and outputs.
    pub fn check(&self) -> Result<(), JobFileError> {
        self.spelling.check()?;
        self.reject_local_keys()?;
        self.check_fields().map_err(|error| self.spelling.locate(error))
    }

    fn check_fields(&self) -> Result<(), JobFileError> {
        if self.run.is_some() {
            return Err(JobFileError::field("run", "expected either run or command, not both"));
        }
        if self.machines == Some(0) {
            return Err(JobFileError::field("machines", "expected 1 to 64"));
        }
        if let Some(array) = &self.array {
            let limit = ["max_parallel", "max_fails"].into_iter().find(|key| self.spelling.has(key));
            if let Some(key) = limit.filter(|_| array.tasks_key().is_none()) {
                return Err(JobFileError::field(key, "expected array or entries as well"));
            }
            array.check()?;
        }
        self.check_files()?;
        self.resources.check_gpus()?;
        self.services.iter().try_for_each(|(name, service)| service.check(name))?;

        if let Some(at) = self.secrets.iter().position(|secret| secret.env.as_deref() == Some("")) {
            let problem = "expected the name of a variable; without one, the secret is passed on stdin";
            return Err(JobFileError::field(format!("secrets[{at}].env"), problem));
        }
        self.reject_zero_and_empty()
    }

    /// Rejects explicit values that would mean "unset" in the protobuf message.
    fn reject_zero_and_empty(&self) -> Result<(), JobFileError> {
        let duration = |duration: Option<Duration>| duration.map(|duration| duration.0);
        let numbers = [
            ("resources.cpu_cores", self.resources.cpu_cores.map(|cores| cores.0)),
            ("resources.memory_mb", self.resources.memory_mb.map(|size| size.0)),
            ("resources.storage_mb", self.resources.storage_mb.map(|size| size.0)),
            ("timeout", duration(self.timeout)),
            ("checkpoint_every", duration(self.checkpoint_every)),
            ("lost_after", duration(self.lost_after)),
            ("grace_period", duration(self.grace_period)),
            ("retry.backoff_initial", duration(self.retry.backoff_initial)),
            ("retry.backoff_max", duration(self.retry.backoff_max)),
            ("retry.max_attempts", self.retry.max_attempts.map(u64::from)),
        ];
        if let Some((field, _)) = numbers.into_iter().find(|(_, value)| *value == Some(0)) {
            return Err(JobFileError::field(field, "expected more than zero"));
        }

        let strings = [
            ("name", &self.name, "expected 1 to 128 bytes without control characters"),
            ("idempotency_key", &self.idempotency_key, "expected 1 to 128 bytes without control characters"),
            ("user", &self.user, "expected a user's name"),
            ("pool", &self.pool, "expected a pool's name"),
            ("team", &self.team, "expected a team's name"),
            ("charged_team", &self.charged_team, "expected a team's name"),
            ("queue", &self.queue, "expected a queue's name"),
            ("working_directory", &self.working_directory, "expected a directory"),
        ];
        match strings.into_iter().find(|(_, value, _)| value.as_deref() == Some("")) {
            Some((field, _, problem)) => Err(JobFileError::field(field, problem)),
            None => Ok(()),
        }
    }

    /// The feature level that is required to store this file, because every node must be able to parse it later.
    pub fn feature_level(&self) -> u32 {
        let has_exclusions = !self.exclude_outputs.is_empty();
        let has_hints = self.warm.is_some() || self.setup_timeout.is_some();
        let has_placement = self.pool.is_some() || self.machines.is_some();

        if self.spelling.first_key().is_some() {
            FLAG_KEYS_LEVEL
        } else if !self.services.is_empty() {
            hodei_state::service::SERVICES_LEVEL
        } else if self.has_later_checkpoint() {
            hodei_state::checkpoint::PROBATION_LEVEL
        } else if self.notify.is_some() {
            NOTIFICATIONS_LEVEL
        } else if matches!(self.resources.gpus(), Gpus::Fraction(_)) {
            hodei_state::gpu_fraction::GPU_FRACTION_LEVEL
        } else if self.checkpoint.is_some() {
            hodei_state::checkpoint::CHECKPOINT_LEVEL
        } else if self.charged_team.is_some() || self.exclusive {
            hodei_state::team::CHARGING_LEVEL
        } else if has_placement || has_hints || self.team.is_some() || self.keep_on_failure.is_some() || has_exclusions
        {
            LATER_KEYS_LEVEL
        } else {
            1
        }
    }

    /// Sets environment variables, and removes them from `captured_env`, whose values only the job's owner may read. So
    /// any user who may read the job's command may read them.
    pub fn set_env(&mut self, variables: BTreeMap<String, String>) {
        let captured = hodei_state::captured::names(&self.captured_env, &self.env);
        self.captured_env = captured.into_iter().filter(|name| !variables.contains_key(name)).collect();
        self.env.extend(variables);
    }

    /// Replaces the job's pool, whether `pool` or a constraint names it.
    pub fn set_pool(&mut self, name: String) {
        let new = Constraint::pool(name);
        self.pool = None;
        self.constraints.retain(|old| *old == new || old.attribute != new.attribute || old.operator != new.operator);
        self.constraints.push(new);
    }

    /// Converts the job to the spec that is sent, without the idempotency key. Does not check the spec:
    /// `convert::from_proto` does.
    pub fn into_spec(mut self) -> v1::JobSpec {
        let ms = |duration: Option<Duration>| duration.map_or(0, |duration| duration.0);
        let keep_on_failure_ms = ms(self.keep_on_failure);
        self.constraints.extend(self.pool.take().map(Constraint::pool));

        v1::JobSpec {
            files: self.files(),
            name: self.name.unwrap_or_default(),
            command: self.command.map(Command::into_proto),
            env: self.env,
            captured_env: self.captured_env,
            resources: Some(self.resources.into_proto()),
            timeout_ms: ms(self.timeout),
            priority: self.priority,
            labels: self.labels,
            lost_after_ms: ms(self.lost_after),
            retry: Some(self.retry.into_proto()),
            grace_period_ms: ms(self.grace_period),
            output_policy: match self.output_policy {
                OutputPolicy::Block => v1::OutputPolicy::Block.into(),
                OutputPolicy::Drop => v1::OutputPolicy::Drop.into(),
            },
            constraints: self.constraints.into_iter().map(Constraint::into_proto).collect(),
            preferences: self.preferences.into_iter().map(Preference::into_proto).collect(),
            depends_on: self.depends_on,
            array: self.array.map(Array::into_proto),
            machines: self.machines.filter(|machines| *machines > 1).unwrap_or_default(),
            exclusive: self.exclusive,
            image: self.image.unwrap_or_default(),
            services: self.services.into_iter().map(|(name, service)| (name, service.into_proto())).collect(),
            secrets: self.secrets.into_iter().map(Secret::into_proto).collect(),
            user: self.user.unwrap_or_default(),
            working_directory: self.working_directory.unwrap_or_default(),
            preemptible: self.preemptible,
            run_if: self.run_if.map_or_default(RunIf::name).to_owned(),
            queue: self.queue.unwrap_or_default(),
            limits: self.limits,
            team: self.team.unwrap_or_default(),
            charged_team: self.charged_team.unwrap_or_default(),
            warm: self.warm.unwrap_or_default(),
            notify: notifications::to_wire(self.notify.and_then(|notify| notify.0)),
            setup_timeout_ms: ms(self.setup_timeout),
            start_at_ms: self.start_at.map_or(0, |at| at.0),
            start_within_ms: self.start_within.map(|duration| duration.0),
            attended: (keep_on_failure_ms > 0).then(|| v1::Attended { keep_on_failure_ms, ..v1::Attended::default() }),
        }
    }
}

impl RunIf {
    fn name(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failure => "failure",
            Self::Always => "always",
        }
    }
}

impl Command {
    fn into_proto(self) -> v1::Command {
        let kind = match self {
            Self::Shell(Shell { cmd, args }) => v1::command::Kind::Shell(v1::Shell { cmd, args }),
            Self::Script(Script { interpreter, content }) => {
                // An interpreter without an absolute path is looked up in PATH.
                let interpreter = interpreter.map(|program| match program.trim() {
                    "" => String::new(),
                    path if path.starts_with('/') => path.to_owned(),
                    name => format!("/usr/bin/env {name}"),
                });
                let interpreter = interpreter.unwrap_or_default();
                let content = encoding::script(content);
                v1::command::Kind::Script(v1::Script { interpreter, content })
            }
        };
        v1::Command { kind: Some(kind) }
    }
}

impl Resources {
    fn gpus(&self) -> Gpus {
        self.gpu_fraction.unwrap_or(self.gpu)
    }

    fn check_gpus(&self) -> Result<(), JobFileError> {
        match (self.gpu, self.gpu_fraction) {
            (_, None) | (Gpus::Whole(0 | 1), Some(Gpus::Fraction(_))) => Ok(()),
            (_, Some(Gpus::Whole(_))) => Err(JobFileError::field("resources.gpu_fraction", "expected 0.01 to 0.99")),
            _ => Err(JobFileError::field("resources.gpu", "expected 1, because gpu_fraction is set")),
        }
    }

    fn into_proto(self) -> v1::Resources {
        v1::Resources {
            cpu_millis: self.cpu_cores.map_or(0, |cores| cores.0),
            memory_mb: self.memory_mb.map_or(0, |size| size.0),
            storage_mb: self.storage_mb.map_or(0, |size| size.0),
            gpu: self.gpus().rounded_up(),
            gpu_hundredths: self.gpus().hundredths(),
            architecture: self.architecture.unwrap_or_default(),
        }
    }
}

impl Retry {
    fn into_proto(self) -> v1::Retry {
        v1::Retry {
            infrastructure: self.infrastructure,
            failure: self.failure,
            exit_codes: self.exit_codes,
            timeout: self.timeout,
            backoff_initial_ms: self.backoff_initial.map_or(0, |duration| duration.0),
            backoff_max_ms: self.backoff_max.map_or(0, |duration| duration.0),
            max_attempts: self.max_attempts.unwrap_or_default(),
            preemption: self.preemption,
        }
    }
}

impl Constraint {
    /// A constraint that matches only the workers of this pool.
    pub fn pool(name: String) -> Self {
        Self { attribute: format!("label.{}", Pool::LABEL), operator: "=".to_owned(), value: name }
    }

    pub fn into_proto(self) -> v1::Constraint {
        v1::Constraint { attribute: self.attribute, operator: self.operator, value: self.value }
    }
}

impl Preference {
    fn into_proto(self) -> v1::Preference {
        let constraint = Constraint { attribute: self.attribute, operator: self.operator, value: self.value };
        v1::Preference { constraint: Some(constraint.into_proto()), weight: self.weight }
    }
}

impl Secret {
    fn into_proto(self) -> v1::SecretRef {
        v1::SecretRef { name: self.name, env: self.env.unwrap_or_default() }
    }
}

#[cfg(test)]
mod tests;
