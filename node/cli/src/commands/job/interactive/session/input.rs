//! Forwards stdin to an interactive job.
//!
//! The job acknowledges the bytes that it has received. After a broken connection, the input resumes through another
//! node, and each byte arrives exactly once.

use std::collections::VecDeque;

use futures::{FutureExt as _, future::LocalBoxFuture};
use hodei_api_types::error;
use hodei_client::resuming::RECONNECT_DELAY;
use hodei_proto::v1::{
    OpenTerminal, TerminalEnd, TerminalInput, TerminalOutput, terminal_input::Kind, terminal_output,
    terminal_service_client::TerminalServiceClient,
};
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{rules::Event, terminal};
use crate::{
    client::Client,
    commands::job::selector,
    exit::{Failure, code},
};

/// The limit of unacknowledged input, which is kept in memory for resending.
const MAX_UNCONFIRMED_BYTES: usize = 1 << 20;

/// Both directions of a stream of `TerminalService`.
pub type Streams = (Sender<TerminalInput>, Streaming<TerminalOutput>);

pub async fn open(client: &Client, open_request: OpenTerminal) -> Result<Streams, Failure> {
    client
        .open(|conn| {
            let (sender, body) = mpsc::channel(64);
            let _ = sender.try_send(TerminalInput { kind: Some(Kind::Open(open_request.clone())) });
            let request = conn.request(ReceiverStream::new(body));
            let is_resuming = open_request.resumable.as_ref().is_some_and(|resumable| resumable.command.is_empty());
            let needs_support = open_request.port.is_some() || is_resuming;

            async move {
                let answer = TerminalServiceClient::new(conn.channel).open(request).await;
                let answer = answer.map_err(|status| if needs_support { as_unsupported(status) } else { status })?;
                Ok(answer.map(|outputs| (sender, outputs)))
            }
        })
        .await
}

/// Translates the error of an older node, which ignores a port or a resumable command, and complains about a
/// missing command.
fn as_unsupported(status: Status) -> Status {
    if error::detail(&status).is_some_and(|detail| detail.field == "command") {
        Status::unimplemented("")
    } else {
        status
    }
}

/// Input that the job has not acknowledged.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The offset of `bytes` in the whole input.
    offset: u64,
    bytes: VecDeque<u8>,
    /// Whether the input ends after `bytes`.
    has_eof: bool,
}

impl Unconfirmed {
    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.len() < MAX_UNCONFIRMED_BYTES
    }

    /// Keeps the input in a message that is about to be sent.
    pub(super) fn record(&mut self, kind: &Kind) {
        match kind {
            Kind::Data(data) => self.bytes.extend(data),
            Kind::EndOfInput(_) => self.has_eof = true,
            _ => {}
        }
    }

    /// Discards the input before the offset `received`, which the job has acknowledged.
    pub(super) fn confirm(&mut self, received: u64) {
        let confirmed = usize::try_from(received.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        self.bytes.drain(..confirmed.min(self.bytes.len()));
        self.offset = received;
    }

    /// The messages to resend over a new connection.
    pub(super) fn messages_to_resend(&mut self) -> VecDeque<Kind> {
        let data = self.bytes.make_contiguous().chunks(32 << 10).map(|data| Kind::Data(data.to_vec()));
        data.chain(self.has_eof.then_some(Kind::EndOfInput(true))).collect()
    }
}

pub enum LinkEvent {
    Connected,
    /// The job has acknowledged input.
    Acknowledged,
    /// The connection has ended. The string is a reason to show to the user, or empty.
    Ended(Event, String),
}

enum State<'a> {
    Connecting(LocalBoxFuture<'a, Result<(Streams, u64), (Event, String)>>),
    Connected(Box<Streams>),
    Closed,
}

/// A connection to a job's stdin that reconnects when it breaks.
pub struct InputLink<'a> {
    client: &'a Client,
    job: &'a str,
    state: State<'a>,
    unconfirmed: Unconfirmed,
    /// Messages that have not yet been sent over the current connection.
    unsent: VecDeque<Kind>,
}

impl<'a> InputLink<'a> {
    /// Creates a link that connects as soon as the job runs. Unless `is_enabled`, it never connects.
    pub fn new(client: &'a Client, job: &'a str, is_enabled: bool) -> Self {
        let state = if is_enabled { State::Connecting(connect(client, job).boxed_local()) } else { State::Closed };
        Self { client, job, state, unconfirmed: Unconfirmed::default(), unsent: VecDeque::new() }
    }

