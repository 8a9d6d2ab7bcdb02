//! The one table of the options of `sbatch`, `salloc` and `srun`, for the command line and the agent. An option has its
//! Slurm meaning, is ignored with a warning, or is ignored silently if no result can depend on it. Any other option is an
//! error. `cluster-tests/system/slurm/layouts/options.txt` records what a real Slurm does with the ignored ones.

use self::Command::{Salloc, Sbatch, Srun, Step};
use crate::getopt::{self, Opt, OptionErrorKind, ParsedArgs, Until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Sbatch,
    Salloc,
    /// An `srun` that creates a job.
    Srun,
    /// An `srun` inside an existing job. It ignores options that describe only the job, such as `--partition`.
    Step,
}

const ALL: &[Command] = &[Sbatch, Salloc, Srun, Step];
const NEW_JOB: &[Command] = &[Sbatch, Salloc, Srun];

/// Each option, with the commands that accept it.
const OPTIONS: &[(Opt, &[Command])] = &[
    (Opt::value("account").short('A'), ALL),
    (Opt::value("array").short('a'), &[Sbatch]),
    (Opt::value("begin").short('b'), NEW_JOB),
    (Opt::value("chdir").short('D'), ALL),
    (Opt::value("constraint").short('C'), ALL),
    (Opt::value("cores-per-socket"), ALL),
    (Opt::value("cpus-per-gpu"), ALL),
    (Opt::value("cpus-per-task").short('c'), ALL),
    (Opt::value("dependency").short('d'), NEW_JOB),
    (Opt::value("distribution").short('m'), ALL),
    (Opt::value("error").short('e'), &[Sbatch, Srun, Step]),
    (Opt::switch("exact"), &[Srun, Step]),
    (Opt::value("exclude").short('x'), ALL),
    (Opt::optional_value("exclusive"), ALL),
    (Opt::value("export"), ALL),
    (Opt::switch("external-launcher"), &[Step]),
    (Opt::value("gpu-bind"), ALL),
    (Opt::value("gpus").short('G'), ALL),
    (Opt::value("gpus-per-node"), ALL),
    (Opt::value("gpus-per-task"), ALL),
    (Opt::value("gres"), ALL),
    (Opt::switch("help").short('h').alias("usage"), ALL),
    (Opt::value("hint"), ALL),
    (Opt::switch("hold").short('H'), NEW_JOB),
    (Opt::switch("ignore-pbs"), &[Sbatch]),
    (Opt::optional_value("immediate").short('I'), &[Salloc, Srun]),
    (Opt::value("input").short('i'), &[Sbatch, Srun, Step]),
    (Opt::value("job-name").short('J'), ALL),
    (Opt::value("jobid"), &[Step]),
    (Opt::optional_value("kill-on-bad-exit").short('K'), &[Srun, Step]),
    (Opt::value("kill-on-invalid-dep"), &[Sbatch]),
    (Opt::switch("label").short('l'), &[Srun, Step]),
    (Opt::value("mail-type"), ALL),
    (Opt::value("mem"), ALL),
    (Opt::value("mem-per-cpu"), ALL),
    (Opt::value("mem-per-gpu"), ALL),
    (Opt::value("mincpus"), NEW_JOB),
    (Opt::value("mpi"), &[Srun, Step]),
    (Opt::optional_value("nice"), NEW_JOB),
    (Opt::optional_value("no-kill").short('k'), ALL),
    (Opt::switch("no-requeue"), &[Sbatch]),
    (Opt::switch("no-shell"), &[Salloc]),
    (Opt::value("nodelist").short('w'), ALL),
    (Opt::value("nodes").short('N'), ALL),
    (Opt::value("ntasks").short('n'), ALL),
    (Opt::value("ntasks-per-gpu"), NEW_JOB),
    (Opt::value("ntasks-per-node").alias("tasks-per-node"), ALL),
    (Opt::value("open-mode"), &[Sbatch, Srun, Step]),
    (Opt::value("output").short('o'), &[Sbatch, Srun, Step]),
    (Opt::switch("overcommit").short('O'), &[Step]),
    (Opt::switch("overlap"), &[Srun, Step]),
    (Opt::switch("parsable"), &[Sbatch]),
    (Opt::value("partition").short('p'), ALL),
    (Opt::switch("preserve-env").short('E'), &[Srun, Step]),
    (Opt::optional_value("propagate"), NEW_JOB),
    (Opt::switch("pty"), &[Srun, Step]),
    (Opt::switch("quiet").short('Q'), ALL),
    (Opt::value("relative").short('r'), &[Step]),
    (Opt::switch("requeue"), &[Sbatch]),
    (Opt::value("signal"), NEW_JOB),
    (Opt::value("sockets-per-node"), ALL),
    (Opt::switch("test-only"), NEW_JOB),
    (Opt::value("threads-per-core"), ALL),
    (Opt::value("time").short('t'), ALL),
    (Opt::value("tmp"), NEW_JOB),
    (Opt::switch("unbuffered").short('u'), &[Srun, Step]),
    (Opt::switch("version").short('V'), NEW_JOB),
    (Opt::switch("wait").short('W'), &[Sbatch]),
    (Opt::value("wait").short('W'), &[Srun, Step]),
    (Opt::value("wrap"), &[Sbatch]),
    // These change a job in Slurm, but not a step. A job that they would change gets a warning.
    (Opt::value("core-spec").short('S'), ALL),
    (Opt::value("ntasks-per-socket"), ALL),
    (Opt::switch("spread-job"), ALL),
    // The rest are safe to ignore: they label a job, tune its speed, or ask for what Hodei does anyway.
    (Opt::value("acctg-freq"), ALL),
    (Opt::switch("bell"), &[Salloc]),
    (Opt::value("clusters").short('M'), ALL),
    (Opt::value("comment"), ALL),
    (Opt::switch("contiguous"), ALL),
    (Opt::value("cpu-bind").alias("cpu_bind"), &[Srun, Step]),
    (Opt::value("cpu-freq"), ALL),
    (Opt::optional_value("get-user-env"), &[Sbatch, Salloc]),
    (Opt::value("gpu-freq"), ALL),
    (Opt::value("gres-flags"), ALL),
    (Opt::value("mail-user"), ALL),
    (Opt::value("mem-bind").alias("mem_bind"), ALL),
    (Opt::switch("no-bell"), &[Salloc]),
    (Opt::value("ntasks-per-core"), ALL),
    (Opt::switch("oversubscribe").short('s'), ALL),
    (Opt::value("profile"), ALL),
    (Opt::value("qos").short('q'), ALL),
    (Opt::value("switches"), ALL),
    (Opt::value("time-min"), ALL),
    (Opt::switch("use-min-nodes"), ALL),
    (Opt::switch("verbose").short('v'), ALL),
    (Opt::value("wait-all-nodes"), &[Sbatch, Salloc]),
    (Opt::value("wckey"), ALL),
    (Opt::switch("whole"), &[Step]),
];

