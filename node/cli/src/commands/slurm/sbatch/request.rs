//! Translates the options that `sbatch` and `srun` share to a job file.

use std::path::{Path, PathBuf};

use hodei_api_types::jobfile::{Array, Cores, Duration, Gpus, Ids, Instant, JobFile, Size};
use hodei_slurm::{
    batch::{Batch, GRACE_SECONDS, REQUEUE_CODE},
    limits::soft_limits,
    node::DEFAULT_PARTITION,
    values,
};
use hodei_state::{limit::is_valid_name, validate};
use jiff::Timestamp;

use super::{dependency, inherited::Inherited, options::Settings, resources::Resources};
use crate::{
    commands::{
        job::submission::here::{self, Environment, Variables},
        slurm::time,
    },
    exit::Failure,
};

/// How many times a job may requeue itself. This is the highest number of retries that the cluster accepts.
const MAX_REQUEUES: u32 = 1_000;
/// A worker gives each isolated job its own instance of these directories, and deletes it with the job.
const TEMPORARY_DIRECTORIES: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// Variables that a login sets. A job gets them even without `--export=ALL`.
const LOGIN_VARIABLES: [&str; 3] = ["HOME", "USER", "LOGNAME"];

/// What `--nice` without a value means.
const DEFAULT_NICE: i32 = 100;
/// The length to which a Slurm job name is cut, so that it is a valid job name with the prefix `slurm-`.
const MAX_NAME_BYTES: usize = 120;
const MAX_LABEL_BYTES: usize = 256;

/// The context of the process that submits the job.
#[derive(Debug, Default)]
pub struct Submitter {
    pub directory: String,
    pub host: String,
    pub user: String,
    pub umask: u32,
    pub soft_limits: Vec<u64>,
    pub variables: Variables,
    pub now: Timestamp,
}

impl Submitter {
    pub fn current() -> Result<Self, Failure> {
        let variables = here::variables();
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
        let user = here::unix_user();
        Ok(Self {
            directory: here::directory()?,
            host,
            user,
            umask: here::umask(),
            soft_limits: soft_limits(),
            variables,
            now: Timestamp::now(),
        })
    }
}

/// The parsed `--export` option.
#[derive(Debug, Default)]
pub struct Exports {
    /// Whether `--export` is given without `ALL`. The job then gets a login environment instead of the submitter's.
    pub logs_in: bool,
    /// Items of the form `NAME=VALUE`. They become ordinary variables of the job, as with `--env`.
    given: Variables,
    /// Items of the form `NAME`. Their values are captured from the submitter's environment.
    named: Variables,
}

impl Exports {
    /// The variables that the option names.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.given.keys().chain(self.named.keys())
    }
}

/// A job under construction. Later stages add its command, constraints, dependencies and captured variables.
#[derive(Debug)]
pub struct Request {
    pub file: JobFile,
    pub resources: Resources,
    pub exports: Exports,
    pub inherited: Inherited,
    pub umask: u32,
}

impl Request {
    /// Translates the options. `name` is the job's name unless `--job-name` is given.
    pub fn new(
        settings: &Settings,
        name: &str,
        submitter: &Submitter,
        warnings: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        // These options are only validated here.
        settings.read("dependency", dependency::parse)?;
        settings.read("kill-on-invalid-dep", |answer| match answer {
            "yes" => Ok(()),
            _ => Err("expected yes: Hodei always skips such a job"),
        })?;
        settings.read("propagate", |limits| match limits.to_ascii_uppercase().as_str() {
            "NONE" => Ok(()),
            _ => Err("expected NONE: by default, a job gets those of your limits that exceed its worker's"),
        })?;

        let resources = Resources::new(settings, warnings)?;
        let reserves_no_memory = resources.memory_mb == 0 && !resources.is_exclusive;
        if reserves_no_memory && let Some(setting) = settings.get("mem") {
            warnings.push(setting.message("the job may use all memory, but none is reserved for it"));
        }

        let name = settings.text("job-name").unwrap_or(name);
        let mut file = JobFile::default();
        set_names(&mut file, name, &submitter.user, resources.tasks);
        set_resources(&mut file, &resources);
        set_schedule(&mut file, settings, submitter.now)?;
        let directory = Path::new(&submitter.directory).join(settings.text("chdir").unwrap_or_default());
        file.working_directory = Some(directory.components().collect::<PathBuf>().display().to_string());
        file.array = settings.read("array", str::parse::<Ids>)?.map(|ids| Array { ids: Some(ids), ..Array::default() });

        let exports = exports(settings, submitter, warnings);
        let inherited = Inherited::new(settings, submitter, &exports);
        file.env.clone_from(&exports.given);
        file.env.extend(slurm_variables(settings, name, submitter, &file));
        file.env.extend(resources.variables.clone());
        Ok(Self { file, resources, exports, inherited, umask: submitter.umask })
    }