    /// Whether the link can buffer more input.
    pub fn has_capacity(&self) -> bool {
        self.unconfirmed.has_capacity()
    }

    /// Waits until the job has acknowledged all input, or the connection has ended.
    pub async fn flush(&mut self) {
        while matches!(self.state, State::Connected(_)) && !self.unconfirmed.bytes.is_empty() {
            self.next().await;
        }
    }

    /// Queues a message for the job.
    pub fn send(&mut self, kind: Kind) {
        self.unconfirmed.record(&kind);
        if matches!(self.state, State::Connected(_)) {
            self.unsent.push_back(kind);
        }
    }

    /// Connects and sends queued messages until an event occurs. Cancel-safe.
    pub async fn next(&mut self) -> LinkEvent {
        let (event, reason) = loop {
            let (to_job, from_job) = match &mut self.state {
                State::Closed => return std::future::pending().await,
                State::Connected(streams) => &mut **streams,
                State::Connecting(connecting) => match connecting.await {
                    Err(end) => break end,
                    Ok((streams, received)) => {
                        self.unconfirmed.confirm(received);
                        self.state = State::Connected(Box::new(streams));
                        self.unsent = self.unconfirmed.messages_to_resend();
                        return LinkEvent::Connected;
                    }
                },
            };

            tokio::select! {
                output = from_job.message() => match output.ok().flatten().map(|output| output.kind) {
                    Some(Some(terminal_output::Kind::Taken(received))) => {
                        self.unconfirmed.confirm(received);
                        return LinkEvent::Acknowledged;
                    }
                    Some(Some(terminal_output::Kind::End(end))) => break end_event(end),
                    Some(_) => {}
                    None => break (Event::ConnectionLost, String::new()),
                },
                Ok(permit) = to_job.reserve(), if !self.unsent.is_empty() => {
                    permit.send(TerminalInput { kind: self.unsent.pop_front() });
                }
                // Flow control: report how much of the job's output has been printed.
                bytes = terminal::shown(), if self.unsent.is_empty() => self.unsent.push_back(Kind::Shown(bytes)),
            }
        };

        // Reconnect only if the connection was lost, not if the job has closed it.
        let client = self.client;
        let job = self.job;
        let reconnect = async move {
            client.reconnect(RECONNECT_DELAY).await;
            connect(client, job).await
        };
        self.state =
            if event == Event::ConnectionLost { State::Connecting(reconnect.boxed_local()) } else { State::Closed };
        LinkEvent::Ended(event, reason)
    }
}

/// Interprets the final message of an input stream:
/// - exit code 0 with a message: another client has taken over the job's input;
/// - exit code 0 without a message: the job has ended;
/// - any other exit code: the job has refused the input.
fn end_event(end: TerminalEnd) -> (Event, String) {
    let event = if end.exit_code == 0 && !end.message.is_empty() { Event::Displaced } else { Event::Refused };
    (event, end.message)
}

/// Waits until the job runs and accepts input. Returns the streams, and how many bytes the job has already received.
async fn connect(client: &Client, job: &str) -> Result<(Streams, u64), (Event, String)> {
    loop {
        match open(client, OpenTerminal { job: selector(job), attach: true, ..OpenTerminal::default() }).await {
            Ok((to_job, mut from_job)) => match from_job.message().await.ok().flatten().and_then(|first| first.kind) {
                Some(terminal_output::Kind::Taken(received)) => return Ok(((to_job, from_job), received)),
                Some(terminal_output::Kind::End(end)) => return Err(end_event(end)),
                _ => {}
            },
            Err(failure) if failure.exit == code::UNREACHABLE => {}
            Err(failure) => return Err((Event::Refused, failure.message)),
        }

        client.reconnect(RECONNECT_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_goes_on_where_the_job_is() {
        let mut unconfirmed = Unconfirmed::default();
        unconfirmed.bytes.extend(b"hello world");
        unconfirmed.confirm(6);
        unconfirmed.has_eof = true;
        let messages_to_resend: Vec<_> = unconfirmed.messages_to_resend().into();
        assert_eq!(messages_to_resend, [Kind::Data(b"world".to_vec()), Kind::EndOfInput(true)]);
        // Somebody else has typed, too.
        unconfirmed.confirm(100);
        assert_eq!((unconfirmed.offset, unconfirmed.bytes.len()), (100, 0));
    }
}
