//! Runs a [`command`] that belongs to its job instead of its connection, such as a step of `srun --jobid`.
//!
//! ```text
//! client ⇄ nodes ⇄ agent ⇄ Relay ⇄ command
//! ```
//!
//! The [`Relay`] counts the bytes of input that the command has taken, and keeps each output until the client has
//! acknowledged it. So a client can continue on a new connection, which arrives through [`handover`], and neither side
//! loses or repeats anything. Without a client, the command blocks when its pipes are full.

mod handover;

use std::{collections::VecDeque, io, mem, pin::pin};

use futures::{Stream, StreamExt as _, stream};
use hodei_proto::v1::{
    OpenTerminal, ResumableCommand, TerminalEnd, TerminalInput, TerminalOutput, TerminalSize, terminal_input,
    terminal_output::Kind,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::{Connection, NOT_RUN_EXIT_CODE, command, receive, send};

/// How many outputs may be unacknowledged.
const OUTPUT_WINDOW: usize = 64;
/// The limit of input that the command has not taken. A client sends less, so its acknowledgements are always read.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// Starts the command of a request, or passes the connection to the command that already runs.
pub async fn serve(request: OpenTerminal, resumable: ResumableCommand, mut connection: Connection) -> io::Result<()> {
    let served = if resumable.command.is_empty() {
        handover::pass(&resumable, &connection).await
    } else {
        match handover::listen(&resumable.id) {
            Ok(listener) => {
                let clients = stream::unfold(listener, |listener| async move {
                    let client = handover::accept(&listener).await;
                    Some((client, listener))
                });
                return run(&OpenTerminal { command: resumable.command, ..request }, connection, clients).await;
            }
            Err(error) => Err(error),
        }
    };

    if let Err(error) = served {
        send_end(&mut connection, &error.to_string()).await;
    }
    Ok(())
}

async fn run(
    request: &OpenTerminal,
    mut connection: Connection,
    clients: impl Stream<Item = (ResumableCommand, Connection)>,
) -> io::Result<()> {
    // Start nothing until the client has answered. A client that has died earlier could not hang the command up.
    send_output(&mut connection, Kind::Taken(0)).await;
    let Some(TerminalInput { kind: Some(terminal_input::Kind::OutputsReceived(0)) }) = receive(&mut connection).await
    else {
        return Ok(());
    };

    let mut terminate = signal(SignalKind::terminate())?;
    let stopping = CancellationToken::new();
    let hung_up = CancellationToken::new();
    let (to_command, inputs) = mpsc::channel(1);
    let (outputs, from_command) = mpsc::channel(1);
    let relay = Relay {
        to_command: &to_command,
        from_command,
        stopping: &stopping,
        taken_bytes: 0,
        outputs: UnacknowledgedOutputs::default(),
        end: None,
    };

    let running = command::run(request, ReceiverStream::new(inputs), hung_up.cancelled(), outputs);
    let mut both = pin!(async { tokio::join!(running, relay.serve_clients(connection, clients, &hung_up)) });
    tokio::select! {
        _ = &mut both => return Ok(()),
        _ = terminate.recv() => stopping.cancel(),
    }
    both.await;
    Ok(())
}

/// Why a connection is no longer served.
enum ConnectionEnd {
    Lost,
    /// The client has got the command's end.
    Finished,
}

struct Relay<'a> {
    to_command: &'a mpsc::Sender<TerminalInput>,
    from_command: mpsc::Receiver<Kind>,
    /// Cancelled when the job is being stopped. The relay then no longer waits for a client.
    stopping: &'a CancellationToken,
    taken_bytes: u64,
    outputs: UnacknowledgedOutputs,
    end: Option<TerminalEnd>,
}

