//! Commands that people run inside running jobs.
//!
//! For each command the agent connects to its node once more, so that a reader who stands still holds up nothing else. The
//! command is a child of the agent that enters the job ([`enter`]). It ends with the job, or when its client is gone.
//!
//! In the same way, a client reaches the input of a job that was submitted with one ([`attend`]).

mod attach;
pub mod attend;
pub mod enter;
mod memory;
mod output;
mod pty;
mod session;

use std::{
    fs, io,
    os::unix::{fs::MetadataExt as _, process::ExitStatusExt as _},
    path::Path,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use hodei_proto::v1::{
    OpenTerminal, TerminalEnd, TerminalInput, TerminalOutput, TerminalSize, terminal_input, terminal_output::Kind,
    worker_agent_service_client::WorkerAgentServiceClient,
};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::{Pid, Uid},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    process::{Child, Command},
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, interval, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use self::{
    memory::{KillsBefore, Spared},
    output::Output,
    pty::Terminal,
};
use crate::{attempt::Phase, key::AttemptKey, roster::Roster, session::link::Dial, users};

/// The exit code if the command could not be run inside the job.
const NOT_RUN: i32 = 125;
/// How long a command may take to end after its client is gone.
const HANG_UP: Duration = Duration::from_secs(5);
/// How often to look whether the job still runs.
const LOOK: Duration = Duration::from_secs(1);
/// The same while a command may have ended with its job.
const SOON: Duration = Duration::from_millis(20);
/// How long it may take to connect.
const CONNECT: Duration = Duration::from_secs(5);

/// Runs a command that a node has asked for.
pub async fn serve(dialer: Arc<impl Dial>, server: String, roster: Arc<Roster>, order: OpenTerminal, allowed: bool) {
    let Ok(Ok(channel)) = timeout(CONNECT, dialer.dial(&server)).await else {
        return tracing::warn!(server, "cannot connect for a command inside a job");
    };
    let (outputs, body) = mpsc::channel(64);
    let ticket = TerminalOutput { kind: Some(Kind::Ticket(order.ticket.clone())) };
    let _ = outputs.try_send(ticket);
    let mut inputs = match WorkerAgentServiceClient::new(channel).terminal(ReceiverStream::new(body)).await {
        Ok(inputs) => inputs.into_inner(),
        Err(status) => return tracing::warn!(%status, "the node does not take a command's output"),
    };
    let end = if allowed || order.attach {
        let ran = match order.attach {
            true => attach::attach(&roster, &order, &mut inputs, &outputs).await,
            false => run(&roster, &order, &mut inputs, &outputs).await,
        };
        ran.unwrap_or_else(|error| TerminalEnd { exit_code: NOT_RUN, message: error.to_string() })
    } else {
        TerminalEnd {
            exit_code: NOT_RUN,
            message: "the worker's owner does not permit commands inside jobs".to_owned(),
        }
    };
    let _ = outputs.send(TerminalOutput { kind: Some(Kind::End(end)) }).await;
    drop(outputs);
    // The connection ends with this function, so wait until the node has everything.
    let _ = timeout(HANG_UP, async { while let Ok(Some(_)) = inputs.message().await {} }).await;
}

/// Both ends of a command's standard streams.
struct Streams {
    input: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    output: Box<dyn AsyncRead + Send + Unpin>,
    errors: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// The terminal, to change its size.
    terminal: Option<Terminal>,
}

async fn run(
    roster: &Roster,
    order: &OpenTerminal,
    inputs: &mut Streaming<TerminalInput>,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> io::Result<TerminalEnd> {
    let over = || io::Error::other("the job has ended");
    let attempt = AttemptKey::from_wire(order.attempt.as_ref()).and_then(|key| roster.get(key)).ok_or_else(over)?;
    let is_running = || attempt.phase() == Phase::Running;
    let pid = attempt.pid().filter(|_| is_running()).ok_or_else(over)?;
    let private = attempt.private().ok_or_else(over)?.to_owned();
    let user = spawn_blocking(move || user(&private)).await.map_err(io::Error::other)??;
    let (_spared, kills) = (Spared::job_of(pid), KillsBefore::job_of(pid));
    let (mut child, streams) = spawn(order, pid, &user)?;
    let leader = child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(over)?;
    let signal = |signal: Signal| {
        let _ = killpg(Pid::from_raw(leader), signal);
    };
    // The input stays open if the client is gone: half an input must not look whole.
    let Streams { mut input, output, errors, terminal } = streams;
    let feeding = feed(inputs, &mut input, terminal);
    tokio::pin!(feeding);
    let exited = CancellationToken::new();
    let reading = async {
        tokio::join!(read(Output::new(output, &exited), outputs, Kind::Stdout), async {
            if let Some(errors) = errors {
                read(Output::new(errors, &exited), outputs, Kind::Stderr).await;
            }
        })
    };
    tokio::pin!(reading);
    let (mut look, mut kill_at, mut has_all) = (interval(LOOK), None, false);
    let hang_up = || {
        signal(Signal::SIGHUP);
        Some(Instant::now() + HANG_UP)
    };
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut feeding, if kill_at.is_none() => kill_at = hang_up(),
            // A command that reads nothing holds up the end of its input, too.
            () = outputs.closed(), if kill_at.is_none() => kill_at = hang_up(),
            () = sleep_until(kill_at.unwrap_or_else(Instant::now)), if kill_at.is_some() => {
                signal(Signal::SIGKILL);
                kill_at = Some(Instant::now() + HANG_UP);
            }
            _ = &mut reading, if !has_all => has_all = true,
            _ = look.tick() => if !is_running() {
                signal(Signal::SIGKILL);
            },
        }
    };
    let _ = spawn_blocking(move || session::end(leader)).await;
    exited.cancel();
    if !has_all {
        // A reader who pauses gets everything all the same.
        reading.await;
    }
    let was_killed = status.signal() == Some(Signal::SIGKILL as i32);
    if was_killed {
        // The end of the job may have killed the command, and is noted a little later.
        let _ = timeout(LOOK, async {
            while is_running() {
                sleep(SOON).await;
            }
        })
        .await;
    }
    if is_running() {
        kills.excuse(was_killed);
    }
    let exit_code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(NOT_RUN);
    let message = if is_running() { String::new() } else { "the job has ended".to_owned() };
    Ok(TerminalEnd { exit_code, message })
}

