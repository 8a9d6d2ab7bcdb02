//! The main process of a job in which a person takes part. It runs the job's program, and ends as the program does.
//!
//! ```text
//! watchdog ─ attend ─ program          client ⇄ nodes ⇄ agent ⇄ socket in the job's directory ⇄ attend ⇄ program
//! ```
//!
//! The output goes where that of every job goes. Input comes through the socket, so it survives agents, nodes and clients:
//! each connection begins with the number of bytes that have come so far. Only the newest connection counts.

use std::{
    env,
    ffi::OsString,
    fs::{File, OpenOptions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::process::{CommandExt as _, ExitStatusExt as _},
    },
    path::{Path, PathBuf},
    process::{Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use hodei_proto::v1::{TerminalEnd, TerminalInput, TerminalOutput, terminal_input, terminal_output};
use nix::{
    sys::{
        prctl::set_pdeathsig,
        resource::{Resource, setrlimit},
        signal::{Signal, killpg, raise},
    },
    unistd::{Pid, setsid},
};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    process::Child,
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::{
    codec::{Framed, LengthDelimitedCodec},
    sync::CancellationToken,
};

use super::{enter::become_program, output::Output, pty::Terminal, session};

/// The command that starts this binary as such a process: `attend-job SETTINGS PROGRAM NAME ARGUMENT…`.
pub const COMMAND: &str = "attend-job";
/// The same for the process that becomes the program: `begin-attended TERMINAL PROGRAM NAME ARGUMENT…`. Without a terminal,
/// `-` stands for its name.
pub const BEGIN: &str = "begin-attended";
/// The same for a process that ends by a signal: `end-by-signal NUMBER`.
pub const END: &str = "end-by-signal";
/// The socket in the job's private directory.
pub const DOOR: &str = ".hodei-input";
/// The exit code if the job could not be run, or has lost its input.
const NOT_RUN: u8 = 125;
/// How long a client with input may be away. Half an input must not look whole.
const AWAY: Duration = Duration::from_secs(30);
/// A kept job ends so long before its time-out, so that its exit code counts.
const BEFORE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the agent says of the job.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// The job's private directory.
    pub private: PathBuf,
    /// Whether input comes.
    pub input: bool,
    /// The kind, the height and the width of the terminal.
    pub terminal: Option<(String, u32, u32)>,
    /// How long the job stays after a failure.
    pub keep: Duration,
    /// How long it may run in all.
    pub timeout: Option<Duration>,
}

/// Attends a job.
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
        Ok(status) => end_like(status),
        Err(error) => {
            eprintln!("hodei: cannot run the job: {error}");
            ExitCode::from(NOT_RUN)
        }
    }
}

/// Becomes the program of the job.
#[must_use]
pub fn begin() -> ExitCode {
    let words: Vec<OsString> = env::args_os().skip(2).collect();
    let [terminal, program, name, arguments @ ..] = &words[..] else { return ExitCode::from(NOT_RUN) };
    let prepared = set_pdeathsig(Signal::SIGKILL).map_err(io::Error::from).and_then(|()| {
        if terminal != "-" {
            setsid()?;
            // The first terminal that the leader of a session opens is its own from then on.
            OpenOptions::new().read(true).write(true).open(terminal)?;
        }
        Ok(())
    });
    if let Err(error) = prepared {
        eprintln!("hodei: cannot run the job: {error}");
        return ExitCode::from(NOT_RUN);
    }
    let mut command = Command::new(program);
    command.arg0(name).args(arguments);
    become_program(command)
}

/// Ends by a signal.
#[must_use]
pub fn end() -> ExitCode {
    let number = env::args().nth(2).and_then(|number| number.parse().ok());
    let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
    let _ = number.and_then(|number: i32| Signal::try_from(number).ok()).map(raise);
    ExitCode::from(NOT_RUN)
}

