//! Spreads the agents evenly over the nodes, and their reconnections over time.
//!
//! An agent attaches to the first node that answers. Every few seconds, each node counts the workers of all nodes in its
//! state. If it has too many, it asks some agents to move to the nodes that have too few, when their next heartbeat comes. An
//! agent that cannot reach that node, or does not know the request, stays. The next round counts again and asks others.
//!
//! Nodes do not agree on anything: each fills its share of what another one lacks.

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

/// Long enough for the moves of a round to be in the state when the next one counts.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// A node with no more workers than this keeps them all.
const FEW_WORKERS: usize = 32;
/// In a round, a node is sent twice as many workers as it has gained in the last one, within these bounds. So the moves to a node that
/// is slow to take them hold up only a few.
const MIN_MOVES: usize = 16;
const MAX_MOVES: usize = 256;
/// A round moves no further busy worker once it has moved this many attempts. Each attempt costs the new node a few messages.
const MAX_MOVED_ATTEMPTS: usize = 8_192;
/// Nobody moves in a round if one in so many workers has lost its connection since the last one.
const LOSS_SHARE: usize = 50;
/// A node asks the same agent at most this often.
const MIN_MOVE_INTERVAL: Duration = Duration::from_secs(30);
/// A node that was silent for so long is in trouble.
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node gets no workers after trouble. The time doubles if the trouble returns before the longest one has passed.
const MIN_PROBATION: Duration = Duration::from_secs(10);
const MAX_PROBATION: Duration = Duration::from_secs(600);
/// An agent sends the output of its attempts again to a new node. With more than this, it stays until they have ended.
const MAX_RESENT_BYTES: u64 = 1 << 20;
/// In a cluster with fewer workers, agents reconnect at once.
const CROWD: usize = 256;
/// Larger clusters let about so many agents reconnect in a millisecond.
const RECONNECTS_PER_MS: usize = 4;

/// What the streams of a node share; cheap to clone.
#[derive(Clone, Default)]
pub struct Spread(Arc<Mutex<Rounds>>);

/// A member at the start of a round.
#[derive(Clone, Copy, Debug)]
struct Load {
    node: NodeId,
    workers: usize,
    /// Whether it answers and has disk space for logs.
    is_well: bool,
}

/// Whether a worker can move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mobility {
    Idle,
    /// With this many attempts.
    Busy(usize),
    Pinned,
}

#[derive(Default)]
struct Rounds {
    began: Option<Instant>,
    /// The workers of all nodes.
    workers: usize,
    /// The destinations of the moves that are left in this round.
    moves: Vec<NodeId>,
    moved_attempts: usize,
    /// Whether the idle workers have turned out to be too few.
    moves_busy: bool,
    asked: HashMap<WorkerId, Instant>,
    peers: BTreeMap<NodeId, Peer>,
}

/// What earlier rounds have shown of another node.
struct Peer {
    workers: usize,
    /// When it was in trouble last, and for how long after that it gets no workers.
    probation: Option<(Instant, Duration)>,
}

