//! Forwards commands from a follower to the leader.
//!
//! One bidirectional call to the leader carries many commands per message. Answers come in any order and are matched by
//! id. If the call is lost, the outcome of its unanswered commands is unknown: the leader may have appended them.
//! [`Handle::propose`](super::Handle::propose) retries those as well, and wraps the commands that are unsafe to repeat.

use std::{collections::HashMap, future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use hodei_proto::v1::RaftMessage;
use hodei_state::ids::NodeId;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::propose::{Answer, Claim, WaitErrors};
use crate::{
    codec,
    error::NotDone,
    network::{
        peers::{Peers, bare_message},
        wire::{ForwardAnswerV1, ForwardRequestV1, ForwardResponseV1, ForwardedV1, NotDoneV1},
    },
    types::Position,
};

/// Maximum number of commands waiting to be sent.
const QUEUE_CAPACITY: usize = 16 * 1024;
/// Limits of one message, in commands and bytes.
const MAX_MESSAGE_COMMANDS: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Maximum number of messages that are buffered for the connection.
const SEND_BUFFER_MESSAGES: usize = 8;
/// How long to wait for a connection to the leader before it counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

struct ForwardedCommand {
    to: NodeId,
    command: Bytes,
    deadline: Instant,
    claim: Claim,
    answer: oneshot::Sender<Answer>,
}

/// Queues commands for [`ForwardTask`], which sends them to the leader.
#[derive(Clone)]
pub(crate) struct Forwarder {
    queue: mpsc::Sender<ForwardedCommand>,
}

impl Forwarder {
    /// Sends one command to the leader `to` and waits for its outcome. Gives up at `deadline`, or when
    /// `leadership_changed` resolves.
    pub(crate) async fn submit(
        &self,
        to: NodeId,
        command: Bytes,
        deadline: Instant,
        leadership_changed: impl Future<Output = ()>,
    ) -> Answer {
        let (answer, receiver) = oneshot::channel();
        let claim = Claim::default();
        let forwarded = ForwardedCommand { to, command, deadline, claim: claim.clone(), answer };
        match tokio::time::timeout_at(deadline, self.queue.send(forwarded)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Answer::NotDone(NotDone::Stopped),
            Err(_) => return Answer::NotDone(NotDone::Overloaded),
        }

        let unreachable = NotDone::NoQuorum("the leader cannot be reached".to_owned());
        let errors = WaitErrors {
            dropped: (NotDone::NoLeader, "the connection to the leader was lost"),
            leadership_changed: (NotDone::NoLeader, "leadership ended before the leader answered"),
            timed_out: (unreachable, "the leader did not answer within the deadline"),
        };
        claim.wait_for_answer(receiver, leadership_changed, deadline, errors).await
    }
}

/// Sends the commands that [`Forwarder`] has queued to the leader. Each node runs one such task.
pub(crate) struct ForwardTask {
    peers: Peers,
    incoming: mpsc::Receiver<ForwardedCommand>,
    call: Option<Call>,
    next_id: u64,
}

pub(crate) fn forwarder(peers: Peers) -> (Forwarder, ForwardTask) {
    let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
    (Forwarder { queue }, ForwardTask { peers, incoming, call: None, next_id: 0 })
}

type PendingAnswers = Arc<Mutex<HashMap<u64, oneshot::Sender<Answer>>>>;

/// An open forwarding stream to the leader. Dropping it aborts the task that reads the answers, so callers that still
/// wait report an unknown outcome.
struct Call {
    to: NodeId,
    outgoing: mpsc::Sender<RaftMessage>,
    pending: PendingAnswers,
    /// The size of `pending` at which the entries of callers that gave up are removed.
    sweep_at: usize,
    reader: JoinHandle<()>,
}

impl Drop for Call {
    fn drop(&mut self) {
        self.reader.abort();
        self.pending.lock().clear();
    }
}

impl ForwardTask {
    /// Runs until every [`Forwarder`] is gone or the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut received = Vec::with_capacity(MAX_MESSAGE_COMMANDS);
        while self.incoming.recv_many(&mut received, MAX_MESSAGE_COMMANDS).await > 0 {
            // Consecutive commands for the same leader share a message, up to its size limit.
            let mut rest = std::mem::take(&mut received).into_iter().peekable();
            while let Some(to) = rest.peek().map(|forwarded| forwarded.to) {
                let mut bytes = 0;
                let mut message = Vec::new();
                while let Some(forwarded) = rest.next_if(|next| next.to == to && bytes < MAX_MESSAGE_BYTES) {
                    bytes += forwarded.command.len();
                    message.push(forwarded);
                }
                self.send(to, message).await;
            }
        }
    }

    /// Sends `batch` to the leader `to` in one message. If sending fails, the stream is dropped, and the next batch
    /// opens a new one.
    async fn send(&mut self, to: NodeId, batch: Vec<ForwardedCommand>) {
        if let Err(reason) = self.connect(to).await {
            for forwarded in batch {
                let _ = forwarded.answer.send(Answer::NotDone(NotDone::NoQuorum(reason.clone())));
            }
            return;
        }
        let Some(call) = &mut self.call else { return };

        // Claim the commands whose callers still wait, and register them for their answers.
        let now = Instant::now();
        let mut commands = Vec::with_capacity(batch.len());
        for forwarded in batch {
            if forwarded.deadline <= now || !forwarded.claim.take() {
                continue;
            }

            self.next_id += 1;
            let timeout_ms = u64::try_from((forwarded.deadline - now).as_millis()).unwrap_or(u64::MAX);
            commands.push(ForwardedV1 { id: self.next_id, timeout_ms, command: forwarded.command });
            call.register(self.next_id, forwarded.answer);
        }

        let message = bare_message(codec::encode(&ForwardRequestV1 { commands }).into());
        hodei_state::failpoint!("forward::before-send");
        let timeout = CONNECT_TIMEOUT + self.peers.timeouts.slack();
        let sent = tokio::time::timeout(timeout, call.outgoing.send(message)).await;
        if !matches!(sent, Ok(Ok(()))) {
            self.call = None;
        }
    }

    /// Opens a call to the leader `to`, unless one is open.
    async fn connect(&mut self, to: NodeId) -> Result<(), String> {
        if self.call.as_ref().is_some_and(|call| call.to == to && !call.reader.is_finished()) {
            return Ok(());
        }
        self.call = None;

        // The first message carries only the envelope, which identifies this node.
        let mut client = self.peers.client(to).map_err(|error| error.to_string())?;
        let (outgoing, body) = mpsc::channel(SEND_BUFFER_MESSAGES);
        let hello = codec::encode(&ForwardRequestV1 { commands: Vec::new() });
        outgoing.try_send(self.peers.envelope(to, hello.into())).expect("the channel is new");
        let timeout = CONNECT_TIMEOUT + self.peers.timeouts.slack();
        let responses = tokio::time::timeout(timeout, client.forward(ReceiverStream::new(body)))
            .await
            .map_err(|_| format!("leader {to} cannot be reached"))?
            .map_err(|status| format!("leader {to} cannot be reached: {}", status.message()))?
            .into_inner();

        let pending = PendingAnswers::default();
        let reader = tokio::spawn(read_answers(responses, pending.clone()));
        self.call = Some(Call { to, outgoing, pending, sweep_at: 0, reader });
        Ok(())
    }
}

