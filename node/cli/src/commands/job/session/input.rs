//! Forwards stdin to an interactive job.
//!
//! The job acknowledges the bytes that it has received. After a broken connection, the input resumes through another node,
//! and each byte arrives exactly once.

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

/// How many bytes may be on their way. They are kept until the job has them.
const MAX_UNCONFIRMED_BYTES: usize = 1 << 20;

/// Both directions of a stream of `TerminalService`.
pub type Streams = (Sender<TerminalInput>, Streaming<TerminalOutput>);

pub async fn open(client: &Client, order: OpenTerminal) -> Result<Streams, Failure> {
    client
        .open(|conn| {
            let (sender, body) = mpsc::channel(64);
            let _ = sender.try_send(TerminalInput { kind: Some(Kind::Open(order.clone())) });
            let request = conn.request(ReceiverStream::new(body));
            let has_port = order.port.is_some();
            async move {
                let answer = TerminalServiceClient::new(conn.channel).open(request).await;
                let answer = answer.map_err(|status| if has_port { as_unsupported(status) } else { status })?;
                Ok(answer.map(|outputs| (sender, outputs)))
            }
        })
        .await
}

/// A node before 0.6.0 ignores a port, and asks for a command instead.
fn as_unsupported(status: Status) -> Status {
    if error::detail(&status).is_some_and(|detail| detail.field == "command") {
        Status::unimplemented("")
    } else {
        status
    }
}

/// What was typed, and the job may not have.
#[derive(Debug, Default)]
struct Unconfirmed {
    /// How many bytes came before.
    from: u64,
    bytes: VecDeque<u8>,
    is_whole: bool,
}

impl Unconfirmed {
    /// The job has this many bytes.
    fn confirm(&mut self, taken: u64) {
        let gone = usize::try_from(taken.saturating_sub(self.from)).unwrap_or(usize::MAX);
        self.bytes.drain(..gone.min(self.bytes.len()));
        self.from = taken;
    }

    /// What has to be sent again over a new connection.
    fn again(&mut self) -> VecDeque<Kind> {
        let data = self.bytes.make_contiguous().chunks(32 << 10).map(|data| Kind::Data(data.to_vec()));
        data.chain(self.is_whole.then_some(Kind::EndOfInput(true))).collect()
    }
}

pub enum LinkEvent {
    Connected,
    /// The job has taken input.
    Taken,
    /// The connection has ended. The text says why, if that is worth a word.
    Ended(Event, String),
}

enum State<'a> {
    Connecting(LocalBoxFuture<'a, Result<(Streams, u64), (Event, String)>>),
    Connected(Box<Streams>),
    Over,
}

/// The way to a job's input.
pub struct Link<'a> {
    client: &'a Client,
    job: &'a str,
    state: State<'a>,
    unconfirmed: Unconfirmed,
    /// What has not been sent over the present connection.
    waiting: VecDeque<Kind>,
}

impl<'a> Link<'a> {
    /// A link that connects as soon as the job runs, if it `is_wanted`.
    pub fn new(client: &'a Client, job: &'a str, is_wanted: bool) -> Self {
        let state = if is_wanted { State::Connecting(connect(client, job).boxed_local()) } else { State::Over };
        Self { client, job, state, unconfirmed: Unconfirmed::default(), waiting: VecDeque::new() }
    }

    /// Whether more input may be given.
    pub fn has_room(&self) -> bool {
        self.unconfirmed.bytes.len() < MAX_UNCONFIRMED_BYTES
    }

    /// Whether input is on its way over a connection.
    pub fn is_busy(&self) -> bool {
        matches!(self.state, State::Connected(_)) && !self.unconfirmed.bytes.is_empty()
    }

    /// Takes a message for the job.
    pub fn send(&mut self, kind: Kind) {
        match &kind {
            Kind::Data(data) => self.unconfirmed.bytes.extend(data),
            Kind::EndOfInput(_) => self.unconfirmed.is_whole = true,
            _ => {}
        }
        if matches!(self.state, State::Connected(_)) {
            self.waiting.push_back(kind);
        }
    }

    /// Does the work until there is something to tell. Cancel-safe.
    pub async fn next(&mut self) -> LinkEvent {
        let (event, why) = loop {
            let (to_job, from_job) = match &mut self.state {
                State::Over => return std::future::pending().await,
                State::Connected(streams) => &mut **streams,
                State::Connecting(connecting) => match connecting.await {
                    Err(end) => break end,
                    Ok((streams, taken)) => {
                        self.unconfirmed.confirm(taken);
                        (self.state, self.waiting) = (State::Connected(Box::new(streams)), self.unconfirmed.again());
                        return LinkEvent::Connected;
                    }
                },
            };
            tokio::select! {
                output = from_job.message() => match output.ok().flatten().map(|output| output.kind) {
                    Some(Some(terminal_output::Kind::Taken(taken))) => {
                        self.unconfirmed.confirm(taken);
                        return LinkEvent::Taken;
                    }
                    Some(Some(terminal_output::Kind::End(end))) => break ended(end),
                    Some(_) => {}
                    None => break (Event::Lost, String::new()),
                },
                Ok(place) = to_job.reserve(), if !self.waiting.is_empty() => {
                    place.send(TerminalInput { kind: self.waiting.pop_front() });
                }
                bytes = terminal::shown(), if self.waiting.is_empty() => self.waiting.push_back(Kind::Shown(bytes)),
            }
        };
        let client = self.client;
        let job = self.job;
        let again = async move {
            client.reconnect(RECONNECT_DELAY).await;
            connect(client, job).await
        };
        self.state = if event == Event::Lost { State::Connecting(again.boxed_local()) } else { State::Over };
        LinkEvent::Ended(event, why)
    }
}

/// The job's last word. It has nothing to say at its own end, and fails with a refusal.
fn ended(end: TerminalEnd) -> (Event, String) {
    (if end.exit_code == 0 && !end.message.is_empty() { Event::Displaced } else { Event::Refused }, end.message)
}

/// Waits until the job runs and takes input. Returns how many bytes it has.
async fn connect(client: &Client, job: &str) -> Result<(Streams, u64), (Event, String)> {
    loop {
        match open(client, OpenTerminal { job: selector(job), attach: true, ..OpenTerminal::default() }).await {
            Ok(mut streams) => match streams.1.message().await.ok().flatten().and_then(|first| first.kind) {
                Some(terminal_output::Kind::Taken(taken)) => return Ok((streams, taken)),
                Some(terminal_output::Kind::End(end)) => return Err(ended(end)),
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
        unconfirmed.is_whole = true;
        let again: Vec<_> = unconfirmed.again().into();
        assert_eq!(again, [Kind::Data(b"world".to_vec()), Kind::EndOfInput(true)]);
        // Somebody else has typed, too.
        unconfirmed.confirm(100);
        assert_eq!((unconfirmed.from, unconfirmed.bytes.len()), (100, 0));
    }
}
