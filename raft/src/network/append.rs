//! Sends log entries and heartbeats to one follower, pipelined over one bidirectional call.
//!
//! openraft passes a stream of requests and expects a stream of results in the same order. The result stream owns the
//! request stream and feeds it into the call, so it knows which requests the follower has yet to answer.
//!
//! openraft waits for an open call without a time limit, even after it has stopped leading. So a session ends itself if
//! the follower stalls.

use std::{collections::VecDeque, pin::Pin, time::Duration};

use futures::{Stream, StreamExt, future, stream::BoxStream};
use hodei_proto::v1::RaftMessage;
use hodei_state::ids::NodeId;
use openraft::{
    EntryPayload,
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    peers::{Peers, bare_message},
    wire::{AppendRequestV1, AppendResponseV1},
};
use crate::{codec, types::TypeConfig};

/// Maximum number of encoded requests that are buffered for the connection.
const SEND_BUFFER_MESSAGES: usize = 16;
/// A generous estimate of an encoded entry's size without its commands, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of unanswered requests. This is about as many as the follower processes at a time.
const MAX_UNANSWERED: usize = 128;

type Requests = Pin<Box<dyn Stream<Item = AppendEntriesRequest<TypeConfig>> + Send>>;
type Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Streams `requests` to the follower `to`, and returns the stream of results, which ends at the first failure. Gives
/// up if a request stays unanswered for longer than `stall_timeout`.
pub(super) async fn stream<S>(
    peers: &Peers,
    to: NodeId,
    mut requests: S,
    stall_timeout: Duration,
) -> Result<BoxStream<'static, Item>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = requests.next().await else { return Ok(futures::stream::empty().boxed()) };
    let mut client = peers.client(to).map_err(|error| unreachable(&error))?;
    let (outgoing, body) = mpsc::channel::<RaftMessage>(SEND_BUFFER_MESSAGES);
    let unanswered = VecDeque::from([Instant::now()]);
    let first = peers.envelope(to, encode(first));
    outgoing.try_send(first).expect("the channel is new");

    let call = tokio::time::timeout(stall_timeout, client.append(ReceiverStream::new(body))).await;
    let responses = match call {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(RPCError::Unreachable(Unreachable::new(&status))),
        Err(_) => {
            return Err(RPCError::Unreachable(Unreachable::from_string(format!(
                "no connection within {stall_timeout:?}"
            ))));
        }
    };

    let session =
        Session { requests: Some(Box::pin(requests)), outgoing: Some(outgoing), responses, unanswered, stall_timeout };
    Ok(futures::stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        let item = session.next().await?;
        let can_continue = matches!(item, Ok(Ok(_)));
        Some((item, can_continue.then_some(session)))
    })
    .boxed())
}

struct Session {
    /// `None` when the stream has ended.
    requests: Option<Requests>,
    /// Dropped when the request stream ends, which signals the end to the follower.
    outgoing: Option<mpsc::Sender<RaftMessage>>,
    responses: Streaming<RaftMessage>,
    /// When each unanswered request began to wait, oldest first. Each response restarts the wait of the next request.
    unanswered: VecDeque<Instant>,
    stall_timeout: Duration,
}

impl Session {
    /// Sends requests until there is a result. Returns `None` if all requests are answered or the follower ended the
    /// stream.
    async fn next(&mut self) -> Option<Item> {
        while self.requests.is_some() || !self.unanswered.is_empty() {
            let deadline = self.unanswered.front().map(|since| *since + self.stall_timeout);
            let stalled = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => future::pending().await,
                }
            };

            let may_send = self.unanswered.len() < MAX_UNANSWERED;
            let requests = &mut self.requests;
            let outgoing = &self.outgoing;
            tokio::select! {
                response = self.responses.message() => return self.handle_response(response),
                request = next_request(requests, outgoing.as_ref()), if may_send => self.send(request),
                () = stalled => {
                    let text = format!("the follower has not answered for {:?}", self.stall_timeout);
                    return Some(Err(RPCError::Network(NetworkError::from_string(text))));
                }
            }
        }
        None
    }

    fn send(&mut self, request: Option<(mpsc::OwnedPermit<RaftMessage>, AppendEntriesRequest<TypeConfig>)>) {
        let Some((permit, request)) = request else {
            self.requests = None;
            self.outgoing = None;
            return;
        };

        hodei_state::failpoint!("replicate::before-send");
        self.unanswered.push_back(Instant::now());
        permit.send(bare_message(encode(request)));
    }

    fn handle_response(&mut self, response: Result<Option<RaftMessage>, tonic::Status>) -> Option<Item> {
        let failed = |error| Some(Err(RPCError::Network(error)));
        let message = match response {
            Ok(Some(message)) => message,
            Ok(None) if self.unanswered.is_empty() => return None,
            Ok(None) => {
                return failed(NetworkError::from_string("the follower ended the stream before it had answered"));
            }
            Err(status) => return failed(NetworkError::new(&status)),
        };

        self.unanswered.pop_front();
        if let Some(since) = self.unanswered.front_mut() {
            *since = Instant::now();
        }

        let result = match codec::decode::<AppendResponseV1>(&message.payload) {
            Ok(AppendResponseV1::Matched(id)) => Ok(id.map(Into::into)),
            // The wire format has no hint, so openraft finds the last common entry by bisection.
            Ok(AppendResponseV1::Conflict(id)) => Err(AppendError::Conflict { log_id: id.into(), hint: None }),
            Ok(AppendResponseV1::HigherVote(vote)) => Err(AppendError::HigherVote(vote.into())),
            Err(error) => return failed(NetworkError::new(&error)),
        };
        Some(Ok(result))
    }
}

/// Returns the next request once the send buffer has space for it. Returns `None` if there are no more requests or the
/// call has ended.
async fn next_request(
    requests: &mut Option<Requests>,
    outgoing: Option<&mpsc::Sender<RaftMessage>>,
) -> Option<(mpsc::OwnedPermit<RaftMessage>, AppendEntriesRequest<TypeConfig>)> {
    let (Some(requests), Some(outgoing)) = (requests, outgoing) else { return future::pending().await };
    // Reserve the space first: this future may be dropped at any await, and a request taken from the stream would be
    // lost.
    let permit = outgoing.clone().reserve_owned().await.ok()?;
    let request = requests.next().await?;
    Some((permit, request))
}

fn encode(request: AppendEntriesRequest<TypeConfig>) -> bytes::Bytes {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.len() + ENTRY_OVERHEAD_BYTES,
        _ => ENTRY_OVERHEAD_BYTES,
    });
    let bytes = sizes.sum();

    let request = AppendRequestV1 {
        vote: request.vote.into(),
        prev: request.prev_log_id.map(Into::into),
        entries: request.entries.into_iter().map(Into::into).collect(),
        commit: request.leader_commit.map(Into::into),
    };
    codec::encode_with_capacity(&request, bytes).into()
}

fn unreachable(error: &super::peers::CallError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}
