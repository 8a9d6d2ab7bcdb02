//! Slurm's commands. The cluster knows nothing of Slurm: these commands translate, and the agent emulates Slurm inside
//! a job.
//!
//! `hodei-node slurm squeue -h` and a [`link`] named `squeue` are the same command. Each command parses its arguments
//! without clap, because `-o` and `-h` must have their Slurm meanings.

mod allocation;
mod immediate;
pub mod link;
pub mod numbers;
mod queries;
mod salloc;
pub mod sbatch;
mod srun;
mod time;

use std::{env, ffi::OsStr, os::unix::process::CommandExt as _, path::PathBuf, process};

use hodei_slurm::{
    OUTAGE, VERSION,
    batch::{CLIENT_VARIABLE, DIRECTORY_VARIABLE},
};

use crate::{
    Global,
    commands::job::interactive::session::shepherd,
    exit::{CommandFuture, CommandResult, Failure, code},
    output,
};

pub const NAMES: [&str; 10] =
    ["sbatch", "srun", "salloc", "squeue", "sacct", "scancel", "sinfo", "scontrol", "seff", "sstat"];

pub const HELP: &str = "Slurm's commands, with Slurm's options:
  sbatch, srun, salloc, squeue, sacct, scancel, sinfo, scontrol, seff, sstat

Example:
  hodei-node slurm link ~/.local/bin
  hodei-node slurm squeue -u $USER";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create links named sbatch, srun, squeue and so on, for tools that call Slurm
    Link(link::Args),
    /// One of [`NAMES`], and its arguments.
    #[command(external_subcommand)]
    Named(Vec<String>),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Link(args) => Box::pin(std::future::ready(args.run(global))),
            Self::Named(words) => Box::pin(async move { run_named(global, &words).await }),
        }
    }
}

async fn run_named(global: &Global, words: &[String]) -> CommandResult {
    let Some((name, words)) = words.split_first().filter(|(name, _)| NAMES.contains(&name.as_str())) else {
        return Err(Failure::bad_input(format!("expected link, or one of {}", NAMES.join(", "))).with_code("usage"));
    };

    if let Some(result) = shepherd::serve_if_ordered(global).await {
        return result;
    }

    // Inside a batch job, run the job's own `srun` or `salloc` instead. Do not do so for the other commands: the job's
    // versions of them may call `hodei-node slurm NAME`, which would loop forever.
    if name == "srun" || name == "salloc" {
        defer_to_job(name, words);
    }
    Ok(dispatch(global, name, words).await.unwrap_or_else(|failure| report(name, &failure)))
}

async fn dispatch(global: &Global, name: &str, words: &[String]) -> CommandResult {
    if words.first().is_some_and(|first| first == "--version" || first == "-V") {
        return output::line(VERSION).map(|()| 0);
    }

    match name {
        "sbatch" => sbatch::run(global, words).await,
        "srun" => srun::run(global, words).await,
        "salloc" => salloc::run(global, words).await,
        "squeue" => queries::squeue::run(global, words).await,
        "sacct" => queries::sacct::run(global, words).await,
        "scancel" => queries::scancel::run(global, words).await,
        "sinfo" => queries::sinfo::run(global, words).await,
        "scontrol" => queries::scontrol::run(global, words).await,
        "seff" => queries::seff::run(global, words).await,
        "sstat" => queries::sstat::run(global, words).await,
        _ => Err(Failure::other("Hodei does not have this command")),
    }
}

/// Prints a failure as Slurm does, and returns the exit code.
fn report(name: &str, failure: &Failure) -> u8 {
    if failure.exit == code::UNREACHABLE {
        output::note(format_args!("{}", outage_line(name)));
    }
    output::note_lines(format_args!("{name}: error: {failure}"));
    code::FAILURE
}

/// What this command of Slurm prints for an unreachable cluster.
fn outage_line(name: &str) -> String {
    let context = match name {
        "squeue" | "scontrol" | "scancel" => "slurm_load_jobs error".to_owned(),
        "sinfo" => "slurm_load_partitions".to_owned(),
        "sbatch" => "sbatch: error: Batch job submission failed".to_owned(),
        _ => format!("{name}: error"),
    };
    format!("{context}: {OUTAGE}")
}

/// The directory of the batch job in which this process runs.
pub fn job_directory() -> Option<PathBuf> {
    env::var_os(DIRECTORY_VARIABLE).filter(|directory| !directory.is_empty()).map(PathBuf::from)
}

/// Inside a batch job, replaces this process with the job's own command, which knows the allocation.
pub fn defer_to_job(name: &str, words: &[impl AsRef<OsStr>]) {
    let Some(directory) = job_directory() else { return };
    let program = directory.join("bin").join(name);
    if !program.exists() {
        return;
    }

    let client = env::current_exe().ok().map(|path| (CLIENT_VARIABLE, path));
    let error = process::Command::new(&program).arg0(name).args(words).envs(client).exec();
    let failure = Failure::other(format!("cannot execute {}: {error}", program.display()));
    process::exit(report(name, &failure).into());
}