impl Call {
    fn register(&mut self, id: u64, answer: oneshot::Sender<Answer>) {
        let mut pending = self.pending.lock();
        if pending.len() >= self.sweep_at.max(QUEUE_CAPACITY) {
            // Callers that gave up leave their entries behind.
            pending.retain(|_, answer| !answer.is_closed());
            self.sweep_at = pending.len() * 2;
        }
        pending.insert(id, answer);
    }
}

/// Passes answers to their callers until the call ends. Then drops the pending senders, which wakes the remaining
/// callers.
async fn read_answers(mut responses: Streaming<RaftMessage>, pending: PendingAnswers) {
    loop {
        let message = match responses.message().await {
            Ok(Some(message)) => message,
            Ok(None) => break,
            Err(status) => {
                tracing::debug!(%status, "the call to the leader ended");
                break;
            }
        };
        let Ok(ForwardResponseV1 { answers }) = codec::decode(&message.payload) else {
            tracing::warn!("the leader's answer cannot be read");
            break;
        };

        let mut pending = pending.lock();
        for (id, answer) in answers {
            if let Some(waiter) = pending.remove(&id) {
                let _ = waiter.send(answer.into());
            }
        }
    }
    pending.lock().clear();
}

impl From<ForwardAnswerV1> for Answer {
    fn from(answer: ForwardAnswerV1) -> Self {
        match answer {
            ForwardAnswerV1::Done { at, outcome } => {
                Self::Applied(Position { term: at.term, index: at.index }, vec![outcome])
            }
            ForwardAnswerV1::Unknown(reason) => Self::Unknown(reason),
            ForwardAnswerV1::NotDone(reason) => Self::NotDone(match reason {
                NotDoneV1::NoQuorum(reason) => NotDone::NoQuorum(reason),
                NotDoneV1::NoLeader => NotDone::NoLeader,
                NotDoneV1::Overloaded => NotDone::Overloaded,
                // The leader is stopping, not this node; another node will lead.
                NotDoneV1::Stopped => NotDone::NoQuorum("the leader is stopping".to_owned()),
                NotDoneV1::Malformed(reason) => {
                    NotDone::NoQuorum(format!("the leader cannot read the command: {reason}"))
                }
            }),
        }
    }
}

impl From<Answer> for ForwardAnswerV1 {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Applied(position, mut outcomes) => match outcomes.pop() {
                Some(outcome) => {
                    let at = codec::LogIdV1 { term: position.term, index: position.index };
                    Self::Done { at, outcome }
                }
                None => Self::Unknown("the entry has no outcome".to_owned()),
            },
            Answer::Unknown(reason) => Self::Unknown(reason),
            Answer::NotDone(reason) => Self::NotDone(match reason {
                NotDone::NoQuorum(reason) => NotDoneV1::NoQuorum(reason),
                NotDone::NoLeader | NotDone::LeadershipOver { .. } => NotDoneV1::NoLeader,
                NotDone::Overloaded => NotDoneV1::Overloaded,
                NotDone::Stopped => NotDoneV1::Stopped,
                NotDone::TooLarge { .. } | NotDone::FeatureLevel { .. } => NotDoneV1::Malformed(reason.to_string()),
            }),
        }
    }
}