impl Peer {
    /// Returns how many workers the node may get in this round; `None` if it is on probation.
    fn observe(&mut self, load: Load, now: Instant) -> Option<usize> {
        let before = std::mem::replace(&mut self.workers, load.workers);
        // This also shows a node that has restarted between two rounds.
        let has_lost_workers = load.workers < before / 2;
        if !load.is_well || has_lost_workers {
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

impl Rounds {
    fn is_due(&self, now: Instant) -> bool {
        self.began.is_none_or(|began| now >= began + ROUND_INTERVAL)
    }

    fn begin(&mut self, me: NodeId, loads: &[Load], now: Instant) {
        (self.began, self.moved_attempts) = (Some(now), 0);
        let before = std::mem::replace(&mut self.workers, loads.iter().map(|load| load.workers).sum());
        self.asked.retain(|_, at| now < *at + MIN_MOVE_INTERVAL);
        self.peers.retain(|node, _| loads.iter().any(|load| load.node == *node));
        let own = loads.iter().find(|load| load.node == me).map_or(0, |load| load.workers);
        let observe = |load: &Load| {
            let peer = self.peers.entry(load.node).or_insert(Peer { workers: load.workers, probation: None });
            Some((*load, peer.observe(*load, now)?))
        };
        let others: Vec<_> = loads.iter().filter(|load| load.node != me).filter_map(observe).collect();
        let is_calm = self.workers >= before - before / LOSS_SHARE;
        let left_over = std::mem::replace(&mut self.moves, if is_calm { moves(own, &others) } else { Vec::new() });
        self.moves_busy = !self.moves.is_empty() && (self.moves_busy || !left_over.is_empty());
    }

    /// The node to which this worker is to move.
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
        // The last bits of an id are random, so all destinations get some, also in a round that ends early.
        Some(self.moves.swap_remove(usize::from(worker.0 as u16) % self.moves.len()))
    }

    /// Rounded, so that agents are seldom told a new value.
    fn reconnect_window_ms(&self) -> u32 {
        let window = if self.workers < CROWD { 0 } else { self.workers.next_power_of_two() / RECONNECTS_PER_MS };
        u32::try_from(window).unwrap_or(u32::MAX)
    }
}

/// The destinations of one round's moves from a node with `own` workers. Differences up to a tenth of the mean stay.
/// Each of the `others` comes with the most workers that it may get.
fn moves(own: usize, others: &[(Load, usize)]) -> Vec<NodeId> {
    let mean = (own + others.iter().map(|(other, _)| other.workers).sum::<usize>()) / (others.len() + 1);
    if own <= FEW_WORKERS.max(mean) || others.iter().all(|(other, _)| own <= other.workers + mean / 10) {
        return Vec::new();
    }
    let lacking = || others.iter().filter(|(other, _)| other.workers < mean);
    let all_lack: usize = lacking().map(|(other, _)| mean - other.workers).sum();
    let share = |&(other, allowance): &(Load, usize)| {
        let lack = mean - other.workers;
        std::iter::repeat_n(other.node, ((own - mean) * lack).div_ceil(all_lack).min(lack).min(allowance))
    };
    lacking().flat_map(share).collect()
}

impl Gateway {
    fn loads(&self) -> Vec<Load> {
        let state = self.handle.view().state;
        let me = self.handle.node_id();
        let is_well = |node| {
            self.hub.upstream().unhealthy_for(node) < PEER_SILENCE_TIMEOUT && !self.warnings.has_full_logs(me, node)
        };
        let members = state.members().filter(|member| member.removed_at.is_none());
        let mut loads: Vec<_> =
            members.map(|member| Load { node: member.id, workers: 0, is_well: is_well(member.id) }).collect();
        for gateway in state.workers().filter_map(|worker| worker.gateway) {
            loads.iter_mut().filter(|load| load.node == gateway).for_each(|load| load.workers += 1);
        }
        loads
    }
}

impl Session {
    /// Tells the agent if it is to move, or if the cluster has another size.
    pub(super) async fn spread(&mut self) -> Result<(), SessionEnd> {
        let Gateway { spread, handle, .. } = &self.gateway;
        let (destination, reconnect_window_ms) = {
            let mut rounds = spread.0.lock();
            let now = Instant::now();
            if rounds.is_due(now) {
                rounds.begin(handle.node_id(), &self.gateway.loads(), now);
            }
            (rounds.destination(self.on.worker, || self.mobility(), now), rounds.reconnect_window_ms())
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
            // Nobody knows the size of output that has not arrived.
            if bytes > MAX_RESENT_BYTES || attempt.known_last >= attempt.next.max(1) {
                return Mobility::Pinned;
            }
        }
        if self.attempts.is_empty() { Mobility::Idle } else { Mobility::Busy(self.attempts.len()) }
    }
}

#[cfg(test)]
mod tests;
