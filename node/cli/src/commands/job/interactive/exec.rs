//! `job exec`.

use std::{collections::VecDeque, time::Duration};

use hodei_proto::v1::{OpenTerminal, TerminalEnd, TerminalInput, TerminalOutput, terminal_output::Kind};
use tokio::{sync::mpsc, time::timeout};
use tonic::Streaming;

use super::session::{
    InputMode, Session, SessionAction, input,
    resumable::CommandLink,
    rules::{Event, NOT_RUN, Reaction, Role},
    shepherd::{Order, Shepherd},
    terminal,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{job_help, selector, task_of},
        signals::Signals,
    },
    exit::{CommandResult, Failure},
    output,
};

/// How many chunks of input may be queued for sending.
const INPUT_QUEUE_LEN: usize = 64;
/// The time limit of a command in [`run_quietly`].
const QUIET_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Run a command inside a running job.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command inherits the job's user, directory, environment and resource limits, and stops when the job ends.\n`job exec` exits with the command's exit code. With -it, type Enter and then ~. to stop the command.\n\nExample:\n  hodei-node job exec build -- ps aux\n  hodei-node job exec -it build -- bash"
)]
pub struct Args {
    /// Forward stdin to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a TTY, for example for a shell
    #[arg(short, long)]
    tty: bool,
    /// The number of a task, if the job is an array
    #[arg(long, value_name = "N")]
    task: Option<u32>,
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<String>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        if self.tty {
            terminal::check()?;
        }

        let mode = InputMode { input: self.interactive, tty: self.tty };
        run_inside(global, request(&task_of(&self.job, self.task), self.command, mode), mode).await
    }
}

fn request(job: &str, command: Vec<String>, mode: InputMode) -> OpenTerminal {
    OpenTerminal {
        job: selector(job),
        command,
        tty: mode.tty,
        size: mode.tty.then(terminal::size),
        term: std::env::var("TERM").unwrap_or_default(),
        has_input: mode.input,
        ..OpenTerminal::default()
    }
}

/// Runs a command inside a job for as long as the connection lasts, and returns its exit code.
async fn run_inside(global: &Global, request: OpenTerminal, mode: InputMode) -> CommandResult {
    let client = global.client()?.for_sessions();
    let (to_job, outputs) = input::open(&client, request).await?;
    relay(mode, None, to_job, print_output(outputs)).await
}

/// Runs a command inside a job for as long as this process lives, and returns its exit code. With an older node or
/// agent, a broken connection ends it too. `env` has further variables, as `NAME=VALUE`.
pub async fn run_resumably(
    global: &Global,
    job: &str,
    command: Vec<String>,
    env: Vec<String>,
    mode: InputMode,
) -> CommandResult {
    let request = OpenTerminal { env, ..request(job, command, mode) };
    let client = global.client()?;
    let id = format!("{:032x}", rand::random::<u128>());
    let link = CommandLink::new(&client, job, &id, mode.tty);
    let Some(streams) = link.open(request.clone()).await? else { return run_inside(global, request, mode).await };

    let shepherd = Shepherd::start(&Order::HangUp { job: job.to_owned(), command_id: id.clone() })?;
    let (to_link, inputs) = mpsc::channel(1);
    let running = async { link.run(streams, inputs).await.map(Ok) };
    relay(mode, Some(shepherd), to_link, running).await
}

/// Sends the user's input to a command until it exits, the connection is lost, or the user stops it. `printing` prints
/// the output, as [`print_output`] does.
async fn relay(
    mode: InputMode,
    shepherd: Option<Shepherd>,
    to_job: mpsc::Sender<TerminalInput>,
    printing: impl Future<Output = Result<Result<TerminalEnd, String>, Failure>>,
) -> CommandResult {
    let signals = mode.tty.then(Signals::listen).transpose()?;
    let mut session = Session::begin(Role::Command, mode, signals)?.with_shepherd(shepherd)?;
    session.start_input()?;

    tokio::pin!(printing);
    let mut unsent = VecDeque::new();
    let (reaction, message) = loop {
        tokio::select! {
            end = &mut printing => break match end? {
                Ok(end) => {
                    session.dismiss_shepherd();
                    (Reaction::Leave(u8::try_from(end.exit_code).unwrap_or(NOT_RUN)), end.message)
                }
                Err(reason) => (session.handle(Event::ConnectionLost), reason),
            },
            Ok(permit) = to_job.reserve(), if !unsent.is_empty() => {
                permit.send(TerminalInput { kind: unsent.pop_front() });
            }
            next = session.next(unsent.len() < INPUT_QUEUE_LEN) => match next {
                SessionAction::Send(message) => unsent.push_back(message),
                SessionAction::React(event, reaction) => {
                    if event == Event::Stop {
                        // Start a new line after the user has typed `~.`.
                        output::note("");
                    }
                    break (reaction, String::new());
                }
            },
        }
    };

    // Restore the terminal before printing.
    drop(session);
    if !message.is_empty() {
        output::note(format_args!("hodei: {message}"));
    }
    Ok(if let Reaction::Leave(code) = reaction { code } else { NOT_RUN })
}

/// Runs a short command inside a job without printing its output. If it fails, its stderr becomes the error message.
pub async fn run_quietly(client: &Client, job: &str, command: Vec<String>) -> Result<(), Failure> {
    let (_input, mut outputs) =
        input::open(client, OpenTerminal { job: selector(job), command, ..OpenTerminal::default() }).await?;

    let mut stderr = String::new();
    let ended = async {
        loop {
            let output = outputs.message().await.map_err(|status| status.message().to_owned())?;
            match output.and_then(|output| output.kind) {
                Some(Kind::End(end)) => return Ok(end),
                Some(Kind::Stderr(bytes)) if stderr.is_empty() => stderr = String::from_utf8_lossy(&bytes).into_owned(),
                Some(_) => {}
                None => return Err("the connection is lost".to_owned()),
            }
        }
    };

    let end = timeout(QUIET_COMMAND_TIMEOUT, ended)
        .await
        .map_err(|_| Failure::other("the job does not answer"))?
        .map_err(Failure::other)?;
    if end.exit_code == 0 {
        Ok(())
    } else {
        Err(Failure::other(output::printable(format!("{stderr} {}", end.message).trim())))
    }
}

/// Prints the command's output until it ends. The inner error says why the connection was lost.
async fn print_output(mut outputs: Streaming<TerminalOutput>) -> Result<Result<TerminalEnd, String>, Failure> {
    loop {
        let (stderr, bytes) = match outputs.message().await.map(|output| output.map(|output| output.kind)) {
            Ok(Some(Some(Kind::Stdout(bytes)))) => (false, bytes),
            Ok(Some(Some(Kind::Stderr(bytes)))) => (true, bytes),
            Ok(Some(Some(Kind::End(end)))) => return Ok(Ok(end)),
            Ok(Some(_)) => continue,
            Err(status) if hodei_api_types::error::detail(&status).is_some() => {
                return Ok(Err(status.message().to_owned()));
            }
            Ok(None) | Err(_) => return Ok(Err("the connection is lost".to_owned())),
        };

        terminal::show_or_fail(stderr, bytes).await?;
    }
}
