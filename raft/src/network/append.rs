//! Sends log entries and heartbeats to one follower, pipelined over one bidirectional call.
//!
//! openraft passes a stream of requests and expects a stream of results in the same order. The result stream owns the
//! request stream and feeds it into the call. So when the result stream is dropped, the request stream is dropped at
//! once. This matters because the request stream holds a lock that the next session needs. If the task of the HTTP/2
//! connection owned the request stream, the lock would stay until that task notices the end of the call.
//!
//! Never pass an answer to openraft that it could take for the answer to a later request. When a follower matches up to
//! some entry, openraft regards every request that ends at that entry or before as answered. It then concludes that the
//! follower still followed when the newest of these requests was sent. But a request without entries, which only sends
//! a commit index, ends at the same entry as the request before it. So a leader that was frozen while another one was
//! elected could confirm itself with an old answer, and serve stale reads. This session therefore keeps such an answer
//! back; the answer to the later request stands for both. openraft's `stream_append_sequential` would need no such
//! rule, but it waits for the follower's fsync before it sends the next batch. The rule can go once openraft
//! (0.10.0-alpha.37: `InflightAppendQueue::drain_acked`) tells such requests apart.
//!
//! If the log is purged during a session, openraft goes on asking for the purged entries, and the log store returns
//! none. The session then ends with an error, and openraft checks again what the follower needs: a snapshot.

use std::{collections::VecDeque, pin::Pin, time::Duration};

use futures::{Stream, StreamExt, future, stream::BoxStream};
use hodei_proto::v1::RaftMessage;
use hodei_state::ids::NodeId;
use openraft::{
    EntryPayload,
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult},
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    peers::{Peers, bare},
    wire::{AppendRequestV1, AppendResponseV1},
};
use crate::{
    codec,
    types::{LogId, TypeConfig},
};

/// Encoded requests that wait for the connection.
const OUTGOING: usize = 16;
/// What an entry takes besides its commands, in bytes, or a little more.
const AROUND_AN_ENTRY: usize = 64;
/// Most requests without an answer. The follower takes about as many at a time.
const MOST_UNANSWERED: usize = 128;

type Requests = Pin<Box<dyn Stream<Item = AppendEntriesRequest<TypeConfig>> + Send>>;
type Item = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Opens the call and returns the results. Gives up on a follower that owes an answer for longer than `stall`.
pub(super) async fn stream<S>(
    peers: &Peers,
    to: NodeId,
    mut requests: S,
    stall: Duration,
) -> Result<BoxStream<'static, Item>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = requests.next().await else { return Ok(futures::stream::empty().boxed()) };
    let mut client = peers.client(to).map_err(|error| unreachable(&error))?;
    let (outgoing, body) = mpsc::channel::<RaftMessage>(OUTGOING);
    let mut last_empty = LastEmpty::default();
    last_empty.is_new(&first);
    let unanswered = VecDeque::from([PendingRequest::to(&first)]);
    let first = peers.envelope(to, encode(first));
    outgoing.try_send(first).expect("the channel is new");
    let call = tokio::time::timeout(stall, client.append(ReceiverStream::new(body))).await;
    let responses = match call {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(RPCError::Unreachable(Unreachable::new(&status))),
        Err(_) => {
            return Err(RPCError::Unreachable(Unreachable::from_string(format!("no connection within {stall:?}"))));
        }
    };
    let session = Session {
        requests: Some(Box::pin(requests)),
        outgoing: Some(outgoing),
        responses,
        unanswered,
        last_empty,
        stall,
    };
    Ok(futures::stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        let item = session.next().await?;
        let go_on = matches!(item, Ok(Ok(_)));
        Some((item, go_on.then_some(session)))
    })
    .boxed())
}

struct Session {
    /// `None` when the stream has ended.
    requests: Option<Requests>,
    /// `None` after the request stream has ended, which tells the follower.
    outgoing: Option<mpsc::Sender<RaftMessage>>,
    responses: Streaming<RaftMessage>,
    /// Requests that the follower has not answered, oldest first.
    unanswered: VecDeque<PendingRequest>,
    /// The content of the last request.
    last_empty: LastEmpty,
    stall: Duration,
}

/// A request without an answer.
struct PendingRequest {
    /// When the request was sent, or when the answer to the request before it came: that answer was progress.
    since: Instant,
    /// The last entry up to which the follower's log matches if it accepts the request.
    last: Option<LogId>,
}

/// What to pass to openraft for an answer.
enum Answer {
    Result(Item),
    /// Nothing: the next answer stands for this one, too.
    KeptBack,
    /// There are no more answers.
    End,
}