/// The options of `sbatch` in release 0.5.0. An abbreviation of one stays valid, even if it also fits a later option.
const ORIGINAL_NAMES: &str = "\
    account array chdir comment cpus-per-gpu cpus-per-task dependency error exclude export gpus gpus-per-node \
    gpus-per-task gres hold ignore-pbs job-name kill-on-invalid-dep mail-type mail-user mem mem-per-cpu \
    mem-per-gpu no-requeue nodelist nodes ntasks ntasks-per-node open-mode output parsable partition qos requeue \
    signal test-only time tmp wait wrap";

/// The options of Slurm's `sbatch` and `srun` that [`OPTIONS`] lacks.
const UNSUPPORTED_NAMES: &str = "\
    accel-bind batch bb bbf bcast bcast-exclude cluster-constraint compress consolidate-segments deadline delay-boot \
    disable-status epilog export-file extra extra-node-info gid gpus-per-socket het-group licenses \
    mcs-label msg-timeout multi-prog network no-allocate nodefile oom-kill-step power prefer priority \
    prolog quit-on-interrupt reboot reservation resv-ports segment send-libs slurmd-debug spread-segments stepmgr \
    task-epilog task-prolog thread-spec threads tres-bind tres-per-task uid wait-for-children x11";

/// Whether Slurm may accept the option that Hodei has rejected. Otherwise the error is a mistake in both.
pub fn is_unsupported(error: &getopt::Error) -> bool {
    if error.kind != OptionErrorKind::Unknown {
        return false;
    }
    // Slurm uses nearly every letter.
    let Some(option) = error.word.strip_prefix("--") else { return true };

    let name = option.split_once('=').map_or(option, |(name, _)| name);
    let mut known = OPTIONS.iter().map(|(option, _)| option.name).chain(UNSUPPORTED_NAMES.split(' '));
    // Plugins such as Pyxis add many options for containers.
    name.contains("container") || known.any(|known| known.starts_with(name))
}

/// Whether any command has an option of this name.
pub fn exists(name: &str) -> bool {
    OPTIONS.iter().any(|(option, _)| option.name == name)
}

impl Command {
    pub fn name(self) -> &'static str {
        match self {
            Sbatch => "sbatch",
            Salloc => "salloc",
            Srun | Step => "srun",
        }
    }

    pub fn options(self) -> Vec<Opt> {
        OPTIONS.iter().filter(|(_, commands)| commands.contains(&self)).map(|(option, _)| *option).collect()
    }

    /// Splits a command line into options and the operands that follow them.
    pub fn parse(self, words: &[String]) -> Result<ParsedArgs, getopt::Error> {
        let mut options = self.options();
        match getopt::parse(&options, words, Until::FirstOperand) {
            Err(error) if error.kind == OptionErrorKind::Ambiguous => {
                options.retain(|option| self.keeps_abbreviations_of(option.name));
                getopt::parse(&options, words, Until::FirstOperand).map_err(|_| error)
            }
            parsed => parsed,
        }
    }

    /// Whether an option wins an abbreviation that a later release has made ambiguous.
    fn keeps_abbreviations_of(self, option: &str) -> bool {
        match self {
            Sbatch => ORIGINAL_NAMES.split(' ').any(|name| name == option),
            Salloc | Srun | Step => !["immediate", "preserve-env"].contains(&option),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_accepts_its_own_options() {
        for (word, expected) in [
            ("-N2", ALL),
            ("--hold", NEW_JOB),
            ("--pty", &[Srun, Step]),
            ("--no-shell", &[Salloc]),
            ("--jobid=1", &[Step]),
            ("--job=name", NEW_JOB),
            ("--ti=1", &[Sbatch]),
            ("--i=1", &[Salloc, Srun, Step]),
            ("-W", &[Sbatch]),
            ("-W5", &[Srun, Step]),
            ("-I30", &[Salloc, Srun]),
            ("--preserve-env", &[Srun, Step]),
            ("--x11", &[]),
        ] {
            let accepts = |command: &Command| command.parse(&[word.to_owned()]).is_ok();
            assert_eq!(Vec::from_iter(ALL.iter().copied().filter(accepts)), expected, "{word}");
        }
    }
}