/// Ends as the program has. This process handles some signals, and only another program can die of them.
fn end_like(status: ExitStatus) -> ExitCode {
    if let Some(number) = status.signal() {
        let error = Command::new("/proc/self/exe").arg(END).arg(number.to_string()).exec();
        eprintln!("hodei: {error}");
    }
    ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(NOT_RUN))
}

async fn attend(settings: &Settings, command: Vec<OsString>) -> io::Result<ExitStatus> {
    let begun = Instant::now();
    let mut terminate = signal(SignalKind::terminate())?;
    let takes_input = settings.input || settings.terminal.is_some();
    let listener = takes_input.then(|| listen(&settings.private)).transpose()?;
    let terminal = settings.terminal.as_ref();
    let terminal = terminal.map(|(_, rows, columns)| Terminal::open(*rows, *columns)).transpose()?;
    let mut child = spawn(settings, terminal.as_ref(), command)?;
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw);
    let input: Option<Box<dyn AsyncWrite + Unpin>> = match (&terminal, child.stdin.take()) {
        (Some(terminal), _) if settings.input => Some(Box::new(terminal.file()?)),
        (_, input) => input.map(|input| Box::new(input) as Box<dyn AsyncWrite + Unpin>),
    };
    let (exited, mut is_told, mut has_all) = (CancellationToken::new(), false, false);
    let showing = show(terminal.as_ref(), &exited);
    tokio::pin!(showing);
    let status = {
        let mut door = Door { terminal: terminal.as_ref(), input, pending: Vec::new(), taken: 0 };
        let serving = door.serve(listener);
        tokio::pin!(serving);
        loop {
            tokio::select! {
                status = child.wait() => break status?,
                // Without a terminal, the program is in the same group and has the signal, too.
                _ = terminate.recv() => {
                    is_told = true;
                    if let Some(group) = group.filter(|_| terminal.is_some()) {
                        let _ = killpg(group, Signal::SIGTERM);
                    }
                }
                shown = &mut showing, if !has_all => { shown?; has_all = true }
                () = &mut serving => {
                    eprintln!("hodei: the client was away for {} s, and the rest of the input is lost", AWAY.as_secs());
                    // This process leads the job's session. The input is still open, so no other process sees its end.
                    session::end(Pid::this().as_raw());
                    child.kill().await?;
                    break ExitStatus::from_raw(i32::from(NOT_RUN) << 8);
                }
            }
        }
    };
    exited.cancel();
    if !has_all {
        showing.await?;
    }
    if !status.success() && !is_told && !settings.keep.is_zero() {
        let left = settings.timeout.map(|timeout| timeout.saturating_sub(begun.elapsed() + BEFORE_TIMEOUT));
        let keep = left.map_or(settings.keep, |left| left.min(settings.keep));
        let job = env::var("HODEI_JOB_ID").unwrap_or_default();
        eprintln!("hodei: the command has failed ({status}), and the job stays for {}", in_words(keep));
        eprintln!("hodei: `hodei-node job exec -it {job} -- sh` enters it, `hodei-node job cancel {job}` ends it");
        tokio::select! {
            () = sleep(keep) => {}
            _ = terminate.recv() => {}
        }
    }
    Ok(status)
}

fn in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

/// The path of a socket has a limit, and that of the directory has none.
fn listen(private: &Path) -> io::Result<UnixListener> {
    let dir = File::open(private)?;
    UnixListener::bind(format!("/proc/self/fd/{}/{DOOR}", dir.as_raw_fd()))
}

fn spawn(settings: &Settings, terminal: Option<&Terminal>, program: Vec<OsString>) -> io::Result<Child> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg(BEGIN).arg(terminal.map_or("-", |terminal| &terminal.name)).args(program).kill_on_drop(true);
    if let Some(terminal) = terminal {
        command.stdin(terminal.inside()?).stdout(terminal.inside()?).stderr(terminal.inside()?);
    } else if settings.input {
        command.stdin(Stdio::piped());
    }
    if let Some((kind, ..)) = &settings.terminal
        && env::var_os("TERM").is_none()
    {
        command.env("TERM", if kind.is_empty() { "xterm" } else { kind });
    }
    command.spawn()
}

