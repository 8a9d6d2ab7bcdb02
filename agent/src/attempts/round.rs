//! Connects the main process of a gang member to the main process of rank 0, for as long as the attempt runs.
//!
//! ```text
//! member ⇄ this agent ══ AttachToRound ══► any node ══ as `job attach` ══► agent of rank 0 ⇄ rank 0
//! ```
//!
//! The agent, not the job, names the attempt in the request, so a job cannot reach another gang or round. The agent
//! only relays the data. After a broken connection, the two processes retransmit what was lost.
//!
//! A job reaches another machine of its gang only through its own agent, and a node relays only for the agent of a live
//! attempt in that round. So `srun` needs no identity.

use std::{io, time::Duration};

use futures::StreamExt as _;
use hodei_common::retry::Backoff;
use hodei_proto::v1::{OpenTerminal, TerminalInput, TerminalOutput, terminal_input::Kind, terminal_output};
use prost::Message as _;
use tokio::{net::UnixStream, time::sleep};
use tonic::{Code, Status};

use super::{
    attempt::Attempt,
    files::nodes::{Nodes, RetryState, requests},
};
use crate::{
    link::{rpc, servers::MIN_DELAY_SHARE},
    process::terminal::{Connection, framed, input, receive, send},
};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Keeps the attempt's main process connected to rank 0 of its gang, until the caller drops the future.
pub async fn attach(nodes: &Nodes, attempt: &Attempt) -> ! {
    let mut tries = nodes.retry_state(attempt);
    let mut backoff = RETRY_BACKOFF;
    loop {
        let mut member = connect(attempt).await;
        match relay(&mut tries, &mut member, &mut backoff).await {
            Ok(()) => {}
            // This attempt or that of rank 0 has ended, so stop reconnecting.
            Err(status) if status.code() == Code::FailedPrecondition => {
                send(&mut member, TerminalInput { kind: Some(Kind::EndOfInput(true)) }).await;
                std::future::pending::<!>().await;
            }
            Err(status) => {
                tracing::debug!(%status, "cannot reach rank 0");
                tries.fail_over();
            }
        }

        sleep(backoff.next_jittered(MIN_DELAY_SHARE)).await;
    }
}

/// Connects to the attempt's main process as soon as it listens. The caller cancels this when the attempt ends.
async fn connect(attempt: &Attempt) -> Connection {
    let try_connect = async || {
        let pid = attempt.pid().ok_or(io::ErrorKind::NotFound)?;
        let stream = UnixStream::connect(input::address(pid, &attempt.key.job.to_string())).await?;
        // Check the peer, because any process could listen on this address.
        let is_member = stream.peer_cred()?.pid() == Some(pid.cast_signed());
        io::Result::Ok(is_member.then_some(stream))
    };

    loop {
        if let Ok(Some(stream)) = try_connect().await {
            return framed(stream);
        }
        sleep(LISTEN_POLL_INTERVAL).await;
    }
}

/// Relays data between the local gang `member` and rank 0, through a node, until either side disconnects. Resets
/// `backoff` whenever data arrives from rank 0.
async fn relay(tries: &mut RetryState<'_>, member: &mut Connection, backoff: &mut Backoff) -> Result<(), Status> {
    let open = OpenTerminal { attempt: Some(tries.attempt.wire.clone()), ..OpenTerminal::default() };
    let (to_node, body) = requests(&TerminalInput { kind: Some(Kind::Open(open)) });
    let mut from_node = tries.call(rpc::ATTACH_TO_ROUND, body).await?;

    // Each process's output is the other's input.
    let as_input = |output: TerminalOutput| match output.kind {
        Some(terminal_output::Kind::Stdout(data)) => Some(TerminalInput { kind: Some(Kind::Data(data)) }),
        _ => None,
    };
    let (mut to_member, mut from_member) = member.split();
    let sending = async {
        while let Some(input) = receive(&mut from_member).await.and_then(as_input) {
            // If the call has ended, the response stream returns the error.
            let _ = to_node.send(input.encode_to_vec().into()).await;
        }
    };
    let receiving = async {
        while let Some(answer) = from_node.message().await?
            && let Some(input) = as_input(rpc::decode(answer)?)
        {
            *backoff = RETRY_BACKOFF;
            send(&mut to_member, input).await;
        }
        Ok(())
    };

    tokio::select! {
        () = sending => Ok(()),
        ended = receiving => ended,
    }
}
