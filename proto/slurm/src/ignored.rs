//! The options that `sbatch` and `srun` accept and ignore, on the command line and inside a job.

use crate::getopt::Opt;

/// These options are safe to ignore: they label a job, tune its speed, or permit something that Hodei never does. The
/// same holds for `--comment`, `--mail-user` and `--qos`, which are not listed here.
pub const IGNORED: &[Opt] = &[
    Opt::value("acctg-freq"),
    Opt::value("clusters").short('M'),
    Opt::switch("contiguous"),
    Opt::value("core-spec").short('S'),
    Opt::value("cores-per-socket"),
    Opt::value("cpu-freq"),
    Opt::value("gpu-freq"),
    Opt::value("gres-flags"),
    Opt::value("hint"),
    Opt::value("mem-bind").alias("mem_bind"),
    Opt::value("ntasks-per-core"),
    Opt::value("ntasks-per-socket"),
    Opt::switch("oversubscribe").short('s'),
    Opt::value("profile"),
    Opt::value("sockets-per-node"),
    Opt::switch("spread-job"),
    Opt::value("switches"),
    Opt::value("threads-per-core"),
    Opt::value("time-min"),
    Opt::switch("use-min-nodes"),
    Opt::switch("verbose").short('v'),
    Opt::value("wckey"),
];