/// Passes on what the client sends, until it is gone.
async fn feed(
    inputs: &mut Streaming<TerminalInput>,
    input: &mut Option<Box<dyn AsyncWrite + Send + Unpin>>,
    terminal: Option<Terminal>,
) {
    while let Ok(Some(TerminalInput { kind })) = inputs.message().await {
        match kind {
            Some(terminal_input::Kind::Data(data)) => {
                let Some(to) = input else { continue };
                if to.write_all(&data).await.is_err() || to.flush().await.is_err() {
                    // It reads nothing more.
                    *input = None;
                }
            }
            Some(terminal_input::Kind::Size(size)) => {
                terminal.iter().for_each(|terminal| terminal.resize(size.rows, size.columns));
            }
            Some(terminal_input::Kind::EndOfInput(_)) => *input = None,
            _ => {}
        }
    }
}

/// The user that a job was started as, with all groups: the owner of its private directory. The job's processes do not say
/// it, because some programs change their user. Blocking.
fn user(private: &Path) -> io::Result<String> {
    let owner = fs::symlink_metadata(private)?;
    let groups = match users::by_id(Uid::from_raw(owner.uid()))? {
        Some(user) => users::groups(&user)?,
        None => vec![owner.gid()],
    };
    let ids: Vec<_> = [owner.uid(), owner.gid()].into_iter().chain(groups).map(|id| id.to_string()).collect();
    Ok(ids.join(","))
}

fn spawn(order: &OpenTerminal, pid: u32, user: &str) -> io::Result<(Child, Streams)> {
    let mut command = Command::new("/proc/self/exe");
    command.arg(enter::COMMAND).arg(pid.to_string()).arg(user).env_clear().kill_on_drop(true);
    if !order.tty {
        command.args(["-", ""]).args(&order.command);
        command.stdin(if order.has_input { Stdio::piped() } else { Stdio::null() });
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let missing = || io::Error::other("a command without output");
        let (output, errors) = (child.stdout.take().ok_or_else(missing)?, child.stderr.take().ok_or_else(missing)?);
        let input = child.stdin.take().map(|input| Box::new(input) as Box<dyn AsyncWrite + Send + Unpin>);
        let streams = Streams { input, output: Box::new(output), errors: Some(Box::new(errors)), terminal: None };
        return Ok((child, streams));
    }
    let size = order.size.unwrap_or(TerminalSize { rows: 24, columns: 80 });
    let terminal = Terminal::open(size.rows, size.columns)?;
    let term = if order.term.is_empty() { "xterm" } else { &order.term };
    command.args([&terminal.name, term]).args(&order.command);
    command.stdin(terminal.inside()?).stdout(terminal.inside()?).stderr(terminal.inside()?);
    let child = command.spawn()?;
    // The command keeps the descriptors of the terminal's other side, and reading ends with the last of them.
    drop(command);
    let streams = Streams {
        input: Some(Box::new(terminal.file()?)),
        output: Box::new(terminal.file()?),
        errors: None,
        terminal: Some(terminal),
    };
    Ok((child, streams))
}

/// Passes output on until its end.
async fn read(mut output: Output<'_>, outputs: &mpsc::Sender<TerminalOutput>, kind: fn(Vec<u8>) -> Kind) {
    while let Some(bytes) = output.next().await {
        let output = TerminalOutput { kind: Some(kind(bytes.to_vec())) };
        if outputs.send(output).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::unistd::{Gid, chown, geteuid};

    use super::*;

    #[test]
    fn a_command_has_the_user_that_the_job_was_started_as() {
        if !geteuid().is_root() {
            return eprintln!("skipped: needs root");
        }
        let private = tempfile::tempdir().unwrap();
        chown(private.path(), Some(Uid::from_raw(65_534)), Some(Gid::from_raw(65_534))).unwrap();
        let ids = user(private.path()).unwrap();
        assert!(ids.starts_with("65534,65534,") && !ids.split(',').any(|id| id == "0"), "{ids}");
    }
}