    /// Replaces the resources with those for another number of machines.
    pub fn resize(&mut self, resources: Resources) {
        set_resources(&mut self.file, &resources);
        self.file.env.extend(resources.variables.clone());
        self.resources = resources;
    }

    fn directory(&self) -> &Path {
        Path::new(self.file.working_directory.as_deref().unwrap_or_default())
    }

    /// The directories of the output files, unless they have placeholders.
    pub fn output_directories(&self, batch: &Batch) -> Vec<PathBuf> {
        let parents = [&batch.output].into_iter().chain(&batch.error).filter_map(|pattern| Path::new(pattern).parent());
        let plain = parents.filter(|parent| !parent.to_string_lossy().contains(['%', '\\']));
        let mut directories: Vec<_> = plain.map(|parent| self.directory().join(parent)).collect();
        directories.dedup();
        directories
    }

    /// Warnings about output files that an isolated job would lose.
    pub fn temporary_outputs(&self, batch: &Batch) -> impl Iterator<Item = String> {
        let is_temporary = |path: &PathBuf| {
            !path.starts_with(self.directory()) && TEMPORARY_DIRECTORIES.iter().any(|root| path.starts_with(root))
        };
        self.output_directories(batch).into_iter().filter(is_temporary).map(|directory| {
            let directory = directory.display();
            format!("if the job is isolated, output in {directory} is deleted with the job; `job logs` keeps it")
        })
    }

    /// Adds the submitter's variables to the job.
    pub fn capture(&mut self, mut environment: Environment) {
        let Self { file, exports, inherited, .. } = self;
        if exports.logs_in {
            environment.sent.retain(|name, _| LOGIN_VARIABLES.contains(&name.as_str()));
        }

        environment.sent.extend(inherited.variables.clone());
        environment.sent.extend(exports.named.clone());
        environment.add_to(file);
    }
}

/// Names the job, and sets the labels that `squeue` reads.
fn set_names(file: &mut JobFile, name: &str, user: &str, tasks: u64) {
    let plain = |bytes: usize| name[..name.floor_char_boundary(bytes)].replace(char::is_control, " ");
    let mut label = |key: &str, value: String| file.labels.insert(format!("slurm.{key}"), value);
    label("user", user.to_owned());
    if tasks != 1 {
        label("tasks", tasks.to_string());
    }

    if validate::name(name).is_ok() {
        file.name = Some(name.to_owned());
    } else {
        label("name", plain(MAX_LABEL_BYTES));
        file.name = Some(format!("slurm-{}", plain(MAX_NAME_BYTES)));
    }
}

fn set_resources(file: &mut JobFile, resources: &Resources) {
    file.resources.cpu_cores = Some(Cores(resources.cores.saturating_mul(1_000)));
    file.resources.memory_mb = (resources.memory_mb > 0).then_some(Size(resources.memory_mb));
    file.resources.storage_mb = (resources.storage_mb > 0).then_some(Size(resources.storage_mb));
    file.resources.gpu = Gpus::Whole(u32::try_from(resources.gpus).unwrap_or(u32::MAX));
    file.machines = u32::try_from(resources.machines).ok().filter(|machines| *machines > 1);
    file.exclusive = resources.is_exclusive;
}

