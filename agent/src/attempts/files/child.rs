//! The process that runs a [`Task`] as the job's user, if that is not the agent's.
//!
//! Its standard input is a socket. One message brings the task and the file, and one carries the result back. The process
//! changes its user after its exec, so other processes of that user can neither trace it nor reach its descriptors.

use std::{
    fs::File,
    io,
    os::{fd::AsFd as _, unix::process::CommandExt as _},
    process::{Command, ExitCode, Stdio},
    time::Duration,
};

use nix::{
    sys::{
        prctl::set_pdeathsig,
        signal::{SigSet, Signal},
    },
    unistd::{Gid, Uid, setgid, setgroups, setuid},
};
use tokio_util::sync::CancellationToken;

use super::{
    Trouble,
    task::{Done, Task},
};
use crate::{
    host::{job_dir::User, socket::Socket},
    process::spawn::take_stdin,
    watchdog::{
        handle::{FORK, Program},
        launch,
    },
};

/// The command that starts this binary as such a process.
pub const COMMAND: &str = "move-files";
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a task in a new process, and reaps it. Blocking: the process dies with this thread.
pub(super) fn run(
    task: &Task,
    user: &User,
    program: &Program,
    file: &File,
    stop: &CancellationToken,
) -> Result<Done, Trouble> {
    let (socket, theirs) = Socket::pair()?;
    let order = launch::to_file(&serde_json::to_vec(&(user, task)).map_err(io::Error::other)?)?;
    socket.send(COMMAND.as_bytes(), &[order.as_fd(), file.as_fd()])?;
    let mut child = {
        let mut command = Command::new(&program.0);
        command.arg0("hodei-files").arg(COMMAND).env_clear().current_dir("/").stdin(theirs).stdout(Stdio::null());
        // Ctrl-C in the agent's terminal only begins a drain.
        command.process_group(0);
        let _no_script_is_written = FORK.lock();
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
        Some(answer) => serde_json::from_slice(&answer.bytes).map_err(io::Error::other)?,
        None => Err(Trouble::Passing(format!("the process that moves files has ended ({status})"))),
    }
}

#[must_use]
pub fn main() -> ExitCode {
    // If every process of the machine gets SIGTERM, the outputs of a job that has succeeded are still needed.
    let _ = SigSet::from(Signal::SIGTERM).thread_block();
    let answer = |agent: Socket| agent.send(&serde_json::to_vec(&serve(&agent))?, &[]);
    if take_stdin().map(Socket::inherited).and_then(answer).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn serve(agent: &Socket) -> Result<Done, Trouble> {
    let along = agent.receive()?.and_then(|order| <[_; 2]>::try_from(order.descriptors).ok());
    let [order, file] = along.ok_or_else(|| io::Error::other("no task has come"))?;
    let (user, task): (User, Task) = serde_json::from_slice(&launch::from_file(order)?).map_err(io::Error::other)?;
    become_user(&user).map_err(|error| Trouble::Refused(format!("cannot run as the job's user: {error}")))?;
    if !agent.is_open() {
        return Err(Trouble::Passing("the agent is gone".to_owned()));
    }
    task.run(&file.into(), &CancellationToken::new())
}

fn become_user(user: &User) -> nix::Result<()> {
    setgid(Gid::from_raw(user.gid))?;
    setgroups(&user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    setuid(Uid::from_raw(user.uid))?;
    // Last, because the kernel drops the request when the user changes.
    set_pdeathsig(Signal::SIGKILL)
}
