//! The main process of an interactive job. It runs the job's program, and exits as the program does.
//!
//! ```text
//! watchdog ─ attend ─ program          client ⇄ nodes ⇄ agent ⇄ socket ⇄ attend ⇄ program
//! ```
//!
//! The output goes where that of every job goes. Input comes through the [`InputServer`].

use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{self, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncWriteExt as _,
    net::UnixListener,
    process::Child,
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    NOT_RUN,
    input::{self, CLIENT_RECONNECT_TIMEOUT, InputServer, Screen},
    output::Output,
    program::{self, Input, Session},
    pty::Terminal,
};
use crate::{
    host::procfs::children_of,
    process::{
        exit::die_of,
        notes,
        sessions::{self, STRAY_POLL_INTERVAL, Strays},
    },
};

/// The command that starts this binary as such a process: `attend-job SETTINGS PROGRAM NAME ARGUMENT…`.
pub const COMMAND: &str = "attend-job";
/// The file in the job's private directory that says that the program has failed by itself, and the job stays.
const KEPT: &str = ".hodei-kept";
/// A kept job ends so long before its time-out, so that its exit code counts.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// The runtime delivers a signal in its next turn, so it may first report that the program has died of the same signal.
const SIGNAL_DELAY: Duration = Duration::from_millis(1);

/// What the agent says of the job.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    pub private: PathBuf,
    /// The user of the agent. Nobody else may bring input.
    pub agent: u32,
    /// Whether input comes.
    pub input: bool,
    /// The kind, the height and the width of the terminal.
    pub terminal: Option<(String, u32, u32)>,
    /// How long the job stays after a failure.
    pub keep: Duration,
    /// How long it may run in all.
    pub timeout: Option<Duration>,
}

/// Whether the job with this private directory only stayed after a failure when it was told to end.
#[must_use]
pub fn was_kept(private: &Path) -> bool {
    fs::symlink_metadata(private.join(KEPT)).is_ok()
}

#[must_use]
pub fn main() -> ExitCode {
    let mut words = env::args_os().skip(2);
    let settings = words.next().and_then(|text| serde_json::from_slice(text.as_encoded_bytes()).ok());
    let (Some(settings), Ok(runtime)) = (settings, Builder::new_current_thread().enable_all().build()) else {
        return ExitCode::from(NOT_RUN);
    };
    let status = runtime.block_on(attend(&settings, words.collect()));
    runtime.shutdown_background();
    match status {
        Ok(status) => {
            status.signal().into_iter().for_each(die_of);
            ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(NOT_RUN))
        }
        Err(error) => {
            eprintln!("hodei: cannot run the job: {error}");
            ExitCode::from(NOT_RUN)
        }
    }
}

async fn attend(settings: &Settings, command: Vec<OsString>) -> io::Result<ExitStatus> {
    let begun = Instant::now();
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
    let exited = CancellationToken::new();
    let mut is_told = false;
    let mut has_all = false;
    let showing = show(screen, &exited);
    let mut server = InputServer::new(screen, input);
    tokio::pin!(showing);
    let status = {
        let serving = server.serve(listener, settings.agent);
        tokio::pin!(serving);
        loop {
            tokio::select! {
                biased;
                // Without a terminal, the program is in the same group and has the signal, too.
                _ = terminate.recv() => {
                    is_told = true;
                    screen.inspect(|_| sessions::terminate(leader));
                }
                status = child.wait() => break status?,
                () = &mut serving => {
                    if is_told {
                        break child.wait().await?;
                    }
                    eprintln!("hodei: the client was away for {} s, and the rest of the input is lost", CLIENT_RECONNECT_TIMEOUT.as_secs());
                    break ExitStatus::from_raw(i32::from(NOT_RUN) << 8);
                }
                shown = &mut showing, if !has_all => { shown?; has_all = true }
            }
        }
    };
    let is_told = is_told || timeout(SIGNAL_DELAY, terminate.recv()).await.is_ok();
    if screen.is_none() && server.input.is_some() && child.id().is_some() {
        // This process leads the job's session. The input is still open, so no other process sees its end.
        sessions::end(Pid::this().as_raw());
    }
    screen.inspect(|screen| screen.expect(None));
    let ending = async {
        if is_told && (screen.is_some() || server.input.is_some()) {
            outlast_job(leader).await;
        }
        exited.cancel();
    };
    tokio::join!(ending, async { if has_all { Ok(()) } else { showing.await } }).1?;
    if !status.success() && !is_told && !settings.keep.is_zero() {
        let left = settings.timeout.map(|timeout| timeout.saturating_sub(begun.elapsed() + TIMEOUT_MARGIN));
        let keep = left.map_or(settings.keep, |left| left.min(settings.keep));
        let note = || fs::write(settings.private.join(KEPT), "");
        let _ = note();
        let news = format!("the command has failed ({status}), and the job stays for {}", in_words(keep));
        let _ = fs::write(settings.private.join(notes::PROGRESS), format!("{news}\n"));
        eprintln!("hodei: {news}");
        eprintln!("hodei: `hodei-node job exec -it {job} -- sh` in another window enters it");
        eprintln!("hodei: Ctrl-C or `hodei-node job cancel {job}` ends it");
        tokio::select! {
            () = sleep(keep) => {}
            // Whoever has looked into the job may have tidied up.
            _ = terminate.recv() => drop(note()),
        }
    }
    Ok(status)
}

/// Waits for the other processes of a stopped job. During their grace period, the terminal must stay open, and half an input
/// must not look whole. For the watchdog, the main process still runs, so this process signals the strays.
async fn outlast_job(leader: Pid) {
    // A child that the watchdog is just starting is still in the watchdog's session.
    let mut strays = Strays::outside(&[Pid::this(), leader, Pid::parent()]);
    loop {
        let left = children_of(Pid::parent());
        if left.iter().all(|pid| *pid == Pid::this()) {
            return;
        }
        strays.terminate(&left);
        sleep(STRAY_POLL_INTERVAL).await;
    }
}

fn in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

fn spawn(settings: &Settings, screen: Option<&Screen>, words: Vec<OsString>) -> io::Result<Child> {
    let mut command = program::command(screen.map_or(Session::Same, |screen| Session::In(&screen.terminal)), words)?;
    match &settings.terminal {
        Some((kind, ..)) if env::var_os("TERM").is_none() => {
            command.env("TERM", if kind.is_empty() { "xterm" } else { kind })
        }
        None if settings.input => command.stdin(Stdio::piped()),
        _ => &mut command,
    }
    .spawn()
}

/// Copies what the program writes to its terminal into the job's output.
async fn show(screen: Option<&Screen>, exited: &CancellationToken) -> io::Result<()> {
    let Some(screen) = screen else { return Ok(()) };
    let mut output = Output::new(Box::new(screen.terminal.file()?), exited);
    let mut to = tokio::io::stdout();
    while let Some(bytes) = output.next().await {
        to.write_all(bytes).await?;
        to.flush().await?;
        screen.pace(bytes).await;
    }
    Ok(())
}
