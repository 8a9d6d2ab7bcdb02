//! Starts a worker's agent.

use std::{env, ffi::OsString, fs::File, iter, os::unix::fs::PermissionsExt as _, path::Path};

use tokio::process::Command;

use super::{directory::WorkerDirectory, io_failure};
use crate::{Failure, WorkerSpec, factory::refused};

/// Runs the agent and records its exit code, even if the node has exited by then.
///
/// The script gets the worker's locked output file as stdin, and moves it to descriptor 9. So child processes inherit
/// the lock even if they redirect their output. The shell ignores the signals that stop the agent, because it still has
/// to write the exit code.
const WRAPPER_SCRIPT: &str = r#"
exec 9<&0 </dev/null
trap '' HUP INT TERM
(trap - HUP INT TERM; exec "$@")
echo "$?" > exit.new && mv exit.new exit
"#;
/// The variables that agents inherit from the node. All others are cleared, because they may hold its settings and
/// secrets.
const INHERITED: [&str; 9] = ["PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "TZ", "TMPDIR"];

pub(super) fn check_executable(agent: &Path) -> Result<(), Failure> {
    let file = agent.metadata().map_err(|error| io_failure(agent, &error))?;
    if file.is_file() && file.permissions().mode() & 0o111 != 0 {
        return Ok(());
    }
    Err(refused(format!("the agent for workers, {}, is not an executable file", agent.display())))
}

/// Starts a worker's agent. `lock` is the lock of its directory. Blocking.
pub(super) fn agent(directory: &WorkerDirectory, lock: File, agent: &Path, spec: &WorkerSpec) -> Result<(), Failure> {
    check_executable(agent)?;
    let argv: Vec<OsString> =
        iter::once(agent.into()).chain(spec.arguments().into_iter().map(OsString::from)).collect();
    let mut variables: Vec<(OsString, OsString)> =
        spec.variables().into_iter().map(|(name, value)| (name.into(), value.into())).collect();
    variables.push(("HODEI_DATA_DIR".into(), directory.data().into()));
    // Offer no GPUs: the workers on this machine do not coordinate, so each would claim all of them.
    variables.push(("HODEI_GPUS".into(), "0".into()));

    launch(directory, lock, &argv, &variables)
}

/// Starts a program that inherits `lock`. Its exit code is written into the worker's directory. Needs a tokio runtime.
pub(crate) fn launch(
    directory: &WorkerDirectory,
    lock: File,
    argv: &[OsString],
    variables: &[(OsString, OsString)],
) -> Result<(), Failure> {
    let start = || {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WRAPPER_SCRIPT, "hodei-worker"]).args(argv).current_dir(&directory.path);
        command.env_clear().envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))));
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        command.stdin(lock.try_clone()?).stdout(lock.try_clone()?).stderr(lock);
        // Ctrl-C in the node's terminal must not reach its workers.
        command.process_group(0);

        directory.set_started(true)?;
        // Tokio reaps the shell when it exits, even though its handle is dropped.
        command.spawn().map(drop).inspect_err(|_| {
            let _ = directory.set_started(false);
        })
    };

    start().map_err(|error| io_failure(&directory.path, &error))
}
