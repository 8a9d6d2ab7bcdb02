//! A helper: a process that works on files for the agent, as the job's user and outside the job.
//!
//! Its stdin is a socket. One message brings the task, its file and perhaps another socket, and one carries the result back. The process
//! changes its user after its exec, so other processes of that user can neither trace it nor reach its descriptors.

use std::{
    fs::File,
    io,
    os::{fd::AsFd, unix::process::CommandExt as _},
    process::{Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use nix::sys::signal::{SigSet, Signal};
use serde::{Serialize, de::DeserializeOwned};
use tokio_util::sync::CancellationToken;

use super::{FORK_LOCK, Program, become_user, die_with_parent, take_stdin};
use crate::host::{disk, job_dir::User, socket::Socket};

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a task in a new process as `user`, or as the agent's user for `None`, and returns its answer. Blocking. The
/// process is killed if `stop` is cancelled or the calling thread exits.
///
/// The inner error is the status of a process that has exited without an answer.
pub fn run<Answer: DeserializeOwned>(
    (program, subcommand): (&Program, &str),
    user: Option<&User>,
    task: &impl Serialize,
    (file, connection): (&File, Option<Socket>),
    stop: &CancellationToken,
) -> io::Result<Result<Answer, ExitStatus>> {
    let (socket, theirs) = Socket::pair()?;
    let request = disk::memory_file(c"hodei-launch", &serde_json::to_vec(&(user, task))?)?;
    let descriptors: Vec<_> =
        [request.as_fd(), file.as_fd()].into_iter().chain(connection.as_ref().map(Socket::as_fd)).collect();
    socket.send(subcommand.as_bytes(), &descriptors)?;
    // From now on, the connection closes when the helper exits.
    drop(connection);

    let mut child = {
        let mut command = Command::new(&program.0);
        command.arg0("hodei-files").arg(subcommand).env_clear().current_dir("/").stdin(theirs).stdout(Stdio::null());
        // Ctrl-C in the agent's terminal only starts a drain, so it must not reach the helper.
        command.process_group(0);
        let _no_script_is_written = FORK_LOCK.lock();
        command.spawn()?
    };

    let answer = loop {
        match socket.receive_within(STOP_POLL_INTERVAL) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && !stop.is_cancelled() => {}
            answer => break answer,
        }
    };

    child.kill()?;
    let status = child.wait()?;
    match answer? {
        Some(answer) => Ok(Ok(serde_json::from_slice(&answer.bytes)?)),
        None => Ok(Err(status)),
    }
}

/// The main function of a helper. `refused` builds the error that is returned if the user cannot be changed.
pub fn main<Task: DeserializeOwned, Output: Serialize, Error: Serialize + From<io::Error>>(
    work: impl FnOnce(Task, File, Option<Socket>) -> Result<Output, Error>,
    refused: impl FnOnce(String) -> Error,
) -> ExitCode {
    // Survive the SIGTERM of a machine shutdown: the outputs of a job that has succeeded are still needed.
    let _ = SigSet::from(Signal::SIGTERM).thread_block();

    let serve = |agent: &Socket| {
        let mut descriptors = agent.receive()?.into_iter().flat_map(|request| request.descriptors);
        let (Some(request), Some(file)) = (descriptors.next(), descriptors.next()) else {
            return Err(io::Error::other("received no task").into());
        };
        let (user, task): (Option<User>, _) =
            serde_json::from_slice(&disk::read_all(&request.into())?).map_err(io::Error::other)?;

        // Change the user first, because that clears the parent-death signal.
        let changed = user.as_ref().map_or(Ok(()), become_user).and_then(|()| die_with_parent());
        changed.map_err(|error| refused(format!("cannot run as the job's user: {error}")))?;

        if !agent.is_open() {
            return Err(io::Error::other("the agent is gone").into());
        }
        work(task, file.into(), descriptors.next().map(Socket::inherited))
    };

    let answer = |agent: Socket| agent.send(&serde_json::to_vec(&serve(&agent))?, &[]);
    if take_stdin().map(Socket::inherited).and_then(answer).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
