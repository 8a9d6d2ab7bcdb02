//! Spreads the agents evenly over the nodes, and their reconnections over time.
//!
//! An agent attaches to the first node that answers. In a round every few seconds, each node counts the workers of all
//! nodes in its state. If it has too many, it answers some heartbeats with a request to move to a node that has too
//! few. An agent stays if it cannot reach that node or does not understand the request. The next round asks others.
//!
//! Nodes do not coordinate. Each node divides the workers that it has above the mean among the nodes below the mean, in
//! proportion to how many workers those lack.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use hodei_proto::v1::{self, node_message};
use hodei_state::ids::{NodeId, WorkerId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Gateway, Session, SessionEnd};

/// Long enough for one round's moves to be committed before the next round counts the workers.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// A node with no more workers than this keeps them all.
const MIN_WORKERS_TO_REBALANCE: usize = 32;
/// The bounds on how many workers a round moves to one node. Within these bounds, a node gets twice as many workers as
/// it gained in the last round. So if a node is slow to accept workers, only a few of them have to wait for it.
const MIN_MOVES: usize = 16;
const MAX_MOVES: usize = 256;
/// A round stops moving busy workers once the moved workers have this many job attempts in total, because the new node
/// exchanges a few messages for each attempt.
const MAX_MOVED_ATTEMPTS: usize = 8_192;
/// A round moves no worker if more than `1 / DISCONNECT_DIVISOR` of all workers have disconnected since the last round.
const DISCONNECT_DIVISOR: usize = 50;
/// A node asks the same agent to move at most this often.
const MIN_MOVE_INTERVAL: Duration = Duration::from_secs(30);
/// A node that has been silent for this long counts as unhealthy.
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node gets no workers after it was unhealthy. The time doubles if the node becomes unhealthy again within
/// [`MAX_PROBATION`].
const MIN_PROBATION: Duration = Duration::from_secs(10);
const MAX_PROBATION: Duration = Duration::from_secs(600);
/// An agent resends its attempts' output to the new node, so an agent with more output than this is not moved.
const MAX_RESENT_BYTES: u64 = 1 << 20;
/// In a cluster with fewer workers, agents reconnect at once.
const LARGE_CLUSTER_WORKERS: usize = 256;
/// The approximate rate at which the agents of a large cluster reconnect.
const RECONNECTS_PER_MS: usize = 4;

/// The rebalancing state that a node's sessions share. Cheap to clone.
#[derive(Clone, Default)]
pub struct Spread(Arc<Mutex<Rebalancer>>);

/// A member's load at the start of a round.
#[derive(Clone, Copy, Debug)]
struct Load {
    node: NodeId,
    workers: usize,
    /// Whether the node answers and has disk space for logs.
    is_healthy: bool,
}

/// Whether a worker can move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mobility {
    Idle,
    /// The worker has this many attempts.
    Busy(usize),
    /// The worker may have too much output to resend.
    Pinned,
}

#[derive(Default)]
struct Rebalancer {
    began: Option<Instant>,
    /// The number of workers attached to any node.
    workers: usize,
    /// The destinations of the moves that are left in this round.
    moves: Vec<NodeId>,
    moved_attempts: usize,
    /// Whether busy workers are moved too, because an earlier round found too few idle ones.
    moves_busy: bool,
    asked: HashMap<WorkerId, Instant>,
    peers: BTreeMap<NodeId, Peer>,
}

/// What earlier rounds have shown of another node.
struct Peer {
    workers: usize,
    /// When the node was last unhealthy, and for how long after that it gets no workers.
    probation: Option<(Instant, Duration)>,
}

impl Peer {
    /// Records the node's load, and returns how many workers it may get in this round; `None` if it was unhealthy too
    /// recently.
    fn observe(&mut self, load: Load, now: Instant) -> Option<usize> {
        let before = std::mem::replace(&mut self.workers, load.workers);
        // Losing most of its workers reveals a node that has failed between two rounds, for example by restarting.
        let has_lost_workers = load.workers < before / 2;
        if !load.is_healthy || has_lost_workers {
            let length = match self.probation {
                Some((at, length)) if now < at + length => length,
                Some((at, length)) if now < at + length + MAX_PROBATION => (length * 2).min(MAX_PROBATION),
                _ => MIN_PROBATION,
            };
            self.probation = Some((now, length));
        }

        let allowance = (2 * load.workers.saturating_sub(before)).clamp(MIN_MOVES, MAX_MOVES);
        self.probation.is_none_or(|(at, length)| now >= at + length).then_some(allowance)
    }
}

impl Rebalancer {
    fn is_due(&self, now: Instant) -> bool {
        self.began.is_none_or(|began| now >= began + ROUND_INTERVAL)
    }

    /// Starts a round: plans the moves from the current loads of all nodes.
    fn begin(&mut self, me: NodeId, loads: &[Load], now: Instant) {
        self.began = Some(now);
        self.moved_attempts = 0;
        let before = std::mem::replace(&mut self.workers, loads.iter().map(|load| load.workers).sum());
        self.asked.retain(|_, at| now < *at + MIN_MOVE_INTERVAL);
        self.peers.retain(|node, _| loads.iter().any(|load| load.node == *node));

        let own = loads.iter().find(|load| load.node == me).map_or(0, |load| load.workers);
        let observe = |load: &Load| {
            let peer = self.peers.entry(load.node).or_insert(Peer { workers: load.workers, probation: None });
            Some((*load, peer.observe(*load, now)?))
        };
        let others: Vec<_> = loads.iter().filter(|load| load.node != me).filter_map(observe).collect();

        let is_stable = self.workers >= before - before / DISCONNECT_DIVISOR;
        let planned = if is_stable { moves(own, &others) } else { Vec::new() };
        let left_over = std::mem::replace(&mut self.moves, planned);
        self.moves_busy = !self.moves.is_empty() && (self.moves_busy || !left_over.is_empty());
    }

