//! Builds a job submission from flags and a job file.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

use hodei_api_types::{
    convert::{
        files::{add_bundles, check_shell_syntax, upstream_jobs},
        submissions::submission,
    },
    jobfile::{
        Array, Command, Constraint, Cores, Duration, Gpus, Ids, Instant, JobFile, JobFileError, LocalKeys,
        NamedService, Notify, Output, Preference, Secret, Shell, Size, Spelling, Texts, array::TaskIdsError, units,
    },
};
use hodei_proto::v1::{Attended, QueueJobRequest, SubmitJobRequest};
use hodei_state::ids::JobId;
use uuid::Uuid;

use super::{
    array::read_entries,
    file::{LocalJob, bad_file, read_env_files},
    here::{self, Environment},
};
use crate::{
    Global,
    commands::{notify::NotifyFlag, team::flag::TeamFlag, transfer::send::Uploads},
    exit::Failure,
};

const DROPS_ENTRIES: &str = "--array would drop the entries of the file; use --entries, or remove them from the file";

/// A `KEY=VALUE` argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    key: String,
    value: String,
}

impl FromStr for Pair {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok(Self { key: key.to_owned(), value: value.to_owned() }),
            _ => Err("expected KEY=VALUE".to_owned()),
        }
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}={}", self.key, self.value)
    }
}

impl Pair {
    pub fn is_in(&self, map: &BTreeMap<String, String>) -> bool {
        map.get(&self.key) == Some(&self.value)
    }

    /// Collects pairs into a map. If a key is given twice, the last value wins.
    pub fn map(pairs: Vec<Self>) -> BTreeMap<String, String> {
        pairs.into_iter().map(|pair| (pair.key, pair.value)).collect()
    }
}

