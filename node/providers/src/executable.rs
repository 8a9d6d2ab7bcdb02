//! Runs an executable once, with a timeout and a bound on its output. Custom providers and secret sources are called
//! this way: the verb is the only argument, the request goes to stdin, the response comes from stdout, and the last
//! line of stderr says why a call failed.

use std::{
    env, io,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use bytes::BytesMut;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
    time::timeout,
};

/// The limit on stdout. It is enough for a list of tens of thousands of workers.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// How many of the last bytes of stderr are kept.
const MAX_STDERR_BYTES: usize = 64 << 10;
/// The longest line of stderr that a failure quotes, in characters.
const MAX_LINE_CHARS: usize = 1_000;
/// How long to keep reading after the executable has exited. A process that it left behind may keep its output open
/// forever.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The executable's file name, for messages.
pub(crate) fn name(command: &Path) -> String {
    command.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Why a call has no response. Each variant holds a message for users.
pub(crate) enum CallError {
    CannotRun(io::ErrorKind, String),
    TimedOut(String),
    /// The executable has failed. This is the last line of its stderr, if it wrote one.
    Failed(String),
}

/// Calls the executable with a verb, and returns its stdout. `mask` hides secrets in its stderr. Dropping the future
/// kills the executable.
pub(crate) async fn call(
    command: &Path,
    verb: &str,
    request: &[u8],
    time_limit: Duration,
    mask: impl Fn(&[u8]) -> String,
) -> Result<Vec<u8>, CallError> {
    let mut child = spawn(command, verb)
        .map_err(|error| CallError::CannotRun(error.kind(), format!("cannot run {}: {error}", command.display())))?;
    let group = ProcessGroup::of(&child);

    let mut response = BytesMut::new();
    let mut stderr_tail = BytesMut::new();
    let result = timeout(time_limit, communicate(&mut child, request, &mut response, &mut stderr_tail)).await;
    let last_stderr = last_line(&mask(&stderr_tail));
    let Ok(exit) = result else {
        return Err(CallError::TimedOut(format!("timed out after {time_limit:?}{}", stderr_suffix(&last_stderr))));
    };

    // A process that the executable left running may be a worker, so it must not be killed.
    group.keep();
    match exit {
        Ok(status) if status.success() => Ok(response.into()),
        Ok(status) if last_stderr.is_empty() => Err(CallError::Failed(format!("{status}, and no message"))),
        Ok(_) => Err(CallError::Failed(last_stderr)),
        Err(error) => Err(CallError::Failed(format!("{error}{}", stderr_suffix(&last_stderr)))),
    }
}

fn spawn(command: &Path, verb: &str) -> io::Result<Child> {
    let mut command = Command::new(command);
    // The executable must not inherit the node's settings.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("HODEI_") {
            command.env_remove(name);
        }
    }

    command.arg(verb).current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Writes the request to stdin and reads until the executable exits.
async fn communicate(
    child: &mut Child,
    request: &[u8],
    response: &mut BytesMut,
    stderr_tail: &mut BytesMut,
) -> io::Result<ExitStatus> {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();

    let write = async {
        if let Some(mut stdin) = stdin {
            // The executable may close stdin without reading the request.
            let _ = stdin.write_all(request).await;
        }
    };
    let read_stdout = read(stdout, response, |response| {
        if response.len() > MAX_RESPONSE_BYTES {
            return Err(io::Error::other(format!("the output exceeds {MAX_RESPONSE_BYTES} bytes")));
        }
        Ok(())
    });
    let read_stderr = read(stderr, stderr_tail, |stderr_tail| {
        if stderr_tail.len() > 2 * MAX_STDERR_BYTES {
            drop(stderr_tail.split_to(stderr_tail.len() - MAX_STDERR_BYTES));
        }
        Ok(())
    });

    // Either the pipes close first, or the executable exits first. After an exit, read only for a short time, because a
    // child of the executable may keep the pipes open.
    let mut pipes = std::pin::pin!(async { tokio::join!(write, read_stdout, read_stderr) });
    tokio::select! {
        ((), stdout_result, stderr_result) = &mut pipes => {
            stdout_result.and(stderr_result)?;
            child.wait().await
        }
        status = child.wait() => {
            if let Ok(((), stdout_result, stderr_result)) = timeout(OUTPUT_DRAIN_TIMEOUT, &mut pipes).await {
                stdout_result.and(stderr_result)?;
            }
            status
        }
    }
}

/// Reads until EOF. After each read, `check` may reject or trim the buffer.
async fn read(
    from: Option<impl AsyncRead + Unpin>,
    into: &mut BytesMut,
    check: impl Fn(&mut BytesMut) -> io::Result<()>,
) -> io::Result<()> {
    let Some(mut from) = from else { return Ok(()) };
    while from.read_buf(into).await? > 0 {
        check(into)?;
    }
    Ok(())
}

/// Kills the executable's process group when dropped, unless [`Self::keep`] was called.
struct ProcessGroup {
    id: Option<Pid>,
    /// A shell that kills the group if the node dies. The shell is a member of the group, and detects the node's death
    /// by EOF on its stdin. `None` if no shell could be started.
    guard: Option<Child>,
}

impl ProcessGroup {
    fn of(leader: &Child) -> Self {
        let id = leader.id().and_then(|id| i32::try_from(id).ok());
        let guard = id.and_then(|id| {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", "read -r line; kill -s KILL 0"]).env_clear().current_dir("/").process_group(id);
            shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
        });
        Self { id: id.map(Pid::from_raw), guard }
    }

    fn keep(mut self) {
        self.id = None;
        if let Some(guard) = &mut self.guard {
            let _ = guard.start_kill();
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.id {
            // Tokio has not reaped the executable yet, so its pid, which is the group's id, cannot have been reused.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// The last line that is not blank.
fn last_line(stderr_tail: &str) -> String {
    let last_stderr = stderr_tail.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    last_stderr.chars().take(MAX_LINE_CHARS).collect()
}

fn stderr_suffix(last_stderr: &str) -> String {
    if last_stderr.is_empty() { String::new() } else { format!("; last line of stderr: {last_stderr}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_group_ends_with_the_node_unless_it_is_kept() {
        use std::os::unix::process::ExitStatusExt as _;

        let spawn = || Command::new("cat").stdin(Stdio::piped()).process_group(0).kill_on_drop(true).spawn().unwrap();
        let mut hanging = spawn();
        let mut kept = spawn();
        ProcessGroup::of(&kept).keep();
        let mut group = ProcessGroup::of(&hanging);
        let _open = hanging.stdin.take();
        // The death of the node closes the pipe, and runs no destructor.
        drop(group.guard.as_mut().unwrap().stdin.take());
        assert_eq!(hanging.wait().await.unwrap().signal(), Some(9));
        group.keep();
        assert!(kept.wait().await.unwrap().success());
    }

    #[test]
    fn blank_lines_are_not_the_last_line() {
        assert_eq!(last_line("trying\nno route\n \n"), "no route");
    }
}