/// Sets when the job starts, for how long it runs, and whether it runs again.
fn set_schedule(file: &mut JobFile, settings: &Settings, now: Timestamp) -> Result<(), Failure> {
    file.queue = settings.read("partition", queue)?;
    file.priority = settings.read("nice", priority)?.unwrap_or(0);
    let start = settings.read("begin", |text| time::future(text, now, &crate::output::local_zone()))?;
    file.start_at = start.filter(|start| *start > now).map(|start| Instant(start.as_millisecond()));

    let minutes = settings.read("time", values::minutes)?.filter(|minutes| *minutes > 0);
    file.timeout = minutes.map(|minutes| Duration(minutes * 60_000));
    file.grace_period = Some(Duration(GRACE_SECONDS * 1_000));

    if settings.has("no-requeue") {
        file.retry.max_attempts = Some(1);
    } else {
        file.retry.failure = Some(MAX_REQUEUES);
        file.retry.exit_codes = vec![REQUEUE_CODE];
    }
    Ok(())
}

fn priority(nice: &str) -> Result<i32, &'static str> {
    let nice = if nice.is_empty() { Some(DEFAULT_NICE) } else { nice.parse().ok() };
    nice.and_then(i32::checked_neg).ok_or("expected a whole number")
}

/// Returns the first partition of a comma-separated list, which becomes the job's queue. Validates all names.
fn queue(partitions: &str) -> Result<String, &'static str> {
    let first = partitions.split(',').next().filter(|_| partitions.split(',').all(is_valid_name));
    first.map(str::to_owned).ok_or("expected names of letters, digits, _, . and -")
}

fn exports(settings: &Settings, submitter: &Submitter, warnings: &mut Vec<String>) -> Exports {
    let mut exports = Exports::default();
    let Some(setting) = settings.get("export") else { return exports };

    exports.logs_in = true;
    for item in values::exports(&setting.value) {
        match (item.split_once('='), submitter.variables.get(&item)) {
            _ if item.eq_ignore_ascii_case("ALL") => exports.logs_in = false,
            _ if item.eq_ignore_ascii_case("NONE") => {}
            (Some((name, value)), _) => {
                exports.given.insert(name.to_owned(), value.to_owned());
            }
            (None, Some(value)) => {
                exports.given.remove(&item);
                exports.named.insert(item, value.clone());
            }
            (None, None) => warnings.push(format!("--export: {item} is not set")),
        }
    }
    exports
}

/// The variables that are the same on every worker, and for every task. The agent sets the others.
fn slurm_variables(settings: &Settings, name: &str, submitter: &Submitter, file: &JobFile) -> Variables {
    let mut variables = Variables::new();
    let mut set = |names: &str, value: &str| {
        variables.extend(names.split(' ').map(|name| (format!("SLURM_{name}"), value.to_owned())));
    };

    set("CLUSTER_NAME", "hodei");
    set("JOB_NAME", name);
    set("JOB_PARTITION", file.queue.as_deref().unwrap_or(DEFAULT_PARTITION));
    set("SUBMIT_DIR", &submitter.directory);
    set("SUBMIT_HOST", &submitter.host);
    for (option, name) in [
        ("account", "JOB_ACCOUNT"),
        ("qos", "JOB_QOS"),
        ("dependency", "JOB_DEPENDENCY"),
        ("ntasks-per-core", "NTASKS_PER_CORE"),
        ("threads-per-core", "THREADS_PER_CORE"),
    ] {
        if let Some(value) = settings.text(option) {
            set(name, value);
        }
    }
    // Steps inherit the mode. Slurm abbreviates it to one letter.
    if let Some(mode) = settings.text("open-mode").and_then(|mode| mode.get(..1)) {
        set("OPEN_MODE", mode);
    }

    if let Some(ids) = file.array.as_ref().and_then(|array| array.ids.as_ref())
        && let Some((first_range, last_range)) = ids.numbers.first().zip(ids.numbers.last())
    {
        // The step is the N in `1-9:N`. If several ranges have a step, Slurm reports the first step.
        let step = settings.text("array").and_then(|text| {
            let (_, after_colon) = text.split_once(':')?;
            after_colon.split([',', '%']).next()
        });
        let last_task = last_range.first + (last_range.count - 1) * last_range.step;
        set("ARRAY_TASK_COUNT", &ids.count().to_string());
        set("ARRAY_TASK_MIN", &first_range.first.to_string());
        set("ARRAY_TASK_MAX", &last_task.to_string());
        set("ARRAY_TASK_STEP", step.unwrap_or("1"));
    }
    variables
}