/// The options of a job, beside its command.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// A name for the job, which other commands accept instead of its id
    #[arg(long)]
    name: Option<String>,
    /// An environment variable of the job; may be repeated
    #[arg(long, value_name = "K=V")]
    env: Vec<Pair>,
    /// Read environment variables from this file, one NAME=VALUE per line; --env overrides them; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// CPU cores, for example 2 or 0.5
    #[arg(long, value_name = "CORES", value_parser = cores)]
    cpu: Option<Cores>,
    /// Memory, for example 512M or 2GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<Size>,
    /// Disk space, for example 10GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    storage: Option<Size>,
    /// Number of GPUs, or a fraction of one, for example 0.25
    #[arg(long, value_name = "N")]
    gpu: Option<Gpus>,
    /// The worker's architecture, for example x86_64
    #[arg(long, value_name = "ARCH")]
    architecture: Option<String>,
    /// Run in a container of this image, for example debian:12
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Run a container beside the job, for example db=postgres:17,port=5432,env=POSTGRES_PASSWORD=test; command=ARG and memory=SIZE may follow; may be repeated
    #[arg(long, value_name = "NAME=IMAGE,port=N")]
    service: Vec<NamedService>,
    /// Run on a worker of this pool
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// A constraint on the worker, for example label.zone=a, kernel>=5.10 or 'label.ssd exists'; may be repeated
    #[arg(long, value_name = "CONSTRAINT")]
    constraint: Vec<Constraint>,
    /// Prefer workers that meet a constraint. For example, label.zone=a:10 gives zone a the weight 10; may be repeated
    #[arg(long, value_name = "CONSTRAINT:WEIGHT", allow_hyphen_values = true)]
    prefer: Vec<Preference>,
    /// Stop the job if it runs longer than this, for example 30m or 2h
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    /// Jobs with a higher priority start first
    #[arg(long)]
    priority: Option<i32>,
    /// A label by which to select jobs; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Pair>,
    /// How long its worker may be unreachable before the attempt counts as lost (default 2m, at least 5s)
    #[arg(long, value_name = "TIME", value_parser = duration)]
    lost_after: Option<Duration>,
    /// Makes the command safe to repeat: the same key and job return the first job instead of a new one
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Maximum number of attempts in total, whatever made them fail
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// Number of retries if the job itself fails (default 0)
    #[arg(long, visible_alias = "retries", value_name = "N")]
    retry_failure: Option<u32>,
    /// Retry a failed job only after these exit codes (128+n for a signal); default: all but 0
    #[arg(long, value_name = "CODE[,CODE]", value_delimiter = ',', value_parser = exit_code)]
    retry_exit_codes: Vec<i32>,
    /// Number of retries if the job times out (default 0)
    #[arg(long, value_name = "N")]
    retry_timeout: Option<u32>,
    /// Number of retries after infrastructure failures, such as a lost worker (default 3)
    #[arg(long, value_name = "N")]
    retry_infrastructure: Option<u32>,
    /// Backoff before the first retry; it doubles for each further one (default 1s)
    #[arg(long, value_name = "TIME", value_parser = duration)]
    retry_backoff: Option<Duration>,
    /// Maximum backoff between attempts (default 1m)
    #[arg(long, value_name = "TIME", value_parser = duration)]
    retry_backoff_max: Option<Duration>,
    /// Allow a job of higher priority to preempt this one, which is then retried
    #[arg(long)]
    preemptible: bool,
    /// How many times the job may be preempted (default 3)
    #[arg(long, value_name = "N", requires = "preemptible")]
    retry_preemption: Option<u32>,
    /// Time between SIGTERM and SIGKILL when the job is stopped (default 10s)
    #[arg(long, value_name = "TIME", value_parser = duration)]
    grace_period: Option<Duration>,
    /// Give the job a secret: NAME=VARIABLE sets an environment variable, and NAME alone sends it as JSON on stdin; may be repeated
    #[arg(long, value_name = "NAME[=VARIABLE]")]
    secret: Vec<Secret>,
    /// Reuse the job's process for later jobs with the same key; the program must support this
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    warm: Option<String>,
    /// Timeout for the program's setup, until it reports that it is ready; --timeout starts after that
    #[arg(long, value_name = "TIME", value_parser = duration)]
    setup_timeout: Option<Duration>,
    /// Directory in which the job runs (default: the job's own directory)
    #[arg(long, value_name = "DIR")]
    working_directory: Option<String>,
    /// Run in your current directory and environment; needs a shared file system
    #[arg(long, conflicts_with_all = ["working_directory", "image", "service", "send", "input_file"])]
    pub here: bool,
    /// The environment that `--here` has captured.
    #[arg(skip)]
    inherited: Environment,
    #[command(flatten)]
    pub uploads: Uploads,
    /// Keep matching files as results, such as 'dist/*.deb'; the job fails if none match; may be repeated
    #[arg(long, value_name = "PATTERN")]
    output_file: Vec<String>,
    /// Like --output-file, but the job also succeeds if nothing matches
    #[arg(long, value_name = "PATTERN")]
    optional_output_file: Vec<String>,
    /// Leave matching files out of the results, such as '**/*.map'; may be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude_output: Vec<String>,
    /// Save this subdirectory of the job while it runs, and restore it in the next attempt or a retry; may be repeated; . saves the whole job directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["here", "working_directory", "warm"])]
    checkpoint: Vec<String>,
    /// Minimum time between two saves of the checkpoint (default 10m, at least 10s)
    #[arg(long, value_name = "TIME", value_parser = duration)]
    checkpoint_every: Option<Duration>,
    /// Run under this Unix account on the worker; the agent must run as root
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Run one task per number, given to it as $HODEI_TASK_ID: 1-1000, 1,5,7, 0-90:10 (step 10) or 1-1000%50 (50 at once)
    #[arg(long, value_name = "IDS", value_parser = ids, conflicts_with = "entries")]
    array: Option<Ids>,
    /// Run one task per line of this file, given to it as $HODEI_ENTRY; `-` reads stdin
    #[arg(long, value_name = "FILE")]
    entries: Option<PathBuf>,
    /// Maximum number of concurrent tasks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: Option<u32>,
    /// Cancel the remaining tasks after this many failures
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_fails: Option<u32>,
    /// Run on this many workers at once, up to 64; each gets the requested resources, and $HODEI_RANK, $HODEI_MAIN_ADDRESS and $HODEI_MAIN_PORT
    #[arg(long, value_name = "N")]
    machines: Option<u32>,
    /// Take a whole worker, with all its cores, GPUs and memory; --cpu, --memory and --gpu give its minimum size
    #[arg(long)]
    exclusive: bool,
    /// Wait for this job (a name or an id) to end first; may be repeated
    #[arg(long, value_name = "JOB")]
    depends_on: Vec<String>,
    /// Run only if the --depends-on jobs end like this, and skip the job otherwise (default success)
    #[arg(long = "if", value_name = "HOW", value_parser = ["success", "failure", "always"])]
    run_if: Option<String>,
    #[command(flatten)]
    pub team: TeamFlag,
    #[command(flatten)]
    notify: NotifyFlag,
    /// Queue to submit the job to
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
    /// Count against this named concurrency limit, which allows one job unless `limit put` raises it; may be repeated
    #[arg(long, value_name = "NAME")]
    limit: Vec<String>,
    /// Do not start the job before this time (2027-03-28T02:30:00+01:00) or delay (2h)
    #[arg(long, value_name = "TIME", value_parser = time_or_delay)]
    start_at: Option<Instant>,
    /// Give up if the job waits in the queue for longer than this; with 0s, it starts at once or not at all
    #[arg(long, value_name = "TIME", value_parser = duration)]
    start_within: Option<Duration>,
    /// If the command fails, keep the job for this long, to inspect it with `job exec`
    #[arg(long, value_name = "TIME", value_parser = duration)]
    keep_on_failure: Option<Duration>,
    /// What `--here` does with a redirected stdin.
    #[arg(skip)]
    pub stdin: Stdin,
}