/// Copies what the program writes to its terminal into the job's output.
async fn show(terminal: Option<&Terminal>, exited: &CancellationToken) -> io::Result<()> {
    let Some(terminal) = terminal else { return Ok(()) };
    let (mut output, mut to) = (Output::new(Box::new(terminal.file()?), exited), tokio::io::stdout());
    while let Some(bytes) = output.next().await {
        to.write_all(bytes).await?;
        to.flush().await?;
    }
    Ok(())
}

type Client = Framed<UnixStream, LengthDelimitedCodec>;

/// Where input comes in.
struct Door<'a> {
    terminal: Option<&'a Terminal>,
    /// The program's standard input; `None` after its end.
    input: Option<Box<dyn AsyncWrite + Unpin>>,
    /// What has come, and the program has not read yet.
    pending: Vec<u8>,
    /// How many bytes have come.
    taken: u64,
}

impl Door<'_> {
    /// Serves the newest client. Returns if the rest of the input will not come.
    async fn serve(&mut self, listener: Option<UnixListener>) {
        let Some(listener) = listener else { return std::future::pending().await };
        let (mut client, mut gone_at) = (None::<Client>, Instant::now());
        loop {
            let is_missed = client.is_none() && self.input.is_some() && self.terminal.is_none();
            tokio::select! {
                Ok((stream, _)) = listener.accept() => {
                    if let Some(mut old) = client.take() {
                        let message = "another client has taken over".to_owned();
                        tell(&mut old, terminal_output::Kind::End(TerminalEnd { exit_code: 0, message })).await;
                    }
                    let mut new = Framed::new(stream, LengthDelimitedCodec::new());
                    tell(&mut new, terminal_output::Kind::Taken(self.taken)).await;
                    client = Some(new);
                }
                written = write(&mut self.input, &self.pending), if !self.pending.is_empty() => match written {
                    Ok(len) => drop(self.pending.drain(..len)),
                    // It reads nothing more.
                    Err(_) => (self.input, self.pending) = (None, Vec::new()),
                },
                input = next(&mut client), if client.is_some() && self.pending.is_empty() => match input {
                    Some(input) => {
                        self.take(input);
                        if let Some(client) = &mut client {
                            tell(client, terminal_output::Kind::Taken(self.taken)).await;
                        }
                    }
                    None => (client, gone_at) = (None, Instant::now()),
                },
                () = sleep_until(gone_at + AWAY), if is_missed => return,
            }
        }
    }

    fn take(&mut self, input: TerminalInput) {
        match input.kind {
            Some(terminal_input::Kind::Data(data)) => {
                self.taken += data.len() as u64;
                if self.input.is_some() {
                    self.pending = data;
                }
            }
            Some(terminal_input::Kind::Size(size)) => {
                self.terminal.iter().for_each(|terminal| terminal.resize(size.rows, size.columns));
            }
            Some(terminal_input::Kind::EndOfInput(_)) => self.input = None,
            _ => {}
        }
    }
}

/// Writes some of the bytes. Nothing is written twice if the future is dropped.
async fn write(input: &mut Option<Box<dyn AsyncWrite + Unpin>>, bytes: &[u8]) -> io::Result<usize> {
    match input {
        Some(input) => input.write(bytes).await,
        None => Ok(bytes.len()),
    }
}

async fn next(client: &mut Option<Client>) -> Option<TerminalInput> {
    let frame = client.as_mut()?.next().await?.ok()?;
    TerminalInput::decode(frame).ok()
}

async fn tell(client: &mut Client, kind: terminal_output::Kind) {
    // A client that is gone is noticed by reading.
    let _ = client.send(Bytes::from(TerminalOutput { kind: Some(kind) }.encode_to_vec())).await;
}
