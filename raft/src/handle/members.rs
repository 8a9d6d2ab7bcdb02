//! Changes the members of the cluster, one change at a time. Only the leader can do that.
//!
//! Raft needs a majority of the new voters from the moment that a change is appended, and cannot undo the change. So no
//! change starts unless that majority responds ([`Handle::require_majority_of`]).
//!
//! No change of voters begins unless a majority of the new voters is healthy, because nothing could be committed
//! without them. `Handle::unhealthy` defines health.

use std::{collections::BTreeSet, time::Duration};

use super::{Handle, Leadership, leadership::ping};
use crate::{error::MembershipError, types::TypeConfig};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hodei_state::ids::NodeId;
use openraft::{
    ChangeMembers,
    async_runtime::watch::WatchReceiver,
    errors::{ChangeMembershipError, ClientWriteError, Fatal, InitializeError, RaftError},
};
use tokio::time::timeout_at;

/// Timeout for committing one membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for probing a future voter.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle {
    /// Makes this node the first and only voter. Does nothing if the node is already initialized.
    pub fn initialize(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let members = BTreeSet::from([self.node_id()]);
            match self.inner.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(RaftError::APIError(error)) => Err(MembershipError::Refused(error.to_string())),
                Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
            }
        })
    }

    /// Adds a node as a learner. Returns when the change is committed; [`Handle::status`] shows when the node has
    /// caught up.
    pub fn add_learner(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.check_quorum()?;
            let result = timeout_at(self.deadline(CHANGE_TIMEOUT), self.inner.raft.add_learner(node, (), false)).await;
            self.map_change_result(result).map(drop)
        })
    }

    /// Promotes learners to voters in one change. The caller must have checked that they have caught up.
    pub fn promote(&self, nodes: impl IntoIterator<Item = NodeId>) -> BoxFuture<'_, Result<(), MembershipError>> {
        let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
        Box::pin(self.change_voters(&self.voter_ids() | &nodes, ChangeMembers::AddVoterIds(nodes)))
    }

    /// Removes a voter or learner. If the leader is to remove itself, it transfers leadership instead and returns
    /// [`MembershipError::NotLeader`], so that the caller retries at the successor.
    pub fn remove_member(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let (is_voter, voter_count) = {
                let metrics = self.inner.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                let voters: BTreeSet<NodeId> = metrics.membership_config.voter_ids().collect();
                if metrics.membership_config.get_node(&node).is_none() {
                    return Ok(());
                }
                (voters.contains(&node), voters.len())
            };

            if is_voter && voter_count == 1 {
                return Err(MembershipError::Refused("the last voter cannot be removed".to_owned()));
            }
            if is_voter && node == self.node_id() {
                return self.defer_to_successor(None).await;
            }

            if is_voter {
                let removed = BTreeSet::from([node]);
                self.change_voters(&self.voter_ids() - &removed, ChangeMembers::RemoveVoters(removed)).await
            } else {
                self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node]))).await
            }
        })
    }

    /// Replaces a voter by a learner in one change. The caller must have checked that the learner has caught up. If the
    /// voter is this node itself, see [`Handle::remove_member`].
    pub fn replace_voter(&self, old: NodeId, new: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            if old == self.node_id() {
                return self.defer_to_successor(None).await;
            }

            let mut voters = self.voter_ids();
            voters.remove(&old);
            voters.insert(new);
            self.change_voters(voters.clone(), ChangeMembers::ReplaceAllVoters(voters)).await
        })
    }

    /// Leaves a joint configuration that an earlier leader entered. Until then, the membership cannot change again.
    ///
    /// If this node is not among the new voters, it transfers leadership to one of them instead, and returns
    /// [`MembershipError::NotLeader`].
    pub fn leave_joint_config(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let new_voters: BTreeSet<NodeId> = {
                let metrics = self.inner.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                metrics.membership_config.membership().get_joint_config().last().cloned().unwrap_or_default()
            };

            if new_voters.contains(&self.node_id()) {
                // An empty change leaves the joint configuration and does nothing else.
                self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
            } else {
                self.defer_to_any_of(new_voters).await
            }
        })
    }

    /// Like [`Handle::defer_to_successor`], but tries each of `candidates` until one responds.
    async fn defer_to_any_of(&self, candidates: BTreeSet<NodeId>) -> Result<(), MembershipError> {
        let mut last_error = MembershipError::Refused("no voter is left".to_owned());
        for node in candidates {
            match self.defer_to_successor(Some(node)).await {
                // A node that does not answer cannot finish the change; try the next one.
                Err(error @ MembershipError::Refused(_)) => last_error = error,
                result => return result,
            }
            if self.leader() != Some(self.node_id()) {
                return Err(MembershipError::NotLeader { leader: self.leader() });
            }
        }
        Err(last_error)
    }

    /// Transfers leadership, because the change removes this node from the voters. Returns
    /// [`MembershipError::NotLeader`] on success, so that the caller retries at the successor.
    async fn defer_to_successor(&self, to: Option<NodeId>) -> Result<(), MembershipError> {
        self.transfer_leader(to).await?;
        Err(MembershipError::NotLeader { leader: self.leader() })
    }

    /// Probes `voters`, and returns as soon as a majority of them has responded. The `unhealthy` ones do not count.
    /// Works on any node.
    ///
    /// # Errors
    /// [`MembershipError::Refused`], which names the nodes that do not answer.
    pub fn require_majority_of(
        &self,
        voters: BTreeSet<NodeId>,
        unhealthy: BTreeSet<NodeId>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let probe = |node| async move {
                let responded = node == self.node_id() || ping(&self.inner.peers, node, PING_TIMEOUT).await.is_ok();
                (node, responded)
            };
            let mut probes: FuturesUnordered<_> = voters.difference(&unhealthy).copied().map(probe).collect();

            let mut silent = voters.clone();
            while let Some((node, responded)) = probes.next().await {
                if responded {
                    silent.remove(&node);
                }
                let has_majority_responded = silent.len() * 2 < voters.len();
                if has_majority_responded {
                    return Ok(());
                }
            }

            // There is no majority. Name the nodes that are missing.
            let list = |nodes: &BTreeSet<NodeId>| nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            let cause = match silent.len() {
                // Only an empty set of voters lacks a majority although no node is silent.
                0 => return Err(MembershipError::Refused("the last voter cannot be removed".to_owned())),
                _ if !silent.is_disjoint(&unhealthy) => {
                    let unhealthy_voters = &silent & &unhealthy;
                    format!("node {} is not healthy; repair it or remove it first", list(&unhealthy_voters))
                }
                1 => format!("node {} does not answer; start it or remove it first", list(&silent)),
                _ => format!("nodes {} do not answer; start them or remove them first", list(&silent)),
            };
            Err(MembershipError::Refused(format!(
                "the voters after this change ({}) would have no majority: {cause}",
                list(&voters)
            )))
        })
    }

    fn voter_ids(&self) -> BTreeSet<NodeId> {
        self.inner.raft.server_metrics().borrow_watched().membership_config.voter_ids().collect()
    }

    /// Commits `change` if a majority of the resulting `voters` responds.
    async fn change_voters(
        &self,
        voters: BTreeSet<NodeId>,
        change: ChangeMembers<NodeId, ()>,
    ) -> Result<(), MembershipError> {
        if self.leader() != Some(self.node_id()) {
            return Err(MembershipError::NotLeader { leader: self.leader() });
        }
        self.require_majority_of(voters, BTreeSet::new()).await?;
        self.change(change).await
    }

    fn change(&self, change: ChangeMembers<NodeId, ()>) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.check_quorum()?;
            let result =
                timeout_at(self.deadline(CHANGE_TIMEOUT), self.inner.raft.change_membership(change, false)).await;
            self.map_change_result(result).map(drop)
        })
    }

    /// Fails on a leader that has no quorum, because a change that it appends could be neither committed nor undone.
    fn check_quorum(&self) -> Result<(), MembershipError> {
        match self.inner.quorum.no_quorum_reason() {
            Some(reason) if self.leader() == Some(self.node_id()) => Err(MembershipError::NoQuorum(reason)),
            _ => Ok(()),
        }
    }

    fn map_change_result<T>(
        &self,
        result: Result<Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>, tokio::time::error::Elapsed>,
    ) -> Result<T, MembershipError> {
        let error = match result {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(RaftError::APIError(error))) => error,
            Ok(Err(RaftError::Fatal(Fatal::StorageError(_) | Fatal::Panicked | Fatal::Stopped))) => {
                return Err(MembershipError::Stopped);
            }
            Err(_) => return Err(MembershipError::Unknown("the change is not confirmed by a majority".to_owned())),
        };

        Err(match error {
            // openraft also returns this error on a leader that has lost contact with a majority.
            ClientWriteError::ForwardToLeader(_) if self.leader() == Some(self.node_id()) => {
                MembershipError::NoQuorum("the other voters have not answered lately".to_owned())
            }
            ClientWriteError::ForwardToLeader(_) => MembershipError::NotLeader { leader: self.leader() },
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => MembershipError::InProgress,
            ClientWriteError::LogEntryDiscarded(_) => {
                MembershipError::NoQuorum("leadership changed meanwhile".to_owned())
            }
            other => MembershipError::Refused(other.to_string()),
        })
    }

    /// The leader, as far as this node knows. A node names itself as soon as it is elected.
    pub fn leader(&self) -> Option<NodeId> {
        match *self.inner.leadership.borrow() {
            Leadership::Following { leader } => leader,
            Leadership::Preparing { .. } | Leadership::Leading { .. } => Some(self.node_id()),
        }
    }
}