/// Whether stdin can be forwarded to the job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stdin {
    /// Another flag, such as `-f -` or `--interactive`, already uses stdin.
    #[default]
    InUse,
    /// The command stays connected to the job, as `job run` does.
    Sendable,
    /// The command exits after the submission, as `job submit` does.
    Unsendable,
}

pub fn time_or_delay(text: &str) -> Result<Instant, String> {
    if let Ok(wait) = units::duration_ms(text) {
        return from_now(wait);
    }
    text.parse().map_err(|problem| format!("{problem}, or 2h"))
}

pub fn from_now(delay_ms: u64) -> Result<Instant, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    i64::try_from(now + u128::from(delay_ms)).map(Instant).map_err(|_| "expected an earlier time".to_owned())
}

fn ids(text: &str) -> Result<Ids, String> {
    text.parse().map_err(|bad: TaskIdsError| format!("array.ids: {bad}"))
}

fn exit_code(text: &str) -> Result<i32, &'static str> {
    text.trim().parse().map_err(|_| "expected exit codes from 1 to 255 with single commas between them, such as 75,100")
}

pub fn cores(text: &str) -> Result<Cores, units::UnitError> {
    units::cores_millis(text).map(Cores)
}

pub fn size(text: &str) -> Result<Size, units::UnitError> {
    units::size_mb(text).map(Size)
}

pub fn duration(text: &str) -> Result<Duration, units::UnitError> {
    units::duration_ms(text).map(Duration)
}

impl Options {
    /// Adds the variables of `--env-file` to those of `--env`, which override them.
    pub fn read_env_files(&mut self) -> Result<(), Failure> {
        let variables = read_env_files("--env-file", &self.env_file)?;
        self.env.splice(..0, variables.into_iter().map(|(key, value)| Pair { key, value }));
        Ok(())
    }

    /// Takes over the local keys of a job file as if they were flags, and returns the rest of the file.
    pub fn adopt(&mut self, LocalJob { file, keys }: LocalJob) -> Result<JobFile, Failure> {
        let LocalKeys { send, input_file, entries, here, .. } = keys;
        self.uploads.prepend(send, input_file);
        if self.array.is_none() {
            self.entries = self.entries.take().or(entries);
        } else if entries.is_some() {
            return Err(Failure::bad_input(DROPS_ENTRIES).with_field("--array"));
        }

        self.here |= here;
        let conflicts = [
            ("working_directory", self.working_directory.is_some() || file.working_directory.is_some()),
            ("image", self.image.is_some() || file.image.is_some()),
            ("services", !self.service.is_empty() || !file.services.is_empty()),
            ("checkpoint", !self.checkpoint.is_empty() || file.checkpoint.is_some()),
        ];
        let conflict = conflicts.into_iter().find(|(_, is_given)| here && *is_given).map(|(key, _)| key);
        let has_uploads = self.here && !self.uploads.placeholders().is_empty();
        match conflict.or(has_uploads.then_some("send and input_file")) {
            Some(key) => Err(Failure::bad_input(format!("here: cannot be combined with {key}")).with_field("here")),
            None => Ok(file),
        }
    }

    /// Inherits the caller's team and, with `--here`, their directory and environment. This may query the cluster.
    pub async fn inherit(&mut self, global: &Global) -> Result<(), Failure> {
        self.team.inherit(global).await?;
        if self.here {
            let directory = here::directory()?;
            let mut environment = Environment::current();
            environment.sent.insert("PWD".to_owned(), directory.clone());
            self.inherited = environment;
            self.working_directory = Some(directory);
        }
        Ok(())
    }

