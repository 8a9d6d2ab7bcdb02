//! The server side of `RaftService`.
//!
//! Every call names cluster, sender and receiver, and this node rejects calls of another cluster or for another node.
//! The node's authorisation table has already authenticated the sender.

mod receive;

use std::{pin::Pin, sync::Arc, time::Duration};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hodei_proto::{
    MAX_MESSAGE_BYTES,
    v1::{
        RaftMessage,
        raft_service_server::{RaftService, RaftServiceServer},
    },
};
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteResponse};
use serde::Serialize;
use tokio::{sync::Notify, task::unconstrained, time::Instant};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    codec::{self, DecodeError},
    error::MembershipError,
    handle::{Handle, Unhealthy, read_index_on_leader},
    network::{
        peers::bare_message,
        wire::{
            AppendRequestV1, AppendResponseV1, ForwardAnswerV1, ForwardRequestV1, ForwardResponseV1, ForwardedV1,
            NotDoneV1, ProbeRequestV1, ProbeResponseV1, ReadRequestV1, ReadResponseV1, TransferRequestV1,
            TransferResponseV1, VoteResponseV1,
        },
    },
    types::{TypeConfig, Vote},
};

/// Timeout for the first message of a stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of in-flight commands that one peer has forwarded.
const MAX_IN_FLIGHT_FORWARDS: usize = 16 * 1024;
/// Maximum number of answers in one message.
const MAX_ANSWERS_PER_MESSAGE: usize = 1024;
/// Longest time that a forwarded command may wait.
const MAX_FORWARD_TIMEOUT: Duration = Duration::from_secs(300);

type Messages = Pin<Box<dyn Stream<Item = Result<RaftMessage, Status>> + Send>>;

/// The gRPC service for Raft. It does not authenticate callers, so mount it behind the node's authorisation layer.
#[derive(Clone)]
pub struct Service {
    handle: Handle,
}

impl Handle {
    /// The server side of `RaftService`. Mount it behind the node's authorisation layer, which authenticates callers.
    pub fn service(&self) -> Service {
        Service { handle: self.clone() }
    }
}

impl Service {
    /// Creates the server with the message limits that nodes need.
    #[must_use]
    pub fn into_server(self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn decode_request<T: serde::de::DeserializeOwned>(&self, request: &Request<RaftMessage>) -> Result<T, Status> {
        self.handle.inner.peers.check(request.get_ref()).map_err(|status| *status)?;
        codec::decode(&request.get_ref().payload).map_err(|error| malformed(&error))
    }

    /// Reads and checks the first message of a stream.
    async fn first_message(&self, stream: &mut Streaming<RaftMessage>) -> Result<RaftMessage, Status> {
        let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, stream.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the first message"))??
            .ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        self.handle.inner.peers.check(&first).map_err(|status| *status)?;
        Ok(first)
    }
}

#[tonic::async_trait]
impl RaftService for Service {
    type AppendStream = Messages;
    type ForwardStream = Messages;