impl Session {
    /// Sends requests until there is a result. Returns `None` if all requests are answered or the follower ended the
    /// stream.
    async fn next(&mut self) -> Option<Item> {
        loop {
            let deadline = self.unanswered.front().map(|unanswered| unanswered.since + self.stall);
            let stalled = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => future::pending().await,
                }
            };
            let may_send = self.unanswered.len() < MOST_UNANSWERED;
            let (requests, outgoing) = (&mut self.requests, &self.outgoing);
            tokio::select! {
                response = self.responses.message() => match self.received(response) {
                    Answer::Result(item) => return Some(item),
                    Answer::KeptBack => {}
                    Answer::End => return None,
                },
                request = next_request(requests, outgoing.as_ref()), if may_send => {
                    if let Err(error) = self.send(request) {
                        return Some(Err(error));
                    }
                }
                () = stalled => {
                    let text = format!("the follower has not answered for {:?}", self.stall);
                    return Some(Err(RPCError::Network(NetworkError::from_string(text))));
                }
            }
            if self.requests.is_none() && self.unanswered.is_empty() {
                return None;
            }
        }
    }

    fn send(
        &mut self,
        request: Option<(mpsc::OwnedPermit<RaftMessage>, AppendEntriesRequest<TypeConfig>)>,
    ) -> Result<(), RPCError<TypeConfig>> {
        match request {
            Some((permit, request)) => {
                if !self.last_empty.is_new(&request) {
                    return Err(RPCError::Network(NetworkError::from_string("the entries to send are purged")));
                }
                hodei_state::failpoint!("replicate::before-send");
                self.unanswered.push_back(PendingRequest::to(&request));
                permit.send(bare(encode(request)));
            }
            None => (self.requests, self.outgoing) = (None, None),
        }
        Ok(())
    }

    fn received(&mut self, response: Result<Option<RaftMessage>, tonic::Status>) -> Answer {
        let failed = |error| Answer::Result(Err(RPCError::Network(error)));
        let message = match response {
            Ok(Some(message)) => message,
            Ok(None) if self.unanswered.is_empty() => return Answer::End,
            Ok(None) => {
                return failed(NetworkError::from_string("the follower ended the stream before it had answered"));
            }
            Err(status) => return failed(NetworkError::new(&status)),
        };
        self.unanswered.pop_front();
        if let Some(oldest) = self.unanswered.front_mut() {
            oldest.since = Instant::now();
        }
        let result = match codec::decode::<AppendResponseV1>(&message.payload) {
            Ok(AppendResponseV1::Matched(id)) => Ok(id.map(Into::into)),
            Ok(AppendResponseV1::Conflict(id)) => Err(StreamAppendError::Conflict(id.into())),
            Ok(AppendResponseV1::HigherVote(vote)) => Err(StreamAppendError::HigherVote(vote.into())),
            Err(error) => return failed(NetworkError::new(&error)),
        };
        // The same future takes requests from openraft and gives answers to it. So no request is taken between this
        // check and the moment at which openraft uses the answer.
        match &result {
            Ok(matched) if self.unanswered.front().is_some_and(|next| next.is_taken_for_answered(*matched)) => {
                Answer::KeptBack
            }
            _ => Answer::Result(Ok(result)),
        }
    }
}

impl PendingRequest {
    fn to(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        Self { since: Instant::now(), last }
    }

    /// Whether openraft regards this request as answered when the follower matches up to `matched`.
    fn is_taken_for_answered(&self, matched: Option<LogId>) -> bool {
        !hodei_state::armed!("bug::old-answer-confirms") && self.last <= matched
    }
}

/// If the last request had no entries: the entry before it, and its commit index.
#[derive(Default)]
struct LastEmpty(Option<(Option<LogId>, Option<LogId>)>);

impl LastEmpty {
    /// Remembers a request and returns whether it says something new. openraft sends each commit index once, so a
    /// repeated request without entries means that the entries to send were purged.
    fn is_new(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let content = request.entries.is_empty().then_some((request.prev_log_id, request.leader_commit));
        let is_new = content.is_none() || content != self.0;
        self.0 = content;
        is_new
    }
}

/// Returns the next request when the connection has room for it. Returns `None` if there are no more or the call has
/// ended.
async fn next_request(
    requests: &mut Option<Requests>,
    outgoing: Option<&mpsc::Sender<RaftMessage>>,
) -> Option<(mpsc::OwnedPermit<RaftMessage>, AppendEntriesRequest<TypeConfig>)> {
    let (Some(requests), Some(outgoing)) = (requests, outgoing) else { return future::pending().await };
    // Reserve the room first: this future may be dropped at any await, and a request taken from the stream would be
    // lost.
    let permit = outgoing.clone().reserve_owned().await.ok()?;
    let request = requests.next().await?;
    Some((permit, request))
}

fn encode(request: AppendEntriesRequest<TypeConfig>) -> bytes::Bytes {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.len() + AROUND_AN_ENTRY,
        _ => AROUND_AN_ENTRY,
    });
    let bytes = bytes.sum();
    let request = AppendRequestV1 {
        vote: request.vote.into(),
        prev: request.prev_log_id.map(Into::into),
        entries: request.entries.into_iter().map(Into::into).collect(),
        commit: request.leader_commit.map(Into::into),
    };
    codec::encode_long(&request, bytes).into()
}

fn unreachable(error: &super::peers::CallError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, Vote};

    #[test]
    fn only_a_repeated_request_without_entries_is_not_new() {
        let id = |index| LogId::new(1.into(), index);
        let request = |prev, commit, entries: &[u64]| AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(prev)),
            leader_commit: Some(id(commit)),
            entries: entries.iter().map(|&index| Entry { log_id: id(index), payload: EntryPayload::Blank }).collect(),
        };
        let mut last_empty = LastEmpty::default();
        assert!(last_empty.is_new(&request(4, 3, &[])), "the first one");
        assert!(last_empty.is_new(&request(4, 4, &[])), "another commit index");
        assert!(last_empty.is_new(&request(4, 4, &[5])), "an entry");
        assert!(last_empty.is_new(&request(4, 4, &[5])), "the entry again");
        assert!(last_empty.is_new(&request(5, 4, &[])), "further on");
        assert!(!last_empty.is_new(&request(5, 4, &[])), "what should follow is purged");
    }
}
