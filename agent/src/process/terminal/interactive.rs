//! The main process of an interactive job. It runs the job's program, and exits as the program does.
//!
//! ```text
//! watchdog ─ attend ─ program          client ⇄ nodes ⇄ agent ⇄ socket ⇄ attend ⇄ program
//! ```
//!
//! Output is captured like that of any other job. Input comes through the [`InputServer`].

use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{self, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use hodei_common::gap;
use nix::{
    sys::signal::{SIGSTOP, kill},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncWriteExt as _,
    net::UnixListener,
    process::Child,
    runtime::Builder,
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    NOT_RUN_EXIT_CODE,
    input::{self, CLIENT_RECONNECT_TIMEOUT, InputServer, Screen},
    output::Output,
    program::{self, Input, Session},
    pty::Terminal,
};
use crate::{
    host::procfs::children_of,
    process::{
        exit::die_of_signal,
        notes,
        sessions::{self, STRAY_POLL_INTERVAL, Strays},
        timeout_file,
    },
};

/// The subcommand that runs [`main`]: `attend-job SETTINGS PROGRAM NAME ARGUMENT…`.
pub const COMMAND: &str = "attend-job";
/// A marker file in the job's private directory: the program has failed, and the job is being kept for inspection.
const KEPT_MARKER: &str = ".hodei-kept";
/// A failed job that is kept for inspection exits this long before its timeout, so that its exit code is reported
/// instead of a timeout.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// How long to wait for SIGTERM after the program has exited. If both processes get the signal, the runtime may report
/// the program's death first.
const SIGNAL_DELAY: Duration = Duration::from_millis(1);

/// The job's settings, which the agent passes as a JSON argument.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    pub private: PathBuf,
    /// The agent's uid. Only this user may send input.
    pub agent: u32,
    /// Whether a client sends input.
    pub input: bool,
    /// The terminal's type (`TERM`), rows and columns.
    pub terminal: Option<(String, u32, u32)>,
    /// How long the job is kept for inspection after a failure.
    pub keep: Duration,
    /// The job's timeout, which includes the time for which it is kept.
    pub timeout: Option<Duration>,
    /// Whether the program only launches the user's processes in new sessions, and leaves the terminal to them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_launcher: bool,
}

impl Settings {
    /// How long a client that pipes input may stay disconnected. The tasks of Slurm's commands belong to their job, so
    /// they wait longer than the job's lease lasts by default. An `srun` that has died cancels its job anyway.
    fn reconnect_timeout(&self) -> Duration {
        if self.is_launcher { gap::SILENCE_TIMEOUT } else { CLIENT_RECONNECT_TIMEOUT }
    }
}

/// Whether a process runs [`main`].
pub fn is_main_process(pid: Pid) -> bool {
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).nth(1) == Some(COMMAND.as_bytes())
}

/// Whether the program of the job with this private directory had failed, and the job was only kept for inspection.
pub fn was_kept(private: &Path) -> bool {
    fs::symlink_metadata(private.join(KEPT_MARKER)).is_ok()
}

pub fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(2);
    let settings = arguments.next().and_then(|text| serde_json::from_slice(text.as_encoded_bytes()).ok());
    let (Some(settings), Ok(runtime)) = (settings, Builder::new_current_thread().enable_all().build()) else {
        return ExitCode::from(NOT_RUN_EXIT_CODE);
    };

    let status = runtime.block_on(supervise(&settings, arguments.collect()));
    runtime.shutdown_background();

    match status {
        Ok(status) => {
            if let Some(signal) = status.signal() {
                die_of_signal(signal);
            }
            ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(NOT_RUN_EXIT_CODE))
        }
        Err(error) => {
            eprintln!("hodei: cannot run the job: {error}");
            ExitCode::from(NOT_RUN_EXIT_CODE)
        }
    }
}