    async fn append(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Messages>, Status> {
        let mut stream = request.into_inner();
        let first = append_request(&self.first_message(&mut stream).await?).map_err(|error| malformed(&error))?;
        let broken = self.handle.inner.leader_stream_broken.clone();
        let rest = futures::stream::unfold(AppendRequests { stream, broken }, |mut requests| async move {
            Some((requests.next().await?, requests))
        });

        let quorum = self.handle.inner.quorum.clone();
        // A follower that lacks disk space ends the call, and the leader retries with a backoff.
        let space = self.handle.inner.space.clone();
        let requests = futures::stream::once(async { first })
            .chain(rest)
            .inspect(move |request| quorum.record_leader_contact(request.vote.leader_id.term))
            .take_while(move |request| std::future::ready(space.admit_entries(request)));
        let results = self.handle.inner.raft.stream_append(requests).map(|result| match result {
            Ok(Ok(matched)) => {
                hodei_state::failpoint!("replicate::before-answer");
                Ok(encode_response(&AppendResponseV1::Matched(matched.map(Into::into))))
            }
            Ok(Err(AppendError::Conflict { log_id, hint: _ })) => {
                Ok(encode_response(&AppendResponseV1::Conflict(log_id.into())))
            }
            Ok(Err(AppendError::HigherVote(vote))) => Ok(encode_response(&AppendResponseV1::HigherVote(vote.into()))),
            Err(_) => Err(stopping()),
        });
        Ok(Response::new(results.boxed()))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let vote_request = self.decode_request(&request)?;
        let response = self.handle.vote(vote_request).await.map_err(|_| stopping())?;
        hodei_state::failpoint!("vote::before-answer");
        Ok(Response::new(encode_response(&vote_response(&response))))
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let vote_request = self.decode_request(&request)?;
        if self.handle.is_stopping() {
            return Err(stopping());
        }

        let response = self.handle.pre_vote(vote_request);
        Ok(Response::new(encode_response(&vote_response(&response))))
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let response = match self.decode_request(&request)? {
            TransferRequestV1::Stand { from, to, last } => {
                let request = TransferLeaderRequest::new(Vote::from(from), to, last.map(Into::into));
                let handled = self.handle.inner.raft.handle_transfer_leader(request).await;
                match handled.map_err(|_| stopping())? {
                    Ok(()) => TransferResponseV1::Accepted,
                    Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                        TransferResponseV1::VoteChanged { expected: expected.into(), actual: actual.into() }
                    }
                    Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferResponseV1::LogNotFlushed {
                        expected: expected.map(Into::into),
                        actual: actual.map(Into::into),
                    },
                }
            }
            TransferRequestV1::HandOver { to } => match self.handle.start_transfer(to).await {
                Ok(()) => TransferResponseV1::Accepted,
                Err(MembershipError::NotLeader { leader }) => TransferResponseV1::NotLeader { leader },
                Err(error) => TransferResponseV1::Refused(error.to_string()),
            },
        };
        Ok(Response::new(encode_response(&response)))
    }

