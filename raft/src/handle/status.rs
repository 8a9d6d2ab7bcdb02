//! This node's local view of itself and of its peers. Reading it sends no RPC.

use std::time::Duration;

use hodei_state::ids::NodeId;
use openraft::{Instant as _, async_runtime::watch::WatchReceiver};

use super::{Handle, Unhealthy};
use crate::types::Position;

/// The members lack memory or disk space for more state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFull {
    /// A message for users that names the affected members.
    pub reason: String,
    /// Whether even the jobs that are already accepted would exhaust the remaining space as they start.
    pub is_critical: bool,
    /// True if memory is short, false if disk space is.
    pub is_memory_short: bool,
}

/// The status of a node, see [`Handle::status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub node_id: NodeId,
    /// The leader of this term, if known here. `None` if this node has not heard from it for two election timeouts.
    pub leader: Option<NodeId>,
    pub term: u64,
    pub applied: Position,
    /// The last entry that this node knows to be committed; never before `applied`.
    pub committed: Position,
    pub last_log: Position,
    /// Index of the last entry in this node's newest snapshot.
    pub snapshot_index: u64,
    /// Index of the last entry whose changes are durable in sled. A start replays the entries after it.
    pub stored_index: u64,
    /// Index of the last entry that was purged; the log begins after it.
    pub purged_index: u64,
    /// Voters of the newest membership that this node knows.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether a membership change is in progress: the configuration is joint, or not known to be committed.
    pub is_membership_changing: bool,
    /// Whether a joint configuration is committed and has yet to be left, for example because its leader has failed.
    pub is_joint_committed: bool,
    /// Whether a majority seems to be reachable.
    pub quorum: bool,
    /// The replication progress of the other nodes. Empty unless this node is the leader.
    pub peers: Vec<PeerStatus>,
    /// Hash of the state at `applied`.
    pub hash: u128,
    /// Why this node is not healthy, if it is not.
    pub unhealthy: Option<Unhealthy>,
    /// See [`Handle::slack`].
    pub slack: Duration,
}

impl Status {
    /// Whether a node is a voter or a learner.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

/// What the leader knows of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub node: NodeId,
    /// Index up to which the peer's log matches the leader's.
    pub matched_index: u64,
    /// Time since the peer's last response.
    pub since_last_response: Option<Duration>,
}

impl Handle {
    #[must_use]
    pub fn status(&self) -> Status {
        let (applied, hash) = self.inner.replica.with(|replicated| (replicated.applied, replicated.state.hash()));
        let leader = self.inner.quorum.leader();
        let unhealthy = self.unhealthy().map(|(reason, _)| reason);
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;

        let heartbeat = |node: &NodeId| metrics.heartbeat.as_ref()?.get(node).copied().flatten();
        let replication = metrics.replication.iter().flatten().filter(|(node, _)| **node != metrics.id);
        let peers = replication.map(|(node, matched)| PeerStatus {
            node: *node,
            matched_index: matched.map_or(0, |id| id.index()),
            since_last_response: heartbeat(node).map(|heard| heard.elapsed()),
        });

        let committed = metrics.local_committed.max(applied);
        let is_joint = membership.get_joint_config().len() > 1;
        let is_pending = *membership.log_id() > applied;
        Status {
            node_id: metrics.id,
            // `leader` was read before `metrics`. Omit it if it has changed since, so that it matches `term`.
            leader: leader.filter(|&leader| metrics.current_leader == Some(leader)),
            term: metrics.current_term,
            applied: applied.map_or_default(Position::from),
            committed: committed.map_or_default(Position::from),
            // Read this after `applied` and `committed`, so that it is never before them: a leader's log only grows,
            // and committed entries are never removed from its end.
            last_log: self.inner.log.last().map_or_default(Position::from),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index()),
            stored_index: self.inner.write_behind.written(),
            purged_index: metrics.purged.map_or(0, |id| id.index()),
            voters: membership.voter_ids().collect(),
            learners: membership.membership().non_write_voter_ids().collect(),
            is_membership_changing: is_joint || is_pending,
            is_joint_committed: is_joint && !is_pending,
            quorum: leader.is_some(),
            peers: peers.collect(),
            hash,
            unhealthy,
            slack: self.slack(),
        }
    }
}
