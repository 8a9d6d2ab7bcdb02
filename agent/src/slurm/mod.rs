//! What happens inside a batch job of `sbatch`: the script, its output files and signals, `srun`, and Slurm's other
//! commands.
//!
//! A batch job has one attempt on each of its machines, which are numbered by rank. The main process of each attempt
//! is called a [`member`]. A *step* is one call of `srun`, and its *tasks* are the processes that it starts. The member
//! of rank 0 runs the script and the [coordinator](steps) of all steps. The other members reserve their machines, and
//! run tasks. A job on one machine has only rank 0.
//!
//! ```text
//! rank 0:  watchdog ─ member ─┬ script ─ srun ┄┄ socket ┄┄► member
//!                       ▲     └ tasks
//!                       ╚═ agent ⇄ nodes ⇄ agent ═╗
//! rank 1:  watchdog ─ member ◄════════════════════╝
//!                       └ tasks
//! ```
//!
//! 1. The agent of each other rank attaches its member to rank 0, through the relay of `job exec`. A [`link`] resends
//!    frames after a broken connection, so steps survive restarts of nodes and agents.
//! 2. Once all ranks have joined, rank 0 starts the script. Its PATH has the job's [`directory`], where Slurm's
//!    [`commands`] are links to this program.
//! 3. `srun` sends a step to its own member. The coordinator waits for free cores, GPUs and memory, and orders the
//!    members to start the tasks. Output and exit codes return the same way ([`protocol`]). The tasks of a step are
//!    one [`mpi`] world.
//! 4. When the script has ended, rank 0 exits with its exit code, and the others with 0.
//!
//! `salloc`, and `srun` with several tasks, submit batch jobs with a one-line script. For an `srun` with a single task,
//! the member runs that task in the script's place. If a job has input or a terminal, its member on rank 0 is the child
//! of an [interactive](crate::process::terminal::interactive) main process, and passes both on.
//!
//! All these processes belong to the job and run as its user. The agent only starts the member, carries its link, and
//! reads its [`outcome`].

mod clock;
mod commands;
mod directory;
mod exec;
mod lines;
mod link;
mod member;
pub mod mpi;
mod output_files;
mod protocol;
mod steps;
mod stop_line;
pub(crate) mod variables;

use std::{
    collections::BTreeMap,
    ffi::{CString, OsString},
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use hodei_proto::v1::Reason;
use hodei_slurm::batch::{Batch, DIRECTORY_VARIABLE, REQUEUE_CODE, TASK_VARIABLE, VARIABLE};
use serde::{Deserialize, Serialize};

use crate::process::spawn::c_string;

/// The role of an attempt in its batch job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Rank 0, which runs the script.
    Script,
    /// Any other rank. It keeps its machine allocated for the tasks of `srun`, and its agent connects it to rank 0.
    Holder,
}

impl Role {
    /// The role of an attempt with this environment; `None` if it is not part of a batch job.
    pub fn of(variables: &BTreeMap<String, String>) -> Option<Self> {
        let is_holder = variables.get(variables::RANK).is_some_and(|rank| rank != "0");
        variables.contains_key(VARIABLE).then_some(if is_holder { Self::Holder } else { Self::Script })
    }
}

/// Whether a job with this environment is the single task of an `srun`.
pub fn is_single_task(variables: &BTreeMap<String, String>) -> bool {
    variables.contains_key(TASK_VARIABLE)
}

/// The program and the arguments of a batch job's main process. `script` is in the job's private directory. `task` is
/// empty, or has the path, `argv[0]` and arguments of a single task.
pub fn main_process(
    script: &Path,
    task: impl IntoIterator<Item = io::Result<CString>>,
) -> (PathBuf, io::Result<Vec<CString>>) {
    let agent_user = nix::unistd::geteuid().to_string();
    let words = [c_string("hodei-batch"), c_string(member::COMMAND), c_string(agent_user), c_string(script)];
    ("/proc/self/exe".into(), words.into_iter().chain(task).collect())
}

/// The environment variable through which a batch job's processes, including those of `job exec`, find Slurm's
/// commands.
pub fn directory_variable(private: &Path) -> (String, String) {
    (DIRECTORY_VARIABLE.to_owned(), private.join(directory::NAME).to_string_lossy().into_owned())
}

/// Adjusts the end reason of an attempt for a batch job: a requeue takes precedence over a timeout.
pub fn outcome(reason: Reason) -> Reason {
    if reason.kind == "timeout" && reason.exit_code == Some(REQUEUE_CODE) {
        return Reason { kind: "exited".to_owned(), deadline: String::new(), ..reason };
    }
    reason
}

/// Runs a Slurm command or a batch subcommand if the arguments name one. Otherwise returns `None`.
pub fn main() -> Option<ExitCode> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let name = Path::new(words.first()?).file_name()?.to_str()?;
    match &words[1..] {
        rest if directory::COMMANDS.contains(&name) => Some(commands::main(name, rest)),
        [command, rest @ ..] if command == member::COMMAND => Some(member::main(rest)),
        [command, rest @ ..] if command == exec::COMMAND => Some(exec::main(rest)),
        _ => None,
    }
}

/// Sets a batch job's time limit to the timeout of its spec. They differ after an update, after a retry with a new
/// timeout, and if the timeout is the default of a limit.
pub fn sync_time_limit(spec: &mut hodei_proto::v1::JobSpec) {
    if let Some(encoded) = spec.env.get_mut(VARIABLE)
        && let Ok(batch) = Batch::decode(encoded)
    {
        *encoded = Batch { limit_seconds: spec.timeout_ms.div_ceil(1_000), ..batch }.encode();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_requeue_outranks_the_timeout() {
        let kind =
            |kind: &str, code| outcome(Reason { kind: kind.into(), exit_code: Some(code), ..Reason::default() }).kind;
        assert_eq!(kind("timeout", REQUEUE_CODE), "exited");
        assert_eq!(kind("timeout", 0), "timeout");
        assert_eq!(kind("cancelled", REQUEUE_CODE), "cancelled");
    }
}
