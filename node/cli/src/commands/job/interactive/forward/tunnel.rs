//! One TCP connection to a job's port, as a stream of `TerminalService`. Each direction is closed independently.

use std::{io, pin::pin};

use futures::{Stream, StreamExt as _};
use hodei_api_types::error;
use hodei_client::resuming::RECONNECT_DELAY;
use hodei_common::gap;
use hodei_proto::v1::{
    ForwardedPort, OpenTerminal, TerminalInput, TerminalOutput, terminal_input, terminal_output::Kind,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::{
    client::Client,
    commands::job::{
        interactive::session::input::{self, Streams},
        selector,
    },
    exit::{Failure, code},
};

pub const CHUNK_BYTES: usize = 16 << 10;
const CONNECTION_LOST: &str = "the connection is lost";

#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub client: &'a Client,
    pub job: &'a str,
    pub port: u16,
}

impl Destination<'_> {
    /// Checks the port without connecting to it. Fails if forwarding can never work. Returns a reason if it does not
    /// work yet.
    pub async fn check(self) -> Result<Option<String>, Failure> {
        let (_to_job, mut from_job) = self.request(true).await?;
        let answer = timeout(gap::SILENCE_TIMEOUT, next(&mut from_job)).await;
        match answer.map_err(|_| Failure::other("the job's worker does not answer"))?.map_err(Failure::other)? {
            Kind::End(end) if end.exit_code == 0 => Ok(Some(end.message).filter(|message| !message.is_empty())),
            Kind::End(end) => Err(Failure::other(end.message)),
            _ => Err(Failure::other("invalid response from the node")),
        }
    }

    pub async fn open(self) -> Result<Streams, Failure> {
        self.request(false).await
    }

    /// Like [`Self::open`], but retries during a short outage of the cluster.
    pub async fn open_with_retries(self) -> Result<Streams, Failure> {
        let deadline = Instant::now() + gap::RESUME_TIMEOUT;
        loop {
            match self.open().await {
                Err(failure) if failure.exit == code::UNREACHABLE && Instant::now() < deadline => {
                    sleep(RECONNECT_DELAY).await;
                }
                opened => return opened,
            }
        }
    }

    async fn request(self, only_check: bool) -> Result<Streams, Failure> {
        let port = Some(ForwardedPort { number: self.port.into(), only_check });
        input::open(self.client, OpenTerminal { job: selector(self.job), port, ..OpenTerminal::default() }).await
    }
}

/// Passes `input` to the job, and the job's bytes to `write`, which gets `None` at their end.
///
/// # Errors
/// Why the connection broke. The text is empty if the program at either end has reset it.
pub async fn relay(
    (to_job, mut from_job): Streams,
    input: impl Stream<Item = io::Result<Vec<u8>>>,
    mut write: impl AsyncFnMut(Option<Vec<u8>>) -> io::Result<()>,
) -> Result<(), String> {
    let sending = async {
        let mut input = pin!(input);
        // Ignore send errors: the receiving side reports why the stream broke.
        while let Some(bytes) = input.next().await.transpose()? {
            let sent = to_job.send(TerminalInput { kind: Some(terminal_input::Kind::Data(bytes)) }).await;
            if sent.is_err() {
                return Ok(());
            }
        }
        let _ = to_job.send(TerminalInput { kind: Some(terminal_input::Kind::EndOfInput(true)) }).await;
        io::Result::Ok(())
    };

    let receiving = async {
        loop {
            let bytes = match next(&mut from_job).await? {
                Kind::Stdout(bytes) => Some(bytes),
                Kind::EndOfOutput(_) => None,
                Kind::End(end) if end.exit_code == 0 => return Ok(()),
                Kind::End(end) => return Err(end.message),
                _ => continue,
            };
            write(bytes).await.map_err(|_| String::new())?;
        }
    };

    // The end of the input does not end the relay, because the job may still send. Only an input error does.
    tokio::select! {
        Err(_) = sending => Err(String::new()),
        ended = receiving => ended,
    }
}

async fn next(from_job: &mut Streaming<TerminalOutput>) -> Result<Kind, String> {
    loop {
        match from_job.message().await {
            Ok(Some(TerminalOutput { kind: Some(kind) })) => return Ok(kind),
            Ok(Some(_)) => {}
            Err(status) if error::detail(&status).is_some() => return Err(status.message().to_owned()),
            Ok(None) | Err(_) => return Err(CONNECTION_LOST.to_owned()),
        }
    }
}
