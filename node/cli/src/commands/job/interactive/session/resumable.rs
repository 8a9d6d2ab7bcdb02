//! The client of a command that belongs to its job instead of its connection, such as a step of `srun --jobid`.
//!
//! Each side keeps what it has sent until the other has acknowledged it. After a broken connection, the client
//! continues through another node, and input and output arrive exactly once. A disconnect does not end the command, so
//! a [`shepherd`](super::shepherd) hangs it up when the client is gone.

use std::{cell::RefCell, future::pending};

use hodei_client::resuming::RECONNECT_DELAY;
use hodei_proto::v1::{
    OpenTerminal, ResumableCommand, TerminalEnd, TerminalInput, TerminalOutput, terminal_input, terminal_output::Kind,
};
use tokio::sync::{
    mpsc::{Receiver, Sender},
    watch,
};
use tonic::Streaming;

use super::{
    input::{self, Streams, Unconfirmed},
    rules::NOT_RUN,
    terminal,
};
use crate::{
    client::Client,
    commands::job::selector,
    exit::{Failure, code},
    output,
};

pub struct CommandLink<'a> {
    client: &'a Client,
    job: &'a str,
    id: &'a str,
    has_terminal: bool,
    unconfirmed: RefCell<Unconfirmed>,
    /// How many of the command's outputs were handled. It also notifies when input is confirmed.
    outputs_received: watch::Sender<u64>,
    /// Set when the command has exited.
    exit: RefCell<Option<TerminalEnd>>,
}

impl<'a> CommandLink<'a> {
    pub fn new(client: &'a Client, job: &'a str, id: &'a str, has_terminal: bool) -> Self {
        let outputs_received = watch::Sender::new(0);
        Self {
            client,
            job,
            id,
            has_terminal,
            unconfirmed: RefCell::default(),
            outputs_received,
            exit: RefCell::default(),
        }
    }

    /// Prepares the command of `request`, which [`Self::run`] starts. Returns `None` if the cluster has rejected it, as
    /// a node or agent before 0.8 does. Nothing has run then.
    pub async fn open(&self, mut request: OpenTerminal) -> Result<Option<Streams>, Failure> {
        let command = std::mem::take(&mut request.command);
        request.resumable = Some(ResumableCommand { id: self.id.to_owned(), command, ..ResumableCommand::default() });

        match input::open(self.client, request).await {
            Ok(mut streams) => Ok(matches!(next(&mut streams.1).await, Some(Kind::Taken(_))).then_some(streams)),
            Err(failure) if failure.exit == code::UNREACHABLE => Err(failure),
            Err(_) => Ok(None),
        }
    }

    /// Sends `inputs` to the command and prints its output, until it has ended or cannot be resumed.
    pub async fn run(&self, mut streams: Streams, mut inputs: Receiver<TerminalInput>) -> Result<TerminalEnd, Failure> {
        loop {
            let (to_job, from_job) = streams;
            let end = tokio::select! {
                end = self.print_output(from_job) => end?,
                never = self.send_input(to_job, &mut inputs) => match never {},
            };
            if let Some(end) = end {
                return Ok(end);
            }

            output::note_reconnect("the command keeps running");
            self.client.reconnect(RECONNECT_DELAY).await;
            let outputs_received = *self.outputs_received.borrow();
            let request = ResumableCommand { id: self.id.to_owned(), outputs_received, ..ResumableCommand::default() };
            match reconnect(self.client, self.job, request).await {
                Ok((resumed, taken)) => {
                    self.unconfirmed.borrow_mut().confirm(taken);
                    streams = resumed;
                }
                Err(message) => {
                    return Ok(self.exit.take().unwrap_or(TerminalEnd { exit_code: NOT_RUN.into(), message }));
                }
            }
        }
    }

    /// Returns the command's end, or `None` if the connection is lost.
    async fn print_output(&self, mut from_job: Streaming<TerminalOutput>) -> Result<Option<TerminalEnd>, Failure> {
        while let Some(kind) = next(&mut from_job).await {
            match kind {
                Kind::Stdout(bytes) => terminal::show_or_fail(false, bytes).await?,
                Kind::Stderr(bytes) => terminal::show_or_fail(true, bytes).await?,
                Kind::Exited(end) => *self.exit.borrow_mut() = Some(end),
                Kind::Taken(taken) => {
                    self.unconfirmed.borrow_mut().confirm(taken);
                    self.outputs_received.send_modify(|_| {});
                    continue;
                }
                Kind::End(end) => {
                    // An agent also sends an end without a reason if it has only lost this connection.
                    let is_final = !end.message.is_empty() || self.exit.borrow().as_ref() == Some(&end);
                    return Ok(is_final.then_some(end));
                }
                _ => continue,
            }
            self.outputs_received.send_modify(|count| *count += 1);
        }
        Ok(None)
    }

    /// Sends what the command lacks, and then new input and acknowledgements.
    async fn send_input(&self, to_job: Sender<TerminalInput>, inputs: &mut Receiver<TerminalInput>) -> ! {
        let mut outputs_received = self.outputs_received.subscribe();
        let mut unsent = self.unconfirmed.borrow_mut().messages_to_resend();
        unsent.push_front(terminal_input::Kind::OutputsReceived(*outputs_received.borrow()));
        unsent.extend(self.has_terminal.then(|| terminal_input::Kind::Size(terminal::size())));

        loop {
            for kind in unsent.drain(..) {
                let Ok(()) = to_job.send(TerminalInput { kind: Some(kind) }).await else {
                    // The output tells whether the command has ended, or the connection is lost.
                    pending::<!>().await
                };
            }

            let has_capacity = self.unconfirmed.borrow().has_capacity();
            tokio::select! {
                _ = outputs_received.changed() => {
                    unsent.push_back(terminal_input::Kind::OutputsReceived(*outputs_received.borrow_and_update()));
                }
                Some(TerminalInput { kind: Some(kind) }) = inputs.recv(), if has_capacity => {
                    self.unconfirmed.borrow_mut().record(&kind);
                    unsent.push_back(kind);
                }
            }
        }
    }
}

/// Hangs up a command, and retries through an outage.
pub async fn hang_up(client: &Client, job: &str, id: &str) {
    let request = ResumableCommand { id: id.to_owned(), hang_up: true, ..ResumableCommand::default() };
    // The answer is always that the command has ended.
    let _ = reconnect(client, job, request).await;
}

/// Connects to a running command, and retries through an outage. Returns the streams, and how many bytes of input the
/// command has. The error says why the command cannot continue.
async fn reconnect(client: &Client, job: &str, command: ResumableCommand) -> Result<(Streams, u64), String> {
    let request = OpenTerminal { job: selector(job), resumable: Some(command), ..OpenTerminal::default() };
    loop {
        match input::open(client, request.clone()).await {
            Ok(mut streams) => match next(&mut streams.1).await {
                Some(Kind::Taken(taken)) => return Ok((streams, taken)),
                Some(Kind::End(end)) if !end.message.is_empty() => return Err(end.message),
                _ => {}
            },
            Err(failure) if failure.exit == code::UNREACHABLE => {}
            Err(failure) => return Err(failure.message),
        }

        client.reconnect(RECONNECT_DELAY).await;
    }
}

/// The next message; `None` if the connection is lost.
async fn next(from_job: &mut Streaming<TerminalOutput>) -> Option<Kind> {
    from_job.message().await.ok()??.kind
}
