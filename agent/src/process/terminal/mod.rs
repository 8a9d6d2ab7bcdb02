//! Interactive access to running jobs: a user runs a command inside a job ([`command`]), or types into a job
//! ([`interactive`]).
//!
//! Either way, a process inside the job does the work, and the agent only passes messages on between it and a client.

pub mod command;
pub mod input;
pub mod interactive;
pub mod output;
pub mod program;
pub mod pty;
mod resumable;

use std::io;

use futures::StreamExt as _;
use prost::Message;
use tokio::net::UnixStream;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// The exit code if a program could not be run inside the job, or has lost its input.
pub const NOT_RUN_EXIT_CODE: u8 = 125;

/// A connection between the agent and a process inside a job: `TerminalInput` goes in, `TerminalOutput` comes out.
pub type Connection = Framed<UnixStream, LengthDelimitedCodec>;

pub fn framed(stream: UnixStream) -> Connection {
    Framed::new(stream, LengthDelimitedCodec::new())
}

/// Sends a message. Returns false if the peer has disconnected.
pub async fn send(to: &mut (impl futures::Sink<bytes::Bytes> + Unpin), message: impl Message) -> bool {
    futures::SinkExt::send(to, message.encode_to_vec().into()).await.is_ok()
}

/// The next message; `None` if the peer has disconnected. Cancel-safe.
pub async fn receive<M: Message + Default>(
    from: &mut (impl futures::Stream<Item = io::Result<bytes::BytesMut>> + Unpin),
) -> Option<M> {
    M::decode(from.next().await?.ok()?).ok()
}