    /// Builds a submission from a job file and the flags, which override the file. Validates it locally, so that bad
    /// input is reported even if no server can be reached, and before any upload. [`attach_uploads`] adds the uploads.
    pub fn submission(self, file: JobFile, command: Vec<String>) -> Result<QueueJobRequest, Failure> {
        let run_if = self.run_if.clone();
        let uploads = self.uploads.clone();
        let is_here = self.here;
        let stdin = self.stdin;

        // `has_input`: with --here, stdin is a file or a pipe that no other flag reads.
        let reads_entries_from_stdin = self.entries.as_ref().is_some_and(|path| path.as_os_str() == "-");
        let has_input = is_here && stdin != Stdin::InUse && !reads_entries_from_stdin && here::is_stdin_redirected();

        let mut file = self.apply(file)?;
        let mut words = command.into_iter();
        if let Some(cmd) = words.next() {
            if file.command.is_some() {
                return Err(Failure::bad_input("command: expected either in the job file or after --, not both"));
            }
            file.command = Some(Command::Shell(Shell { cmd, args: words.collect() }));
        }
        file.check().map_err(|bad| bad_file(&bad, bad.to_string()))?;

        let forwards_stdin = if is_here { prepare_here(&mut file, stdin, has_input)? } else { false };

        let idempotency_key = file.idempotency_key.take().unwrap_or_default();
        let id = Uuid::now_v7().to_string();
        let spelling = file.spelling.clone();
        let mut spec = file.into_spec();
        uploads.note_earlier_bundles(&spec);
        if forwards_stdin {
            here::note_sent_input();
            spec.attended = Some(Attended { input: true, ..spec.attended.take().unwrap_or_default() });
        }
        spec.run_if = run_if.unwrap_or(spec.run_if);
        let request = QueueJobRequest { id, spec: Some(spec), idempotency_key };

        validate(request.clone(), &uploads.placeholders(), &spelling)?;
        Ok(request)
    }

    /// Overrides the fields of a job file with the flags.
    fn apply(self, mut file: JobFile) -> Result<JobFile, Failure> {
        file.name = self.name.or(file.name);
        file.set_env(Pair::map(self.env));

        file.resources.cpu_cores = self.cpu.or(file.resources.cpu_cores);
        file.resources.memory_mb = self.memory.or(file.resources.memory_mb);
        file.resources.storage_mb = self.storage.or(file.resources.storage_mb);
        file.resources.gpu = self.gpu.unwrap_or(file.resources.gpu);
        file.resources.gpu_fraction = file.resources.gpu_fraction.filter(|_| self.gpu.is_none());
        file.resources.architecture = self.architecture.or(file.resources.architecture);
        file.image = self.image.or(file.image);
        file.services.extend(NamedService::table(self.service).map_err(|bad| bad_file(&bad, bad.to_string()))?);
        if let Some(pool) = self.pool {
            file.set_pool(pool);
        }
        file.constraints.extend(self.constraint);
        file.preferences.extend(self.prefer);

        file.timeout = self.timeout.or(file.timeout);
        file.priority = self.priority.unwrap_or(file.priority);
        file.labels.extend(Pair::map(self.label));
        if let Some(on) = self.notify.value() {
            file.notify = Some(Notify(Some(on)));
        }
        file.lost_after = self.lost_after.or(file.lost_after);
        file.idempotency_key = self.idempotency_key.or(file.idempotency_key);

        file.retry.max_attempts = self.max_attempts.or(file.retry.max_attempts);
        file.retry.failure = self.retry_failure.or(file.retry.failure);
        if !self.retry_exit_codes.is_empty() {
            file.retry.exit_codes = self.retry_exit_codes;
        }
        file.retry.timeout = self.retry_timeout.or(file.retry.timeout);
        file.retry.infrastructure = self.retry_infrastructure.or(file.retry.infrastructure);
        file.retry.backoff_initial = self.retry_backoff.or(file.retry.backoff_initial);
        file.retry.backoff_max = self.retry_backoff_max.or(file.retry.backoff_max);
        file.preemptible |= self.preemptible;
        file.retry.preemption = self.retry_preemption.or(file.retry.preemption);
        file.grace_period = self.grace_period.or(file.grace_period);

        file.secrets.extend(self.secret);
        self.inherited.add_to(&mut file);

        file.working_directory = self.working_directory.or(file.working_directory);
        file.outputs.extend(self.output_file.into_iter().map(|path| Output { path, optional: false }));
        file.outputs.extend(self.optional_output_file.into_iter().map(|path| Output { path, optional: true }));
        file.exclude_outputs.extend(self.exclude_output);
        file.checkpoint = match &self.checkpoint[..] {
            [] => file.checkpoint,
            [only] => Some(Texts::One(only.clone())),
            several => Some(Texts::List(several.to_vec())),
        };
        file.checkpoint_every = self.checkpoint_every.or(file.checkpoint_every);

        file.user = self.user.or(file.user);
        file.team = self.team.resolve(file.team);
        file.charged_team = file.charged_team.or_else(|| self.team.charged_team());
        file.queue = self.queue.or(file.queue);
        file.limits.extend(self.limit);

        file.start_at = self.start_at.or(file.start_at);
        file.start_within = self.start_within.or(file.start_within);
        file.keep_on_failure = self.keep_on_failure.or(file.keep_on_failure);
        file.warm = self.warm.or(file.warm);
        file.setup_timeout = self.setup_timeout.or(file.setup_timeout);
        file.machines = self.machines.or(file.machines);
        file.exclusive |= self.exclusive;
        file.depends_on.extend(self.depends_on);

        if self.array.is_some() || self.entries.is_some() {
            let array = file.array.take().unwrap_or_default();
            file.array = Some(replace_tasks(&array, self.array, self.entries.as_deref())?);
        }
        if let Some(array) = &mut file.array {
            array.max_parallel = self.max_parallel.unwrap_or(array.max_parallel);
            array.max_fails = self.max_fails.unwrap_or(array.max_fails);
        } else if self.max_parallel.or(self.max_fails).is_some() {
            return Err(Failure::bad_input("array: expected --array or --entries with --max-parallel or --max-fails")
                .with_field("array"));
        }
        Ok(file)
    }
}

