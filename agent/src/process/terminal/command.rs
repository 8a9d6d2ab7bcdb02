//! The process that runs a command of `job exec`.
//!
//! ```text
//! watchdog ─┬ the job's main process
//!           └ this process ─ command          client ⇄ nodes ⇄ agent ⇄ this process ⇄ command
//! ```
//!
//! The watchdog [`start`]s it like the job itself: same user, directory, variables, sandbox and cgroups. So it belongs
//! to the job, and any process that the command leaves behind ends with the job. Its stdin is a connection to the
//! agent. If that connection closes, the command gets SIGHUP. The command's input pipe stays open until its session is
//! empty, so that truncated input does not look complete. If the job is stopped, the command shares its grace period.
//!
//! A [resumable] command outlives its connection instead.

use std::{
    io,
    os::{
        fd::OwnedFd,
        unix::{net, process::ExitStatusExt as _},
    },
    process::{ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use futures::{Stream, StreamExt as _, future::join_all, stream};
use hodei_proto::v1::{
    OpenTerminal, TerminalEnd, TerminalInput, TerminalOutput, TerminalSize, terminal_input, terminal_output::Kind,
};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt as _, unix::AsyncFd},
    net::UnixStream,
    process::Child,
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Connection, NOT_RUN_EXIT_CODE, framed,
    output::Output,
    program::{self, Input, Session},
    pty::Terminal,
    receive, resumable, send,
};
use crate::{
    host::socket,
    process::{
        sessions::{self, STRAY_POLL_INTERVAL},
        spawn::{Image, SpawnOptions, take_stdin},
        start_error::StartError,
    },
};

/// The subcommand that runs [`main`].
pub const COMMAND: &str = "enter-job";
/// How long a command may take to exit after its client has disconnected.
const HANGUP_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The `oom_score_adj` that makes the OOM killer choose the command before the job.
const MAX_OOM_SCORE: &str = "1000";

/// A pipe or terminal from which the command's output is read.
type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// Starts the process that runs a command inside `job`. `options` are the job's, with the agent connection as stdin.
pub fn start(job: &Image, options: SpawnOptions) -> Result<Pid, StartError> {
    let arguments = vec![c"hodei-agent".to_owned(), std::ffi::CString::new(COMMAND).unwrap_or_default()];
    let image = Image { program: c"/proc/self/exe".to_owned(), arguments, ..job.clone() };
    Ok(image.spawn(&SpawnOptions { oom_score: Some(MAX_OOM_SCORE.to_owned()), ..options })?.pid)
}

/// Runs the command that the agent names.
pub fn main() -> ExitCode {
    let served = take_stdin().and_then(|agent| {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let served = runtime.block_on(serve(agent));
        runtime.shutdown_background();
        served
    });
    if served.is_ok() { ExitCode::SUCCESS } else { ExitCode::from(NOT_RUN_EXIT_CODE) }
}

/// Receives a command from the agent and runs it, while sending its output and its exit code back.
async fn serve(agent: OwnedFd) -> io::Result<()> {
    let closing = socket::readable(agent.try_clone()?)?;
    let mut connection = connect(agent)?;
    let Some(TerminalInput { kind: Some(terminal_input::Kind::Open(request)) }) = receive(&mut connection).await else {
        return Ok(());
    };
    if let Some(command) = request.resumable.clone() {
        // This copy of the descriptor would keep the first connection open for as long as the command runs.
        drop(closing);
        return resumable::serve(request, command, connection).await;
    }

    let (mut to_agent, from_agent) = connection.split();
    let inputs = stream::unfold(from_agent, |mut from_agent| async move {
        let input: TerminalInput = receive(&mut from_agent).await?;
        Some((input, from_agent))
    });
    let (outputs, mut written) = mpsc::channel(1);
    // The inputs are not read while the command does not read, so their end alone would not show a disconnect.
    let running = run(&request, inputs, closed(&closing), outputs);
    let sending = async {
        // If the agent has disconnected, keep discarding output, so that the command can exit cleanly.
        while let Some(kind) = written.recv().await {
            send(&mut to_agent, TerminalOutput { kind: Some(kind) }).await;
        }
    };
    tokio::join!(running, sending);
    Ok(())
}

/// Makes a connection of a socket whose other end belongs to the agent.
pub(super) fn connect(agent: OwnedFd) -> io::Result<Connection> {
    let agent = net::UnixStream::from(agent);
    agent.set_nonblocking(true)?;
    Ok(framed(UnixStream::from_std(agent)?))
}

/// Runs the requested command, and relays its input and output. The last message to `outputs` is `End`. The command is
/// hung up when `inputs` ends or `hung_up` resolves.
pub(super) async fn run(
    request: &OpenTerminal,
    inputs: impl Stream<Item = TerminalInput>,
    hung_up: impl Future<Output = ()>,
    outputs: mpsc::Sender<Kind>,
) {
    if let Err(error) = try_run(request, inputs, hung_up, &outputs).await {
        let end = TerminalEnd { exit_code: NOT_RUN_EXIT_CODE.into(), message: error.to_string() };
        let _ = outputs.send(Kind::End(end)).await;
    }
}