    async fn snapshot(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<RaftMessage>, Status> {
        let mut stream = request.into_inner();
        let first = self.first_message(&mut stream).await?;
        let response = receive::snapshot(&self.handle, &first, stream).await?;
        Ok(Response::new(encode_response(&response)))
    }

    async fn snapshot_offset(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let response = receive::offset(&self.handle, self.decode_request(&request)?).await?;
        Ok(Response::new(encode_response(&response)))
    }

    async fn forward(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Messages>, Status> {
        let mut stream = request.into_inner();
        let first = self.first_message(&mut stream).await?;
        let mut session =
            ForwardSession { handle: self.handle.clone(), stream: Some(stream), in_flight: FuturesUnordered::new() };
        session.accept_commands(&first)?;

        let answers = futures::stream::unfold(session, |mut session| async move {
            let answers = session.next().await?;
            Some((Ok(answers), session))
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn read_index(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let ReadRequestV1 = self.decode_request(&request)?;
        let time_limit = self.handle.inner.peers.timeouts.timing().silence_limit();
        let response = match read_index_on_leader(&self.handle.inner.raft, time_limit).await {
            Ok(position) => ReadResponseV1::Index(codec::LogIdV1 { term: position.term, index: position.index }),
            Err(reason) => ReadResponseV1::NotConfirmed(reason),
        };
        Ok(Response::new(encode_response(&response)))
    }

    async fn probe(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let ProbeRequestV1 { hashes_from } = self.decode_request(&request)?;
        // Fail while the disk hangs: a response would make the caller rely on this node, for example as a future voter.
        if self.handle.disk_hangs_for().is_some() {
            return Err(Status::unavailable(Unhealthy::DiskHangs.to_string()));
        }

        let replica = &self.handle.inner.replica;
        let hashes = replica.hashes().into_iter().filter(|(index, _)| *index >= hashes_from).collect();
        let response = ProbeResponseV1 {
            wall_clock: self.handle.inner.config.clock.wall().0,
            applied: replica.with(|replicated| replicated.applied).map(Into::into),
            feature_level: self.handle.feature_level(),
            hashes,
        };
        Ok(Response::new(encode_response(&response)))
    }
}

/// The leader's end of one follower's forwarding call.
struct ForwardSession {
    handle: Handle,
    /// `None` after the follower has sent its last command.
    stream: Option<Streaming<RaftMessage>>,
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, ForwardAnswerV1)>>,
}

impl ForwardSession {
    fn accept_commands(&mut self, message: &RaftMessage) -> Result<(), Status> {
        let request: ForwardRequestV1 = codec::decode(&message.payload).map_err(|error| malformed(&error))?;
        for forwarded in request.commands {
            // Opt out of tokio's cooperative budget. All commands share one task, so they would exhaust it and then be
            // polled without making progress.
            self.in_flight.push(unconstrained(propose_forwarded(self.handle.clone(), forwarded)).boxed());
        }
        Ok(())
    }

    /// Returns the answers that are ready, at least one. Returns `None` if the follower is gone, or if everything is
    /// answered after its last command.
    async fn next(&mut self) -> Option<RaftMessage> {
        loop {
            let has_capacity = self.in_flight.len() < MAX_IN_FLIGHT_FORWARDS;
            let stream = self.stream.as_mut();
            let next_message = async {
                match stream {
                    Some(stream) => stream.message().await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                Some(answer) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    return Some(self.batch_answers(answer));
                }
                received = next_message, if has_capacity => match received {
                    // A malformed message ends the call.
                    Ok(Some(message)) => self.accept_commands(&message).ok()?,
                    Ok(None) => self.stream = None,
                    Err(_) => return None,
                },
            }

            if self.stream.is_none() && self.in_flight.is_empty() {
                return None;
            }
        }
    }

    /// Encodes `first` and the other answers that are ready now as one message.
    fn batch_answers(&mut self, first: (u64, ForwardAnswerV1)) -> RaftMessage {
        let mut answers = vec![first];
        while answers.len() < MAX_ANSWERS_PER_MESSAGE
            && let Some(Some(answer)) = self.in_flight.next().now_or_never()
        {
            answers.push(answer);
        }
        hodei_state::failpoint!("forward::before-answer");
        encode_response(&ForwardResponseV1 { answers })
    }
}

fn propose_forwarded(handle: Handle, forwarded: ForwardedV1) -> BoxFuture<'static, (u64, ForwardAnswerV1)> {
    let ForwardedV1 { id, timeout_ms, command } = forwarded;
    // The follower may be newer. A command that this binary or another member cannot read must not get into the log.
    let decoded = codec::decode_command(&command).map_err(|error| error.to_string());
    let allowed = decoded.and_then(|envelope| handle.check_level(&envelope.command).map_err(|error| error.to_string()));
    if let Err(reason) = allowed {
        return futures::future::ready((id, ForwardAnswerV1::NotDone(NotDoneV1::Malformed(reason)))).boxed();
    }

    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(MAX_FORWARD_TIMEOUT);
    async move { (id, handle.submit_forwarded(command, deadline).await.into()) }.boxed()
}

/// The append requests that a follower receives from the leader.
struct AppendRequests {
    stream: Streaming<RaftMessage>,
    /// Notified if the stream fails, which is the first sign that the leader's process has died.
    broken: Arc<Notify>,
}

impl AppendRequests {
    /// Returns the next request, or `None` if the stream has ended or failed.
    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let message = self.next_message().await?;
        append_request(&message).inspect_err(|error| tracing::warn!(%error, "an append message cannot be read")).ok()
    }

    async fn next_message(&mut self) -> Option<RaftMessage> {
        match self.stream.message().await {
            Ok(message) => message,
            Err(status) => {
                tracing::debug!(%status, "an append stream broke off");
                self.broken.notify_one();
                None
            }
        }
    }
}

impl Drop for AppendRequests {
    /// Drains the stream, so that its failure still notifies `broken`. When the connection is lost, the response stream
    /// is dropped too, and openraft may stop reading before it reaches the error.
    fn drop(&mut self) {
        while let Some(Some(_)) = self.next_message().now_or_never() {}
    }
}

fn append_request(message: &RaftMessage) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let AppendRequestV1 { vote, prev, entries, commit } = codec::decode(&message.payload)?;
    let entries = entries.into_iter().map(codec::EntryV1::into_entry).collect::<Result<_, _>>()?;
    Ok(AppendEntriesRequest {
        vote: vote.into(),
        prev_log_id: prev.map(Into::into),
        entries,
        leader_commit: commit.map(Into::into),
    })
}

fn vote_response(response: &VoteResponse<TypeConfig>) -> VoteResponseV1 {
    VoteResponseV1 {
        vote: response.vote.into(),
        granted: response.vote_granted,
        last: response.last_log_id.map(Into::into),
    }
}

fn encode_response<T: Serialize>(content: &T) -> RaftMessage {
    bare_message(codec::encode(content).into())
}

fn malformed(error: &DecodeError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}
