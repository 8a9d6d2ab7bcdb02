//! Tracks which node is the leader, and prepares a new leader before it accepts commands.
//!
//! An elected node does not lead yet. First it applies the first entry of its own term, so that it knows every command
//! that was ever acknowledged. Then it asks the members for their wall clocks and sets the base of its timestamps to
//! `max(last stamp, lower median of a majority's clocks)`, so that one wrong clock cannot change the time. Only then
//! does it publish [`Leadership::Leading`], and the coalescer accepts commands.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use hodei_state::ids::{Millis, Mono, NodeId};
use openraft::{ServerState, alias::WatchReceiverOf, async_runtime::watch::WatchReceiver, metrics::RaftServerMetrics};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    machine::Replica,
    network::{
        peers::{CallError, Peers},
        wire::{ProbeRequestV1, ProbeResponseV1},
    },
    os::Clock,
    types::TypeConfig,
};

/// Whether this node accepts commands, and if not, which node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// Another node leads, or no leader is known.
    Following {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This node is elected, but not ready: commands wait.
    Preparing { term: u64 },
    /// This node accepts commands. Decisions of the leader's background tasks are valid for this term only.
    Leading { term: u64 },
}

/// A term's leader, as this node has seen it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Election {
    pub term: u64,
    pub leader: NodeId,
    /// When this node first saw the leader, by its own wall clock.
    pub seen_at: Millis,
}

/// The newest elections, newest first.
pub(crate) type Elections = Arc<Mutex<VecDeque<Election>>>;

const MAX_ELECTIONS: usize = 20;

/// The clock with which the leader stamps log entries during one term.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TermClock {
    pub(crate) term: u64,
    /// The term's first timestamp, minus all earlier forward jumps of the cluster's time, which `now` adds back.
    base: Millis,
    since: Mono,
}

impl TermClock {
    /// Returns the timestamp for an entry that is proposed now. `stepped_ms` is the sum of the applied clock steps,
    /// which are forward jumps of the cluster's time. A step that is only proposed must not count, or timestamps would
    /// jump ahead before the state's timers have been shifted.
    pub(crate) fn now(&self, clock: &dyn Clock, stepped_ms: u64) -> Millis {
        self.base.plus(stepped_ms).plus(clock.mono().0.saturating_sub(self.since.0))
    }
}

/// Timeout for reading a peer's clock.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Delay before the peers are probed again, if too few have responded.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The task that watches openraft's metrics and publishes this node's [`Leadership`].
pub(crate) struct LeadershipTracker {
    pub(crate) metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) peers: Peers,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) term_clock: watch::Sender<Option<TermClock>>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) elections: Elections,
}

impl LeadershipTracker {
    /// Publishes every change of this node's role, until openraft stops.
    pub(crate) async fn run(mut self) {
        loop {
            let observed = self.observe();
            self.publish(observed);
            self.record_election();

            // A newly elected node starts its term clock, unless it is deposed first.
            if let Leadership::Preparing { term } = observed {
                let replica = self.replica.clone();
                let peers = self.peers.clone();
                let mut metrics = self.metrics.clone();
                let voters: Vec<NodeId> = self.voters();
                tokio::select! {
                    first_stamp = prepare(&replica, &peers, &*self.clock, &voters, term) => {
                        hodei_state::failpoint!("lead::before-leading");
                        let base = first_stamp.minus(replica.stepped_ms());
                        self.term_clock.send_replace(Some(TermClock { term, base, since: self.clock.mono() }));
                        self.publish(self.observe());
                    }
                    is_running = until_deposed(&mut metrics, term, peers.me) => if !is_running { return },
                }
                // If the node is still preparing in the same term, try again without waiting for a change.
                if self.observe() == observed {
                    continue;
                }
            }

            if self.metrics.changed().await.is_err() {
                self.term_clock.send_replace(None);
                return;
            }
        }
    }

    fn observe(&self) -> Leadership {
        let metrics = self.metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        let is_leader = metrics.state == ServerState::Leader && metrics.vote.committed;
        match *self.term_clock.borrow() {
            Some(term_clock) if is_leader && term_clock.term == term => Leadership::Leading { term },
            _ if is_leader => Leadership::Preparing { term },
            _ => Leadership::Following { leader: metrics.current_leader.filter(|leader| *leader != self.peers.me) },
        }
    }

