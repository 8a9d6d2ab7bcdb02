//! Linearizable reads. A reader needs a read index: the leader's last committed position, after a majority has
//! confirmed that it still leads. The confirmation must start after the reader's call.
//!
//! Readers that arrive during a confirmation wait for the next one, so there are at most [`MAX_ROUNDS`] confirmations
//! at a time, however many readers there are. On the leader, openraft confirms its leadership with a round of
//! heartbeats. Other nodes ask the leader.

use std::time::Duration;

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hodei_state::ids::NodeId;
use openraft::{LinearizerOption, ReadPolicy, ServerState, async_runtime::watch::WatchReceiver};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    codec::LogIdV1,
    machine::Raft,
    network::{
        peers::Peers,
        wire::{ReadRequestV1, ReadResponseV1},
    },
    types::Position,
};

/// Maximum number of concurrent requests for a read index. Further readers wait until one of these requests ends.
const MAX_ROUNDS: usize = 2;
const QUEUE_CAPACITY: usize = 16 * 1024;
const MAX_READERS_PER_ROUND: usize = 4096;

type ReadIndexResult = Result<Position, String>;

/// Lets readers request a read index from [`ReadIndexTask`].
#[derive(Clone)]
pub(crate) struct ReadIndex {
    queue: mpsc::Sender<oneshot::Sender<ReadIndexResult>>,
}

impl ReadIndex {
    /// Returns a read index that was confirmed after this call began. The error says why there is none.
    pub(crate) async fn confirm(&self, deadline: Instant) -> ReadIndexResult {
        let (answer, receiver) = oneshot::channel();
        let request = async {
            self.queue.send(answer).await.map_err(|_| STOPPED.to_owned())?;
            receiver.await.map_err(|_| STOPPED.to_owned())?
        };
        tokio::time::timeout_at(deadline, request)
            .await
            .unwrap_or_else(|_| Err("no majority confirmed the leader within the deadline".to_owned()))
    }
}

const STOPPED: &str = "the node is stopping";

/// Gets read indexes for waiting readers; one task per node.
pub(crate) struct ReadIndexTask {
    raft: Raft,
    peers: Peers,
    incoming: mpsc::Receiver<oneshot::Sender<ReadIndexResult>>,
}

pub(crate) fn read_index(raft: Raft, peers: Peers) -> (ReadIndex, ReadIndexTask) {
    let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
    (ReadIndex { queue }, ReadIndexTask { raft, peers, incoming })
}

impl ReadIndexTask {
    /// Runs until every [`ReadIndex`] is gone or the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut rounds: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut readers = Vec::new();
        loop {
            tokio::select! {
                Some(()) = rounds.next(), if !rounds.is_empty() => {}
                count = self.incoming.recv_many(&mut readers, MAX_READERS_PER_ROUND), if rounds.len() < MAX_ROUNDS => {
                    if count == 0 {
                        return;
                    }

                    let readers = std::mem::take(&mut readers);
                    // If this round times out, readers with a later deadline retry.
                    let time_limit = self.peers.timeouts.timing().silence_limit();
                    let request = fetch_read_index(self.raft.clone(), self.peers.clone(), time_limit);
                    rounds.push(Box::pin(async move {
                        let confirmed = request.await;
                        for reader in readers {
                            let _ = reader.send(confirmed.clone());
                        }
                    }));
                }
            }
        }
    }
}

/// Gets one read index: locally on the leader, by RPC on a follower.
pub(super) async fn fetch_read_index(raft: Raft, peers: Peers, time_limit: Duration) -> ReadIndexResult {
    let (is_leader, leader) = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader, metrics.current_leader)
    };
    if is_leader {
        return read_index_on_leader(&raft, time_limit).await;
    }

    let Some(leader) = leader.filter(|leader| *leader != peers.me) else {
        return Err("no leader is known".to_owned());
    };
    let call = peers.call(leader, time_limit, &ReadRequestV1, |mut client, request| async move {
        client.read_index(request).await
    });
    let response = tokio::select! {
        response = call => response,
        () = leader_changed(&raft, leader) => return Err(format!("node {leader} no longer leads")),
    };

    match response {
        Ok(ReadResponseV1::Index(LogIdV1 { term, index })) => Ok(Position { term, index }),
        Ok(ReadResponseV1::NotConfirmed(reason)) => Err(reason),
        Err(error) => Err(format!("leader {leader} cannot be reached: {error}")),
    }
}

/// Resolves when `leader` is no longer the leader.
async fn leader_changed(raft: &Raft, leader: NodeId) {
    let mut metrics = raft.server_metrics();
    while metrics.borrow_watched().current_leader == Some(leader) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Gets a read index on the leader itself.
pub(crate) async fn read_index_on_leader(raft: &Raft, time_limit: Duration) -> ReadIndexResult {
    if hodei_state::armed!("bug::read-not-confirmed")
        && let Some(applied) = raft.metrics().borrow_watched().last_applied
    {
        return Ok(Position::from(applied));
    }

    let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(time_limit);
    match tokio::time::timeout(time_limit, raft.get_read_linearizer(option)).await {
        Ok(Ok(linearizer)) => Ok(Position::from(*linearizer.read_log_id().log_id())),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no majority confirmed the leader in time".to_owned()),
    }
}