impl Relay<'_> {
    /// Serves the newest connection. Once this has returned, the command's output is discarded.
    async fn serve_clients(
        mut self,
        mut connection: Connection,
        clients: impl Stream<Item = (ResumableCommand, Connection)>,
        hung_up: &CancellationToken,
    ) {
        let mut clients = pin!(clients);
        loop {
            let serving = async {
                if let ConnectionEnd::Lost = self.serve_connection(connection).await {
                    self.stopping.cancelled().await;
                }
            };
            let (request, mut next) = tokio::select! {
                () = serving => return,
                Some(client) = clients.next() => client,
            };

            if request.hang_up {
                hung_up.cancel();
                return send_end(&mut next, "the command is hung up").await;
            }
            self.outputs.acknowledge(request.outputs_received);
            connection = next;
        }
    }

    /// Cancel-safe: whatever this has not finished, the client or the relay sends again on the next connection.
    async fn serve_connection(&mut self, mut connection: Connection) -> ConnectionEnd {
        send_output(&mut connection, Kind::Taken(self.taken_bytes)).await;
        for output in &self.outputs.messages {
            send_output(&mut connection, output.clone()).await;
        }

        let mut pending = PendingInput::default();
        loop {
            if let Some(end) = &self.end
                && (self.outputs.messages.is_empty() || self.stopping.is_cancelled())
            {
                send_output(&mut connection, Kind::End(end.clone())).await;
                return ConnectionEnd::Finished;
            }

            let to_command = self.to_command;
            let output = tokio::select! {
                input = receive(&mut connection), if pending.data.len() < MAX_PENDING_BYTES => {
                    let Some(TerminalInput { kind }) = input else { return ConnectionEnd::Lost };
                    match kind {
                        Some(terminal_input::Kind::OutputsReceived(count)) => self.outputs.acknowledge(count),
                        Some(kind) => pending.push(kind),
                        None => {}
                    }
                    continue;
                }
                Ok(permit) = to_command.reserve(), if !pending.is_empty() => {
                    self.taken_bytes += pending.data.len() as u64;
                    permit.send(TerminalInput { kind: pending.pop() });
                    Kind::Taken(self.taken_bytes)
                }
                Some(output) = self.from_command.recv(), if self.outputs.messages.len() < OUTPUT_WINDOW => {
                    self.record(output)
                }
                () = self.stopping.cancelled(), if self.end.is_some() => continue,
                else => return ConnectionEnd::Lost,
            };
            send_output(&mut connection, output).await;
        }
    }

    /// Keeps an output of the command until it is acknowledged, and returns the message for the client.
    fn record(&mut self, mut output: Kind) -> Kind {
        // The agent closes a connection after `End`, so the client could not acknowledge that message.
        if let Kind::End(end) = output {
            self.end = Some(end.clone());
            output = Kind::Exited(end);
        }

        self.outputs.messages.push_back(output.clone());
        output
    }
}

#[derive(Default)]
struct UnacknowledgedOutputs {
    /// How many outputs precede `messages`.
    acknowledged: u64,
    messages: VecDeque<Kind>,
}

impl UnacknowledgedOutputs {
    fn acknowledge(&mut self, received: u64) {
        while self.acknowledged < received && self.messages.pop_front().is_some() {
            self.acknowledged += 1;
        }
    }
}

/// What a client has sent on its current connection, and the command has not taken.
#[derive(Default)]
struct PendingInput {
    data: Vec<u8>,
    size: Option<TerminalSize>,
    has_eof: bool,
}

impl PendingInput {
    fn is_empty(&self) -> bool {
        self.data.is_empty() && self.size.is_none() && !self.has_eof
    }

    fn push(&mut self, input: terminal_input::Kind) {
        match input {
            terminal_input::Kind::Data(data) => self.data.extend(data),
            terminal_input::Kind::Size(size) => self.size = Some(size),
            terminal_input::Kind::EndOfInput(_) => self.has_eof = true,
            _ => {}
        }
    }

    /// Removes the next message. If there is data, that message has all of it.
    fn pop(&mut self) -> Option<terminal_input::Kind> {
        if !self.data.is_empty() {
            Some(terminal_input::Kind::Data(mem::take(&mut self.data)))
        } else if let Some(size) = self.size.take() {
            Some(terminal_input::Kind::Size(size))
        } else {
            mem::take(&mut self.has_eof).then_some(terminal_input::Kind::EndOfInput(true))
        }
    }
}

/// Ignores a failure, because the next read detects the disconnect.
async fn send_output(connection: &mut Connection, kind: Kind) {
    send(connection, TerminalOutput { kind: Some(kind) }).await;
}

async fn send_end(connection: &mut Connection, reason: &str) {
    let end = TerminalEnd { exit_code: NOT_RUN_EXIT_CODE.into(), message: reason.to_owned() };
    send_output(connection, Kind::End(end)).await;
}
