//! Runs an operator's command with one line of JSON on its stdin. Alerts and notifications are delivered this way.

use std::{
    io,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use hodei_common::blocking::spawn_blocking;
use nix::unistd::{AccessFlags, access};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink},
    process::{ChildStderr, Command},
    time::timeout,
};

pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the end of a failed command's stderr, which its children may keep open.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_STDERR_BYTES: u64 = 1_000;

pub struct HookError {
    /// The exit status, or why there is none. All users may see it.
    pub reason: String,
    /// The start of stderr, which may contain a secret such as a webhook's URL.
    pub stderr: String,
}

/// Runs the command. Dropping the future kills it.
///
/// # Errors
/// The command did not exit with 0 within [`COMMAND_TIMEOUT`].
pub async fn run(command: &Path, input: &Value) -> Result<(), HookError> {
    let line = format!("{input}\n");
    let (reason, stderr) = match timeout(COMMAND_TIMEOUT, execute(command, line)).await {
        Ok(Ok((status, _))) if status.success() => return Ok(()),
        Ok(Ok((status, stderr))) => (status.to_string(), stderr),
        Ok(Err(error)) => (error.to_string(), String::new()),
        Err(_) => (format!("no exit within {} s", COMMAND_TIMEOUT.as_secs()), String::new()),
    };
    Err(HookError { reason, stderr })
}

/// Why the command cannot be started; `None` if it can.
pub async fn inspect(command: &Path) -> Option<String> {
    let command = command.to_owned();
    let checked = spawn_blocking(move || check_executable(&command)).await.ok()?;
    checked.err().map(|error| error.to_string())
}

fn check_executable(command: &Path) -> io::Result<()> {
    if command.metadata()?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(access(command, AccessFlags::X_OK)?)
}

/// Returns the exit status and, after a failure, the start of stderr as one line.
async fn execute(command: &Path, input: String) -> io::Result<(ExitStatus, String)> {
    let mut child = Command::new(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    // Keep reading stderr for a while after the command exits, so that its background children get no SIGPIPE.
    let reading = tokio::spawn(timeout(COMMAND_TIMEOUT, read_stderr_prefix(child.stderr.take())));
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore errors, because the command need not read its input.
        let _ = stdin.write_all(input.as_bytes()).await;
    }

    let status = child.wait().await?;
    if status.success() {
        return Ok((status, String::new()));
    }
    let Ok(Ok(Ok(stderr))) = timeout(STDERR_TIMEOUT, reading).await else { return Ok((status, String::new())) };
    Ok((status, String::from_utf8_lossy(&stderr).split_whitespace().collect::<Vec<_>>().join(" ")))
}

async fn read_stderr_prefix(stderr: Option<ChildStderr>) -> Vec<u8> {
    let mut start = Vec::new();
    if let Some(mut stderr) = stderr {
        let _ = (&mut stderr).take(MAX_STDERR_BYTES).read_to_end(&mut start).await;
        let _ = copy(&mut stderr, &mut sink()).await;
    }
    start
}