/// As [`run`], but sends no `End` if it returns an error.
async fn try_run(
    request: &OpenTerminal,
    inputs: impl Stream<Item = TerminalInput>,
    hung_up: impl Future<Output = ()>,
    outputs: &mpsc::Sender<Kind>,
) -> io::Result<()> {
    let size = request.size.unwrap_or(TerminalSize { rows: 24, columns: 80 });
    let terminal = request.tty.then(|| Terminal::open(size.rows, size.columns)).transpose()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child = spawn(request, terminal.as_ref())?;
    let leader = Pid::from_raw(child.id().unwrap_or_default().cast_signed());

    let mut input: Input = match &terminal {
        Some(terminal) => Some(Box::new(terminal.file()?)),
        None => child.stdin.take().map(|pipe| Box::new(pipe) as _),
    };
    let stdout: Option<Reader> = match &terminal {
        Some(terminal) => Some(Box::new(terminal.file()?)),
        None => child.stdout.take().map(|pipe| Box::new(pipe) as Reader),
    };
    let stderr = child.stderr.take().map(|pipe| Box::new(pipe) as Reader);

    // Relay input and output until the command exits. If the client disconnects first, `ended` is `None`, and the
    // command gets SIGHUP.
    let exited = CancellationToken::new();
    let waiting = async {
        let ended = tokio::select! {
            status = child.wait() => Some(status),
            _ = terminate.recv() => Some(stop(&mut child, leader).await),
            () = forward_input(inputs, &mut input, terminal.as_ref()) => None,
            () = hung_up => None,
        };
        let status = match ended {
            Some(status) => status,
            None => {
                let is_input_pipe_open = input.is_some() && terminal.is_none();
                hang_up(&mut child, leader, is_input_pipe_open).await
            }
        };
        exited.cancel();
        status
    };

    let mut output = stdout.map(|reader| Output::new(reader, &exited));
    let mut errors = stderr.map(|reader| Output::new(reader, &exited));
    let (status, (), ()) = tokio::join!(
        waiting,
        forward_output(&mut output, outputs, Kind::Stdout),
        forward_output(&mut errors, outputs, Kind::Stderr)
    );

    let status = status?;
    let exit_code =
        status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(NOT_RUN_EXIT_CODE.into());
    let _ = outputs.send(Kind::End(TerminalEnd { exit_code, message: String::new() })).await;

    // Background processes of the command may keep writing, so keep the pipes open and discard their output.
    drop(input);
    join_all([output, errors].into_iter().flatten().map(Output::discard)).await;
    Ok(())
}

fn spawn(request: &OpenTerminal, terminal: Option<&Terminal>) -> io::Result<Child> {
    let words = request.command.first().into_iter().chain(&request.command);
    let mut command = program::command(terminal.map_or(Session::Own, Session::In), words)?;
    command.envs(request.env.iter().filter_map(|variable| variable.split_once('=')));
    if terminal.is_some() {
        command.env("TERM", if request.term.is_empty() { "xterm" } else { &request.term });
    } else {
        command.stdin(if request.has_input { Stdio::piped() } else { Stdio::null() });
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
    }
    command.spawn()
}

/// Forwards the job's SIGTERM, and waits until the command's session is empty. Always reports the command as killed,
/// because it was interrupted, whatever its exit code.
async fn stop(child: &mut Child, leader: Pid) -> io::Result<ExitStatus> {
    sessions::terminate(leader);
    child.wait().await?;
    while !sessions::is_empty(leader) {
        sleep(STRAY_POLL_INTERVAL).await;
    }
    Ok(ExitStatus::from_raw(Signal::SIGKILL as i32))
}

async fn hang_up(child: &mut Child, leader: Pid, is_input_truncated: bool) -> io::Result<ExitStatus> {
    let _ = killpg(leader, Signal::SIGHUP);
    let has_timed_out = timeout(HANGUP_GRACE_PERIOD, child.wait()).await.is_err();
    if is_input_truncated {
        sessions::kill_session(leader.as_raw());
    } else if has_timed_out {
        let _ = killpg(leader, Signal::SIGKILL);
    }
    child.wait().await
}

/// Returns when the other side has closed a socket, even if its messages have not been read.
async fn closed(socket: &AsyncFd<OwnedFd>) {
    while let Ok(mut ready) = socket.readable().await
        && !ready.ready().is_read_closed()
    {
        ready.clear_ready();
    }
}

/// Forwards the client's input to the command, until the client disconnects.
async fn forward_input(inputs: impl Stream<Item = TerminalInput>, input: &mut Input, terminal: Option<&Terminal>) {
    let mut inputs = std::pin::pin!(inputs);
    while let Some(TerminalInput { kind }) = inputs.next().await {
        match kind {
            Some(terminal_input::Kind::Data(data)) => {
                let Some(to) = input else { continue };
                if to.write_all(&data).await.is_err() || to.flush().await.is_err() {
                    // The command has closed its stdin.
                    *input = None;
                }
            }
            Some(terminal_input::Kind::Size(size)) => {
                if let Some(terminal) = terminal {
                    terminal.resize(size.rows, size.columns);
                }
            }
            Some(terminal_input::Kind::EndOfInput(_)) => *input = None,
            _ => {}
        }
    }
}

/// Forwards one output stream until it ends. A slow client causes backpressure, and loses nothing.
async fn forward_output(output: &mut Option<Output<'_>>, outputs: &mpsc::Sender<Kind>, kind: fn(Vec<u8>) -> Kind) {
    let Some(output) = output else { return };
    while let Some(bytes) = output.next().await {
        let _ = outputs.send(kind(bytes.to_vec())).await;
    }
}