/// Runs the job's program, relays its input and output, and returns its exit status. After a failure, first keeps the
/// job alive for inspection if `settings` ask for that.
async fn supervise(settings: &Settings, command: Vec<OsString>) -> io::Result<ExitStatus> {
    let started_at = Instant::now();
    let job = env::var("HODEI_JOB_ID").unwrap_or_default();
    let mut terminate = signal(SignalKind::terminate())?;

    let takes_input = settings.input || settings.terminal.is_some();
    let listener = takes_input.then(|| UnixListener::bind(input::address(process::id(), &job))).transpose()?;
    let terminal = settings.terminal.as_ref().map(|(_, rows, columns)| Terminal::open(*rows, *columns));
    let screen = terminal.transpose()?.map(Screen::new);
    let screen = screen.as_ref();

    let mut child = spawn(settings, screen, command)?;
    let leader = Pid::from_raw(child.id().unwrap_or_default().cast_signed());
    let input: Input = match screen {
        Some(screen) if settings.input => Some(Box::new(screen.terminal.file()?)),
        _ => child.stdin.take().map(|pipe| Box::new(pipe) as _),
    };

    // Relay input and output until the program exits or the input is lost.
    let exited = CancellationToken::new();
    let mut is_terminated = false;
    let mut is_output_done = false;
    let copying = copy_output(screen, &exited);
    let mut server = InputServer::new(screen, input);
    tokio::pin!(copying);
    let status = {
        let serving = server.serve(listener, settings.agent, settings.reconnect_timeout());
        tokio::pin!(serving);
        loop {
            tokio::select! {
                biased;
                // Without a terminal, the program is in this process group and has received the signal too.
                _ = terminate.recv() => {
                    is_terminated = true;
                    if screen.is_some() {
                        sessions::terminate(leader);
                    }
                }
                status = child.wait() => break status?,
                // The input server returns only if a client that pipes input has not reconnected in time.
                () = &mut serving => {
                    if is_terminated {
                        break child.wait().await?;
                    }
                    let seconds = settings.reconnect_timeout().as_secs();
                    eprintln!("hodei: the client was disconnected for {seconds} s, and the rest of the input is lost");
                    // A wait status has the exit code in its second byte.
                    break ExitStatus::from_raw(i32::from(NOT_RUN_EXIT_CODE) << 8);
                }
                result = &mut copying, if !is_output_done => {
                    result?;
                    is_output_done = true;
                }
            }
        }
    };

    // If SIGTERM has killed the program, this process may see its own SIGTERM a moment later.
    let is_terminated = is_terminated || timeout(SIGNAL_DELAY, terminate.recv()).await.is_ok();

    // If piped input was lost, kill the job's session, which this process leads. The pipe is still open, so no process
    // mistakes the truncated input for complete.
    let is_still_running = child.id().is_some();
    let is_input_pipe_open = screen.is_none() && server.input.is_some();
    if is_input_pipe_open && is_still_running {
        if settings.is_launcher {
            // Stop the launcher first. It would exit with its first child, and close the pipes of the others.
            let _ = kill(leader, SIGSTOP);
            for child in children_of(leader) {
                sessions::kill_session(child.as_raw());
            }
        }
        sessions::kill_session(Pid::this().as_raw());
    }

    // Copy the remaining output, without waiting for the client to display it.
    if let Some(screen) = screen {
        screen.set_unshown(None);
    }
    let ending = async {
        if is_terminated && (screen.is_some() || server.input.is_some()) {
            wait_for_other_processes(leader).await;
        }
        exited.cancel();
    };
    let draining = async { if is_output_done { Ok(()) } else { copying.await } };
    let ((), drained) = tokio::join!(ending, draining);
    drained?;

    let failed_by_itself = !status.success() && !is_terminated;
    if failed_by_itself && !settings.keep.is_zero() {
        let job_timeout = timeout_file::read(&settings.private, settings.timeout);
        let remaining = job_timeout.map(|timeout| timeout.saturating_sub(started_at.elapsed() + TIMEOUT_MARGIN));
        let keep = remaining.map_or(settings.keep, |remaining| remaining.min(settings.keep));
        keep_for_inspection(&settings.private, &job, status, keep, &mut terminate).await;
    }
    Ok(status)
}

/// Keeps a failed job alive for `keep` or until SIGTERM, so that a user can enter it.
async fn keep_for_inspection(private: &Path, job: &str, status: ExitStatus, keep: Duration, terminate: &mut Signal) {
    let write_marker = || fs::write(private.join(KEPT_MARKER), "");
    let _ = write_marker();

    let notice = format!("the command has failed ({status}), and the job stays for {}", format_duration(keep));
    let _ = fs::write(private.join(notes::PROGRESS_FILE), format!("{notice}\n"));
    eprintln!("hodei: {notice}");
    eprintln!("hodei: to inspect the job, run `hodei-node job exec -it {job} -- sh` in another terminal");
    eprintln!("hodei: Ctrl-C or `hodei-node job cancel {job}` ends it");

    tokio::select! {
        () = sleep(keep) => {}
        // The user may have deleted the marker while inspecting the job.
        _ = terminate.recv() => drop(write_marker()),
    }
}

/// Waits for the other processes of a stopped job. During their grace period, the terminal and the input pipe must stay
/// open, so that truncated input does not look complete.
///
/// Also sends SIGTERM to orphaned processes in other sessions ([`Strays`]). The watchdog would do that only after this
/// process, the job's main process, has exited.
async fn wait_for_other_processes(leader: Pid) {
    // Exclude the watchdog's session too. A child that it is just starting is still in that session, and signalling
    // the session would hit the watchdog.
    let mut strays = Strays::excluding(&[Pid::this(), leader, Pid::parent()]);
    loop {
        let remaining = children_of(Pid::parent());
        if remaining.iter().all(|pid| *pid == Pid::this()) {
            return;
        }
        strays.terminate(&remaining);
        sleep(STRAY_POLL_INTERVAL).await;
    }
}

fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

fn spawn(settings: &Settings, screen: Option<&Screen>, arguments: Vec<OsString>) -> io::Result<Child> {
    let session = match screen {
        Some(screen) if settings.is_launcher => Session::Beside(&screen.terminal),
        Some(screen) => Session::In(&screen.terminal),
        None => Session::Same,
    };

    let mut command = program::command(session, arguments)?;
    match &settings.terminal {
        Some((kind, ..)) if env::var_os("TERM").is_none() => {
            command.env("TERM", if kind.is_empty() { "xterm" } else { kind });
        }
        None if settings.input => {
            command.stdin(Stdio::piped());
        }
        _ => {}
    }
    command.spawn()
}

/// Copies what the program writes to its terminal into the job's output.
async fn copy_output(screen: Option<&Screen>, exited: &CancellationToken) -> io::Result<()> {
    let Some(screen) = screen else { return Ok(()) };
    let mut output = Output::new(Box::new(screen.terminal.file()?), exited);
    let mut stdout = tokio::io::stdout();
    while let Some(bytes) = output.next().await {
        stdout.write_all(bytes).await?;
        stdout.flush().await?;
        screen.pace(bytes).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::assert_round_trip;

    #[test]
    fn the_json_of_the_settings_is_stable() {
        assert_round_trip::<Settings>(
            r#"{"private":"/p", "agent":7, "input":true, "terminal":["xterm", 24, 80], "keep":{"secs":1,
                "nanos":0}, "timeout":{"secs":2, "nanos":0}}"#,
        );
    }
}