/// Wraps the command of a job with `--here`, and returns whether stdin is forwarded to the job. `has_input` says
/// whether stdin is redirected. If such input cannot be forwarded, the wrapper makes the job's reads from stdin fail.
fn prepare_here(file: &mut JobFile, stdin: Stdin, has_input: bool) -> Result<bool, Failure> {
    let has_own_stdin = file.warm.is_some() || file.secrets.iter().any(|secret| secret.env.is_none());
    let can_forward = stdin == Stdin::Sendable && !has_own_stdin && !here::may_run_repeatedly(file);
    let has_unsent_input = has_input && !can_forward;
    if has_unsent_input {
        here::check_unsent_input()?;
    }

    let lacks_input = has_unsent_input && !has_own_stdin;
    file.command = file.command.take().map(|command| here::wrap(command, lacks_input));
    Ok(has_input && can_forward)
}

/// Replaces the tasks of a job file's array with those of `--array` or `--entries`, and keeps its other settings.
pub fn replace_tasks(old: &Array, ids: Option<Ids>, entries_path: Option<&Path>) -> Result<Array, Failure> {
    let (entries, line_numbers) = entries_path.map(read_entries).transpose()?.unzip();
    if old.entries.is_some() && entries.is_none() {
        return Err(Failure::bad_input(DROPS_ENTRIES).with_field("--array"));
    }
    let ids = ids.or(line_numbers.flatten());

    // The file's concurrency limit (`%N`) still applies, unless --array has its own.
    let has_own_limit = ids.as_ref().is_some_and(|ids| ids.max_parallel.is_some());
    let inherited = old.ids.as_ref().and_then(|ids| ids.max_parallel).filter(|_| !has_own_limit);
    let max_parallel = inherited.unwrap_or(old.max_parallel);
    Ok(Array { count: None, ids, entries, max_parallel, ..*old })
}

/// Validates a job as a node would. The digests of uploads and the ids of upstream jobs are not known yet, so
/// placeholders stand in for them.
fn validate(mut job: QueueJobRequest, placeholder_digests: &[String], spelling: &Spelling) -> Result<(), Failure> {
    attach_uploads(&mut job, placeholder_digests);
    for upstream in job.spec.iter_mut().flat_map(upstream_jobs) {
        if upstream.parse::<JobId>().is_err() {
            *upstream = Uuid::now_v7().to_string();
        }
    }

    let patterns = job.spec.iter().try_for_each(check_shell_syntax);
    let request = SubmitJobRequest { job: Some(job), ..SubmitJobRequest::default() };
    patterns.and_then(|()| submission(request, None)).map_err(|bad| {
        let bad = spelling.locate(JobFileError::from(bad));
        bad_file(&bad, bad.to_string())
    })?;
    Ok(())
}