    fn publish(&self, leadership: Leadership) {
        if !matches!(leadership, Leadership::Leading { .. }) {
            self.term_clock.send_if_modified(|term_clock| term_clock.take().is_some());
        }
        self.leadership.send_if_modified(|published| std::mem::replace(published, leadership) != leadership);
    }

    fn record_election(&self) {
        let (term, leader) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.vote.leader_id.term, metrics.current_leader)
        };

        let mut elections = self.elections.lock();
        if let Some(leader) = leader
            && elections.front().is_none_or(|newest| newest.term < term)
        {
            elections.push_front(Election { term, leader, seen_at: self.clock.wall() });
            elections.truncate(MAX_ELECTIONS);
        }
    }

    fn voters(&self) -> Vec<NodeId> {
        self.metrics.borrow_watched().membership_config.voter_ids().collect()
    }
}

/// Waits until this node no longer leads in `term`. Returns false if openraft stops first.
async fn until_deposed(
    metrics: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    term: u64,
    me: NodeId,
) -> bool {
    loop {
        {
            let now = metrics.borrow_watched();
            let is_leader = now.vote.committed && now.vote.leader_id.term == term && now.vote.leader_id.voted_for == me;
            if !is_leader || now.state != ServerState::Leader {
                return true;
            }
        }
        if metrics.changed().await.is_err() {
            return false;
        }
    }
}

/// Waits until the first entry of `term` is applied, then reads a majority's clocks. Returns the term's first stamp.
async fn prepare(replica: &Replica, peers: &Peers, clock: &dyn Clock, voters: &[NodeId], term: u64) -> Millis {
    let mut applied = replica.applied();
    let own_entry = applied.wait_for(|applied| applied.is_some_and(|id| **id.committed_leader_id() >= term)).await;
    // The replica itself owns the sender, so waiting cannot fail.
    drop(own_entry);

    if hodei_state::armed!("bug::own-clock-taken") {
        return replica.stamp().max(clock.wall());
    }
    loop {
        if let Some(median) = majority_clock(peers, clock, voters).await {
            return replica.stamp().max(median);
        }
        tokio::time::sleep(PROBE_RETRY_DELAY).await;
    }
}

/// Returns the lower median of the first majority of clocks to answer, or `None` if no majority answers.
pub(super) async fn majority_clock(peers: &Peers, clock: &dyn Clock, voters: &[NodeId]) -> Option<Millis> {
    let majority = voters.len() / 2 + 1;
    let mut clocks = Vec::with_capacity(majority);
    if voters.contains(&peers.me) || voters.is_empty() {
        clocks.push(clock.wall());
    }

    let others = voters.iter().copied().filter(|id| *id != peers.me);
    let mut probes: FuturesUnordered<_> = others.map(|id| probe(peers, id, u64::MAX, PROBE_TIMEOUT)).collect();
    while clocks.len() < majority {
        if let Some(response) = probes.next().await? {
            clocks.push(Millis(response.wall_clock));
        }
    }

    clocks.sort_unstable();
    clocks.get((clocks.len() - 1) / 2).copied()
}

/// Asks a peer for its clock, its feature level and its state's hashes from index `hashes_from` on.
pub(crate) async fn probe(peers: &Peers, node: NodeId, hashes_from: u64, timeout: Duration) -> Option<ProbeResponseV1> {
    let response = send_probe(peers, node, hashes_from, timeout).await;
    response.inspect_err(|error| tracing::debug!(node, %error, "a probe was not answered")).ok()
}

/// Checks whether a peer is reachable. Unlike [`probe`], returns the error.
pub(crate) async fn ping(peers: &Peers, node: NodeId, timeout: Duration) -> Result<ProbeResponseV1, CallError> {
    send_probe(peers, node, u64::MAX, timeout).await
}

async fn send_probe(
    peers: &Peers,
    node: NodeId,
    hashes_from: u64,
    timeout: Duration,
) -> Result<ProbeResponseV1, CallError> {
    let message = ProbeRequestV1 { hashes_from };
    peers.call(node, timeout, &message, |mut client, request| async move { client.probe(request).await }).await
}
