//! How gateways reach the leader's task ([`Term`](super::term::Term)). The [`LeaderClient`] is open while this node
//! leads. When it closes, the connected gateways look for the next leader.

use std::{sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _};
use hodei_common::background::Background;
use hodei_proto::v1::{LivenessRequest, LivenessResponse};
use hodei_scheduler::LeaderMemory;
use hodei_state::{Now, ids::NodeId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, timeout},
};
use tonic::Status;

use crate::error;

/// How many messages from all gateways together may wait for the leader's task.
const INBOX_CAPACITY: usize = 256;
/// The timeout of [`LeaderClient::memory`]. The leader's task answers at once unless it is overloaded.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How many responses may wait for one gateway.
const RESPONSE_QUEUE_CAPACITY: usize = 64;

pub enum Message {
    Connected {
        node: NodeId,
        /// Identifies the connection. Newer connections have higher numbers.
        connection: u64,
        /// The channel for the leader's responses to this gateway.
        answers: mpsc::Sender<LivenessResponse>,
    },
    Heartbeats {
        /// The number of the gateway's connection.
        connection: u64,
        request: LivenessRequest,
        /// When the request arrived at the leader. The extended leases count from this time. The leader starts its read
        /// index afterwards, which proves that it still led at this time.
        received: Instant,
    },
    /// Requests a copy of the leader's in-memory view of the workers.
    GetMemory {
        /// Receives the copy and the leader's current time.
        answer: oneshot::Sender<(LeaderMemory, Now)>,
    },
}

/// Gives gateways access to the leader's task; cheap to clone.
#[derive(Clone)]
pub struct LeaderClient {
    inbox: Arc<watch::Sender<Option<mpsc::Sender<Message>>>>,
    connections: Arc<std::sync::atomic::AtomicU64>,
}

impl Default for LeaderClient {
    fn default() -> Self {
        Self { inbox: Arc::new(watch::Sender::new(None)), connections: Arc::default() }
    }
}

impl LeaderClient {
    pub(super) fn open(&self) -> mpsc::Receiver<Message> {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        self.inbox.send_replace(Some(sender));
        inbox
    }

    pub(super) fn close(&self) {
        self.inbox.send_replace(None);
    }

    /// Connects the gateway `node` to the leader's task; `None` if this node does not lead.
    pub async fn connect(&self, node: NodeId) -> Option<(Connection, mpsc::Receiver<LivenessResponse>)> {
        let inbox = self.inbox.borrow().clone()?;
        let connection = self.connections.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let (answers, receiver) = mpsc::channel(RESPONSE_QUEUE_CAPACITY);
        inbox.send(Message::Connected { node, connection, answers }).await.ok()?;
        Some((Connection { connection, inbox }, receiver))
    }

    /// The leader's in-memory view of the workers, and its current time. `None` if this node does not lead, or if the
    /// leader's task does not answer in time.
    pub async fn memory(&self) -> Option<(LeaderMemory, Now)> {
        let inbox = self.inbox.borrow().clone()?;
        let (answer, heard) = oneshot::channel();
        timeout(REPLY_TIMEOUT, async {
            inbox.send(Message::GetMemory { answer }).await.ok()?;
            heard.await.ok()
        })
        .await
        .ok()?
    }

    /// Serves `PeerService.Liveness` for the gateway `node`.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn serve(
        &self,
        background: &Background,
        node: NodeId,
        mut requests: impl Stream<Item = Result<LivenessRequest, Status>> + Send + Unpin + 'static,
    ) -> Result<mpsc::Receiver<Result<LivenessResponse, Status>>, Status> {
        let not_leading = || error::unavailable("this node is not the leader");
        let (connection, mut answers) = self.connect(node).await.ok_or_else(not_leading)?;

        let (out, receiver) = mpsc::channel(1);
        let stop = background.stop_token().clone();
        background.spawn(async move {
            loop {
                let is_open = tokio::select! {
                    () = stop.cancelled() => false,
                    () = out.closed() => false,
                    request = requests.next() => match request {
                        Some(Ok(request)) => connection.send(request).await,
                        _ => false,
                    },
                    // The other end is dropped when this node no longer leads.
                    answer = answers.recv() => match answer {
                        Some(answer) => out.send(Ok(answer)).await.is_ok(),
                        None => false,
                    },
                };
                if !is_open {
                    return;
                }
            }
        });
        Ok(receiver)
    }
}

/// A gateway's connection to the leader's task.
pub struct Connection {
    connection: u64,
    inbox: mpsc::Sender<Message>,
}

impl Connection {
    /// Hands heartbeats to the leader's task. Returns false if this node no longer leads.
    pub async fn send(&self, request: LivenessRequest) -> bool {
        let received = Instant::now();
        self.inbox.send(Message::Heartbeats { connection: self.connection, request, received }).await.is_ok()
    }
}