/// Adds the uploaded bundles with these digests to a job's inputs.
pub fn attach_uploads(job: &mut QueueJobRequest, digests: &[String]) {
    if let Some(spec) = &mut job.spec {
        add_bundles(spec, digests);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    /// The flags of `job submit` that are about the invocation, and not about the job.
    const INVOCATION_FLAGS: [&str; 4] = ["file", "each", "dry-run", "list-files"];

    #[test]
    fn each_flag_of_submit_has_a_key_of_the_same_name() {
        let schema: serde_json::Value = serde_json::from_str(&hodei_api_types::jobfile::schema::text()).unwrap();
        let submit =
            <crate::commands::job::submission::submit::Args as clap::Args>::augment_args(clap::Command::new("submit"));

        let flags: Vec<_> =
            submit.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten().collect();
        let lacks_key = |flag: &&str| schema["properties"].get(flag.replace('-', "_")).is_none();
        assert_eq!(flags.into_iter().filter(lacks_key).collect::<Vec<_>>(), INVOCATION_FLAGS);
    }

    /// The submission for these flags and this job file, with the uploads that it would get.
    fn submit(flags: &[&str], text: &str) -> Result<(QueueJobRequest, Uploads), Failure> {
        let (file, keys) = hodei_api_types::jobfile::parse_local(text).unwrap();
        let mut options = Line::try_parse_from([&["job"], flags].concat()).unwrap().options;
        let file = options.adopt(LocalJob::resolve(file, keys, Path::new("-"))?)?;
        options.read_env_files()?;

        let uploads = options.uploads.clone();
        let request = options.submission(file, vec!["true".to_owned()])?;
        Ok((QueueJobRequest { id: String::new(), ..request }, uploads))
    }

    #[test]
    fn a_key_takes_the_value_of_its_flag() {
        let list = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&list, "A=1\nB=2\n").unwrap();
        let plain = submit(&[], "").unwrap();

        for line in [
            "env A=1, cpu 0.5, memory 4GiB, storage 1G, gpu 0.25, architecture arm64",
            "constraint kernel>=5.10, prefer label.zone=a:10, label a=1, secret token=TOKEN, limit 2024",
            "retries 2, retry-exit-codes 1,75, retry-timeout 3, retry-infrastructure 4, max-attempts 9",
            "retry-failure 2, retry-backoff 5s, retry-backoff-max 5m",
            "output-file dist, optional-output-file log, exclude-output dist/a, send src, input-file data",
            "array 1-9:2, max-parallel 2, max-fails 3, start-at 2099-01-01T00:00:00Z",
            "entries LIST, max-parallel 2, env-file LIST",
        ] {
            let line = line.replace("LIST", list.path().to_str().unwrap());
            let pairs: Vec<_> = line.split(", ").map(|pair| pair.split_once(' ').unwrap()).collect();
            let flags: Vec<_> = pairs.iter().map(|(flag, value)| format!("--{flag}={value}")).collect();
            let keys: Vec<_> =
                pairs.iter().map(|(flag, value)| format!("{}: {value}", flag.replace('-', "_"))).collect();

            let by_flags = submit(&flags.iter().map(String::as_str).collect::<Vec<_>>(), "").unwrap();
            assert_eq!(submit(&[], &keys.join("\n")).unwrap(), by_flags, "{line}");
            assert_ne!(by_flags, plain, "{line}");
        }
    }

    #[test]
    fn flags_override_keys() {
        let list = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&list, "A=list\nB=list\n").unwrap();
        let list = list.path().to_str().unwrap();
        let flags = ["--env", "A=flag", "--env-file", list, "--entries", list, "--memory", "1G"];
        let text = "env: {A: key, B: key, C: key}\nentries: missing\nmemory: 2G\nmax_fails: 3";

        let spec = submit(&flags, text).unwrap().0.spec.unwrap();
        assert_eq!(spec.env.into_values().collect::<Vec<_>>(), ["flag", "list", "key"]);
        assert_eq!(spec.resources.unwrap().memory_mb, 1024);
        assert_eq!(spec.array.map(|array| (array.entries.len(), array.max_fails)), Some((2, 3)));
    }

    #[test]
    fn keys_conflict_as_their_flags_do() {
        for (flags, text, expected) in [
            (&[][..], "here: true\nimage: debian", "here: cannot be combined with image"),
            (&["--here"], "send: .", "here: cannot be combined with send"),
            (&["--array", "1-2"], "entries: list", "--array would drop the entries of the file"),
            (&[], "max_parallel: 2", "max_parallel: expected array or entries as well"),
            (&[], "retries: 1\nretry_exit_codes: 300", "retry_exit_codes"),
        ] {
            let failure = submit(flags, text).unwrap_err();
            assert!(failure.message.starts_with(expected), "{failure}");
        }
    }

    #[test]
    fn what_would_be_ignored_is_refused() {
        for (flags, expected) in [
            (&["--env", "HODEI_FENCE=1"][..], "env.HODEI_FENCE: expected a name that Hodei does not set itself"),
            (&["--secret", "a=HODEI_JOB_ID"], "secrets[0].env: expected a name that Hodei does not set itself"),
            (
                &["--env", "A=1", "--secret", "b", "--secret", "a=A"],
                "secrets[1].env: expected a name that env does not give",
            ),
            (
                &["--gpu", "1", "--env", "CUDA_VISIBLE_DEVICES=0"],
                "env.CUDA_VISIBLE_DEVICES: expected a name that Hodei",
            ),
        ] {
            let line = Line::try_parse_from([&["job"], flags].concat()).unwrap();
            let failure = line.options.submission(JobFile::default(), vec!["true".to_owned()]).unwrap_err();
            assert!(failure.exit == 2 && failure.message.starts_with(expected), "{failure}");
        }
        // Its own concern, as long as Hodei does not have one.
        let line = Line::try_parse_from(["job", "--env", "HODEI_SERVER=a", "--env", "CUDA_VISIBLE_DEVICES="]).unwrap();
        line.options.submission(JobFile::default(), vec!["true".to_owned()]).unwrap();
    }

    #[test]
    fn files_are_checked_before_they_are_packed() {
        let submission = |flags: &[&str]| {
            let line = Line::try_parse_from([&["job"], flags].concat()).unwrap();
            line.options.submission(JobFile::default(), vec!["true".to_owned()]).map(|job| job.spec.unwrap().files)
        };
        assert_eq!(submission(&["--send", "."]), Ok(None));
        assert!(
            submission(&["--send", ".", "--working-directory", "/srv"])
                .unwrap_err()
                .message
                .contains("working_directory")
        );
        assert_eq!(submission(&["--output-file", "../a"]).unwrap_err().exit, 2);
        assert_eq!(submission(&["--output-file", "*.{a,b}"]).unwrap_err().exit, 2);
        let outputs = submission(&["--optional-output-file", "b", "--output-file", "a"]).unwrap().unwrap().outputs;
        assert_eq!(
            outputs.iter().map(|output| (&*output.path, output.optional)).collect::<Vec<_>>(),
            [("a", false), ("b", true)]
        );
    }

    #[test]
    fn exit_codes_are_a_list() {
        let line = Line::try_parse_from(["job", "--retry-exit-codes", "1, 75"]).unwrap();
        assert_eq!(line.options.retry_exit_codes, [1, 75]);
        for wrong in ["1,,2", "1,", "x", "-"] {
            let error = Line::try_parse_from(["job", "--retry-exit-codes", wrong]).err().unwrap().to_string();
            assert!(error.contains("expected exit codes from 1 to 255"), "{error}");
        }
    }

    #[test]
    fn an_empty_text_is_not_taken_for_none() {
        for (flag, expected) in [
            ("--idempotency-key=", "idempotency_key: expected 1 to 128 bytes"),
            ("--name=", "name: expected 1 to 128 bytes"),
            ("--working-directory=", "working_directory: expected a directory"),
            ("--user=", "user: expected a user's name"),
            (
                "--secret=a=",
                "secrets[0].env: expected the name of a variable; without one, the secret is passed on stdin",
            ),
        ] {
            let line = Line::try_parse_from(["job", flag]).unwrap();
            let failure = line.options.submission(JobFile::default(), vec!["true".to_owned()]).unwrap_err();
            assert_eq!(failure.exit, 2, "{flag}");
            assert!(failure.message.starts_with(expected), "{failure}");
        }
    }
}
