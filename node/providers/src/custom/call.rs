//! Runs an executable once, with a timeout and a bound on its output.

use std::{
    env,
    io::{self, ErrorKind},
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

use super::message::{Request, Verb};
use crate::{Failure, FailureKind, factory::refused};

/// The longest answer: a list of some ten thousand workers.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// How many of the last bytes of stderr are kept.
const MAX_STDERR_BYTES: usize = 64 << 10;
/// The longest line of stderr that a failure quotes, in characters.
const LONGEST_LINE: usize = 1_000;
/// How long to keep reading after the executable has exited. A process that it left behind may keep its output open forever.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The executable's name, as users know it.
pub(super) fn name(command: &Path) -> String {
    command.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Calls the executable with a verb, and returns its stdout. Dropping the future kills the executable.
pub(super) async fn run(command: &Path, verb: Verb, request: &Request<'_>) -> Result<Vec<u8>, Failure> {
    let said = |kind, words: &str| Failure::new(kind, format!("{} {verb}: {words}", name(command)));
    let input = serde_json::to_vec(request).map_err(|error| refused(error.to_string()))?;
    let mut child = start(command, verb).map_err(|error| {
        let kind =
            if error.kind() == ErrorKind::PermissionDenied { FailureKind::NotAllowed } else { FailureKind::Refused };
        said(kind, &format!("cannot run {}: {error}", command.display()))
    })?;
    let group = ProcessGroup(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
    let (mut answer, mut errors) = (BytesMut::new(), BytesMut::new());
    let ended = timeout(verb.timeout(), talk(&mut child, &input, &mut answer, &mut errors)).await;
    let last = last_line(&request.without_secrets(&errors));
    match ended {
        Err(_) => {
            let words = format!("timed out after {:?}{}", verb.timeout(), quoted(&last));
            Err(said(FailureKind::Unreachable, &words))
        }
        Ok(ended) => {
            // What the executable has left running may be a worker.
            group.keep();
            match ended {
                Ok(status) if status.success() => Ok(answer.into()),
                Ok(status) if last.is_empty() => Err(said(FailureKind::Refused, &format!("{status}, and no message"))),
                Ok(_) => {
                    let (kind, words) = kind_of(&last);
                    Err(said(kind, words))
                }
                Err(error) => Err(said(FailureKind::Refused, &format!("{error}{}", quoted(&last)))),
            }
        }
    }
}

fn start(command: &Path, verb: Verb) -> io::Result<Child> {
    // The node's own settings are not for others.
    let own = env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("HODEI_"));
    let mut command = Command::new(command);
    own.fold(&mut command, |command, name| command.env_remove(name));
    command.arg(verb.to_string()).current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Writes the request to stdin and reads until the executable exits.
async fn talk(
    child: &mut Child,
    request: &[u8],
    answer: &mut BytesMut,
    errors: &mut BytesMut,
) -> io::Result<ExitStatus> {
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write = async {
        if let Some(mut stdin) = stdin {
            // An executable need not read what it does not need.
            let _ = stdin.write_all(request).await;
        }
    };
    let read_answer = read(stdout, answer, |answer| {
        let is_long = answer.len() > MAX_RESPONSE_BYTES;
        if is_long { Err(io::Error::other(format!("the output exceeds {MAX_RESPONSE_BYTES} bytes"))) } else { Ok(()) }
    });
    let read_errors = read(stderr, errors, |errors| {
        if errors.len() > 2 * MAX_STDERR_BYTES {
            drop(errors.split_to(errors.len() - MAX_STDERR_BYTES));
        }
        Ok(())
    });
    let mut talk = std::pin::pin!(async { tokio::join!(write, read_answer, read_errors) });
    tokio::select! {
        ((), read_answer, read_errors) = &mut talk => {
            read_answer.and(read_errors)?;
            child.wait().await
        }
        status = child.wait() => {
            if let Ok(((), read_answer, read_errors)) = timeout(OUTPUT_DRAIN_TIMEOUT, &mut talk).await {
                read_answer.and(read_errors)?;
            }
            status
        }
    }
}

/// Reads to the end. `check` sees everything after each read.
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

/// Kills the executable's process group unless the executable has exited in time.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The runtime has not reaped the executable yet, so the id is still its group's.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// The last line with text in it.
fn last_line(errors: &str) -> String {
    let last = errors.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    last.chars().take(LONGEST_LINE).collect()
}

fn quoted(last: &str) -> String {
    if last.is_empty() { String::new() } else { format!("; last line of stderr: {last}") }
}

/// A line may begin with the name of a kind of failure, such as `quota: no machines are left`.
fn kind_of(line: &str) -> (FailureKind, &str) {
    let named = line.split_once(':').and_then(|(name, words)| {
        let kind = FailureKind::ALL.into_iter().find(|kind| kind.name() == name)?;
        Some((kind, words.trim()))
    });
    named.unwrap_or((FailureKind::Refused, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_can_name_the_kind_of_failure() {
        let errors = "trying\nquota: no machines: ask for more\n \n";
        let last = last_line(errors);
        assert_eq!(kind_of(&last), (FailureKind::Quota, "no machines: ask for more"));
        assert_eq!(kind_of("ssh: no route"), (FailureKind::Refused, "ssh: no route"));
    }
}
