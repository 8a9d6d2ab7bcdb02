//! The options that `sbatch` and `srun` accept. Each has its Slurm meaning, or is ignored if no result can depend on
//! it. Any other option is an error.

use std::sync::LazyLock;

use hodei_slurm::{getopt::Opt, ignored::IGNORED};

/// The options of one command.
#[derive(Debug)]
pub struct Table {
    pub command: &'static str,
    pub options: Vec<Opt>,
    /// Environment variables, each with the option that it sets.
    pub variables: &'static [(&'static str, &'static str)],
}

pub static SBATCH: LazyLock<Table> = LazyLock::new(|| Table {
    command: "sbatch",
    options: [ORIGINAL_COMMON, ORIGINAL_SBATCH_ONLY, COMMON, IGNORED, SBATCH_ONLY].concat(),
    variables: SBATCH_VARIABLES,
});

pub static SRUN: LazyLock<Table> = LazyLock::new(|| Table {
    command: "srun",
    options: [ORIGINAL_COMMON, COMMON, IGNORED, SRUN_ONLY].concat(),
    variables: SRUN_VARIABLES,
});

/// The options of release 0.5.0. An abbreviation of one of them stays valid, even if it also fits a later option.
pub static ORIGINAL_OPTIONS: LazyLock<Vec<Opt>> = LazyLock::new(|| [ORIGINAL_COMMON, ORIGINAL_SBATCH_ONLY].concat());

const ORIGINAL_COMMON: &[Opt] = &[
    Opt::value("account").short('A'),
    Opt::value("chdir").short('D'),
    Opt::value("comment"),
    Opt::value("cpus-per-gpu"),
    Opt::value("cpus-per-task").short('c'),
    Opt::value("dependency").short('d'),
    Opt::value("error").short('e'),
    Opt::value("exclude").short('x'),
    Opt::value("export"),
    Opt::value("gpus").short('G'),
    Opt::value("gpus-per-node"),
    Opt::value("gpus-per-task"),
    Opt::value("gres"),
    Opt::switch("hold").short('H'),
    Opt::value("job-name").short('J'),
    Opt::value("mail-type"),
    Opt::value("mail-user"),
    Opt::value("mem"),
    Opt::value("mem-per-cpu"),
    Opt::value("mem-per-gpu"),
    Opt::value("nodelist").short('w'),
    Opt::value("nodes").short('N'),
    Opt::value("ntasks").short('n'),
    Opt::value("ntasks-per-node").alias("tasks-per-node"),
    Opt::value("open-mode"),
    Opt::value("output").short('o'),
    Opt::value("partition").short('p'),
    Opt::value("qos").short('q'),
    Opt::value("signal"),
    Opt::switch("test-only"),
    Opt::value("time").short('t'),
    Opt::value("tmp"),
];

const ORIGINAL_SBATCH_ONLY: &[Opt] = &[
    Opt::value("array").short('a'),
    Opt::switch("ignore-pbs"),
    Opt::value("kill-on-invalid-dep"),
    Opt::switch("no-requeue"),
    Opt::switch("parsable"),
    Opt::switch("requeue"),
    Opt::switch("wait").short('W'),
    Opt::value("wrap"),
];

const COMMON: &[Opt] = &[
    Opt::value("begin").short('b'),
    Opt::value("constraint").short('C'),
    Opt::value("distribution").short('m'),
    Opt::optional_value("exclusive"),
    Opt::value("gpu-bind"),
    Opt::switch("help").short('h').alias("usage"),
    Opt::value("input").short('i'),
    Opt::value("mincpus"),
    Opt::optional_value("nice"),
    Opt::optional_value("no-kill").short('k'),
    Opt::value("ntasks-per-gpu"),
    Opt::optional_value("propagate"),
    Opt::switch("quiet").short('Q'),
    Opt::switch("version").short('V'),
];

/// Options that `sbatch` accepts and ignores. `--get-user-env` has no effect because the submitter's variables override
/// those of a login shell. `--wait-all-nodes` has none because all machines of a job always start together.
const SBATCH_ONLY: &[Opt] = &[Opt::optional_value("get-user-env"), Opt::value("wait-all-nodes")];

const SRUN_ONLY: &[Opt] = &[
    Opt::value("cpu-bind").alias("cpu_bind"),
    Opt::switch("exact"),
    Opt::optional_value("kill-on-bad-exit").short('K'),
    Opt::switch("label").short('l'),
    Opt::value("mpi"),
    Opt::switch("overlap"),
    Opt::switch("pty"),
    Opt::switch("unbuffered").short('u'),
    Opt::value("wait").short('W'),
];

const SBATCH_VARIABLES: &[(&str, &str)] = &[
    ("SBATCH_ACCOUNT", "account"),
    ("SBATCH_ARRAY_INX", "array"),
    ("SBATCH_CLUSTERS", "clusters"),
    ("SBATCH_CONSTRAINT", "constraint"),
    ("SBATCH_CPUS_PER_GPU", "cpus-per-gpu"),
    ("SBATCH_DISTRIBUTION", "distribution"),
    ("SBATCH_ERROR", "error"),
    ("SBATCH_EXCLUSIVE", "exclusive"),
    ("SBATCH_EXPORT", "export"),
    ("SBATCH_GET_USER_ENV", "get-user-env"),
    ("SBATCH_GPUS", "gpus"),
    ("SBATCH_GPUS_PER_NODE", "gpus-per-node"),
    ("SBATCH_GPUS_PER_TASK", "gpus-per-task"),
    ("SBATCH_GRES", "gres"),
    ("SBATCH_HINT", "hint"),
    ("SBATCH_IGNORE_PBS", "ignore-pbs"),
    ("SBATCH_INPUT", "input"),
    ("SBATCH_JOB_NAME", "job-name"),
    ("SBATCH_MEM_PER_CPU", "mem-per-cpu"),
    ("SBATCH_MEM_PER_GPU", "mem-per-gpu"),
    ("SBATCH_MEM_PER_NODE", "mem"),
    ("SBATCH_NO_REQUEUE", "no-requeue"),
    ("SBATCH_OPEN_MODE", "open-mode"),
    ("SBATCH_OUTPUT", "output"),
    ("SBATCH_PARTITION", "partition"),
    ("SBATCH_QOS", "qos"),
    ("SBATCH_REQUEUE", "requeue"),
    ("SBATCH_SIGNAL", "signal"),
    ("SBATCH_TIMELIMIT", "time"),
    ("SBATCH_WAIT", "wait"),
    ("SBATCH_WCKEY", "wckey"),
];

const SRUN_VARIABLES: &[(&str, &str)] = &[
    ("SLURM_ACCOUNT", "account"),
    ("SLURM_CONSTRAINT", "constraint"),
    ("SLURM_PARTITION", "partition"),
    ("SLURM_TIMELIMIT", "time"),
    ("SRUN_CPUS_PER_TASK", "cpus-per-task"),
];