    /// Picks a destination for this worker; `None` if it should stay.
    fn destination(&mut self, worker: WorkerId, mobility: impl FnOnce() -> Mobility, now: Instant) -> Option<NodeId> {
        if self.moves.is_empty() || self.asked.contains_key(&worker) {
            return None;
        }

        match mobility() {
            Mobility::Idle => {}
            Mobility::Busy(attempts) if self.moves_busy && self.moved_attempts < MAX_MOVED_ATTEMPTS => {
                self.moved_attempts += attempts;
            }
            Mobility::Busy(_) | Mobility::Pinned => return None,
        }

        self.asked.insert(worker, now);
        // Pick a random move, using the low bits of the worker's id. So all destinations get workers even if the round
        // ends before all moves are used.
        Some(self.moves.swap_remove(usize::from(worker.0 as u16) % self.moves.len()))
    }

    /// The time over which agents spread their reconnections. The number of workers is rounded up to a power of two,
    /// because each change of the window has to be sent to all agents.
    fn reconnect_window_ms(&self) -> u32 {
        let window =
            if self.workers < LARGE_CLUSTER_WORKERS { 0 } else { self.workers.next_power_of_two() / RECONNECTS_PER_MS };
        u32::try_from(window).unwrap_or(u32::MAX)
    }
}

/// Plans one round for a node with `own` workers, and returns the destination of each move. `others` pairs each node
/// with the maximum number of workers that it may get. Imbalances of up to a tenth of the mean are tolerated.
fn moves(own: usize, others: &[(Load, usize)]) -> Vec<NodeId> {
    let mean = (own + others.iter().map(|(other, _)| other.workers).sum::<usize>()) / (others.len() + 1);
    if own <= MIN_WORKERS_TO_REBALANCE.max(mean) || others.iter().all(|(other, _)| own <= other.workers + mean / 10) {
        return Vec::new();
    }

    let surplus = own - mean;
    let underloaded = || others.iter().filter(|(other, _)| other.workers < mean);
    let total_deficit: usize = underloaded().map(|(other, _)| mean - other.workers).sum();
    let moves_to = |&(other, allowance): &(Load, usize)| {
        let deficit = mean - other.workers;
        let share = (surplus * deficit).div_ceil(total_deficit);
        std::iter::repeat_n(other.node, share.min(deficit).min(allowance))
    };
    underloaded().flat_map(moves_to).collect()
}

impl Gateway {
    fn loads(&self) -> Vec<Load> {
        let state = self.handle.view().state;
        let me = self.handle.node_id();
        let is_healthy = |node| {
            self.hub.upstream().unhealthy_for(node) < PEER_SILENCE_TIMEOUT && !self.warnings.has_full_logs(me, node)
        };

        let members = state.members().filter(|member| member.removed_at.is_none());
        let mut loads: Vec<_> =
            members.map(|member| Load { node: member.id, workers: 0, is_healthy: is_healthy(member.id) }).collect();

        for gateway in state.workers().filter_map(|worker| worker.gateway) {
            if let Some(load) = loads.iter_mut().find(|load| load.node == gateway) {
                load.workers += 1;
            }
        }
        loads
    }
}

impl Session {
    /// Sends `Spread` if the agent should move or the reconnect window has changed.
    pub(super) async fn spread(&mut self) -> Result<(), SessionEnd> {
        let Gateway { spread, handle, .. } = &self.gateway;
        let (destination, reconnect_window_ms) = {
            let mut rebalancer = spread.0.lock();
            let now = Instant::now();
            if rebalancer.is_due(now) {
                rebalancer.begin(handle.node_id(), &self.gateway.loads(), now);
            }
            (rebalancer.destination(self.on.worker, || self.mobility(), now), rebalancer.reconnect_window_ms())
        };

        let move_to = destination.and_then(|node| handle.inspect(|state| Some(state.member(node)?.address.clone())));
        if move_to.is_none() && reconnect_window_ms == self.reconnect_window_ms {
            return Ok(());
        }

        self.reconnect_window_ms = reconnect_window_ms;
        let spread = v1::Spread { move_to: move_to.unwrap_or_default(), reconnect_window_ms };
        self.send(node_message::Kind::Spread(spread)).await
    }

    fn mobility(&self) -> Mobility {
        let mut bytes = 0;
        for attempt in self.attempts.values() {
            bytes += attempt.file.as_ref().map_or(0, |file| file.progress().tally.bytes);
            // Output that has not arrived yet may have any size.
            let has_pending_output = attempt.agent_last_sequence >= attempt.next_sequence.max(1);
            if bytes > MAX_RESENT_BYTES || has_pending_output {
                return Mobility::Pinned;
            }
        }
        if self.attempts.is_empty() { Mobility::Idle } else { Mobility::Busy(self.attempts.len()) }
    }
}

#[cfg(test)]
mod tests;
