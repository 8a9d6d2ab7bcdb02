//! Transfers leadership to a responsive voter.
//!
//! A leader that has started a transfer accepts no more writes in its term, and openraft cannot undo that. So the leader
//! first checks which voters respond. If nobody has taken over after two election timeouts, the leader steps down, and
//! may stand again. The transfer fails if any node but the successor wins.

use std::{collections::BTreeMap, time::Duration};

use futures::future::BoxFuture;
use hodei_state::ids::NodeId;
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver,
    errors::{Fatal, RaftError},
    raft::VoteRequest,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Handle;
use crate::{
    error::MembershipError,
    network::{
        peers::CallError,
        wire::{TransferRequestV1, TransferResponseV1},
    },
    types::{TypeConfig, Vote},
};

/// How long to wait until another node leads.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval while waiting for a responsive successor or for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm {
    pub leader: NodeId,
    pub term: u64,
}

/// A transfer, as the leader that has started it remembers it.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartedTransfer {
    /// The vote by which this node led.
    vote: Vote,
    successor: NodeId,
    started_at: Instant,
}

/// A voter, other than the leader, as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct VoterProgress {
    /// Time since the voter's last response, or `None` if it has not responded in this term.
    silence: Option<Duration>,
    /// Index of the last entry that the voter is known to have.
    matched: Option<u64>,
}

impl Handle {
    /// Transfers leadership to `to`, or by default to the responsive voter with the longest log. Works on any node.
    /// Returns when another node leads and a majority seems to follow it.
    ///
    /// # Errors
    /// - [`MembershipError::Refused`] if the successor is not a voter or does not respond. Nothing has changed.
    /// - [`MembershipError::NoQuorum`] if no leader is known. Nothing has changed.
    /// - [`MembershipError::OtherElected`] if another node was elected, or the old leader again.
    /// - [`MembershipError::Unknown`] if the leader was asked and did not answer, or if no other node led within the
    ///   time limit.
    pub fn transfer_leader(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<LeaderTerm, MembershipError>> {
        Box::pin(async move {
            let deadline = self.deadline(TRANSFER_TIMEOUT + self.slack());
            let term = self.inner.raft.server_metrics().borrow_watched().vote.leader_id.term;
            let Some(old_leader) = self.leader() else {
                return Err(MembershipError::NoQuorum("no leader is known".to_owned()));
            };
            if Some(old_leader) == to {
                return Ok(LeaderTerm { leader: old_leader, term });
            }

            if old_leader == self.node_id() {
                self.start_transfer(to).await?;
            } else {
                self.request_transfer(old_leader, to).await?;
            }

            let elected = timeout_at(deadline, self.wait_for_leader_after(term)).await;
            let elected =
                elected.map_err(|_| MembershipError::Unknown("no other node has taken over yet".to_owned()))?;
            if elected.leader == old_leader || to.is_some_and(|to| to != elected.leader) {
                return Err(MembershipError::OtherElected { leader: elected.leader, term: elected.term });
            }
            Ok(elected)
        })
    }

    /// Waits until a term after `term` has a leader with a quorum.
    async fn wait_for_leader_after(&self, term: u64) -> LeaderTerm {
        loop {
            let status = self.status();
            if let Some(leader) = status.leader
                && status.term > term
            {
                return LeaderTerm { leader, term: status.term };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// On the leader: starts the transfer as soon as the successor answers. A leader that was just elected must wait
    /// for the first answers of its voters.
    pub(crate) async fn start_transfer(&self, to: Option<NodeId>) -> Result<(), MembershipError> {
        let silence_limit = self.inner.peers.timeouts.timing().silence_limit();
        let deadline = Instant::now() + silence_limit;
        let successor = loop {
            match choose_successor(&self.other_voters()?, to, silence_limit) {
                Ok(successor) => break successor,
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        };

        // A repeated request must not postpone the step-down, so the first transfer of a term counts.
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        {
            let mut transfer = self.inner.transfer.lock();
            if transfer.is_none_or(|earlier| earlier.vote != vote) {
                *transfer = Some(StartedTransfer { vote, successor, started_at: Instant::now() });
            }
        }

        self.inner.raft.trigger().transfer_leader(successor).await.map_err(|_| MembershipError::Stopped)
    }

    /// On the leader: ends its term if its transfer has not led to an election within two election timeouts.
    pub(super) async fn step_down_if_transfer_failed(&self) -> Result<(), Fatal<TypeConfig>> {
        let raft = &self.inner.raft;
        let vote = raft.server_metrics().borrow_watched().vote;
        let timeout = 2 * self.inner.peers.timeouts.timing().election_max;
        let transfer = *self.inner.transfer.lock();
        let Some(failed) = transfer.filter(|it| it.vote == vote && it.started_at.elapsed() >= timeout) else {
            return Ok(());
        };

        // openraft has no command to step down, but a vote for another node has that effect. The successor can use this
        // vote only by asking for it, and its log is checked then.
        tracing::warn!(successor = failed.successor, "no node has taken over the leadership; stepping down");
        let request = VoteRequest {
            vote: Vote::new(vote.leader_id.term + 1, failed.successor),
            last_log_id: self.inner.log.last(),
            leadership_transfer_from: Some(vote),
        };
        match raft.vote(request).await {
            Err(RaftError::Fatal(fatal)) => Err(fatal),
            _ => Ok(()),
        }
    }

    /// On the leader: returns the other voters.
    fn other_voters(&self) -> Result<BTreeMap<NodeId, VoterProgress>, MembershipError> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (Some(replication), Some(heartbeat)) = (&metrics.replication, &metrics.heartbeat) else {
            return Err(MembershipError::NotLeader { leader: metrics.current_leader });
        };

        let voters = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
        let progress = |id: NodeId| VoterProgress {
            silence: heartbeat.get(&id).copied().flatten().map(|heard| heard.elapsed()),
            matched: replication.get(&id).copied().flatten().map(|id| id.index()),
        };
        Ok(voters.map(|id| (id, progress(id))).collect())
    }

    /// Asks the leader to transfer its leadership. Never repeat the request after a lost answer: the leader may have
    /// handed over already, and the next leader would then hand over again.
    async fn request_transfer(&self, leader: NodeId, to: Option<NodeId>) -> Result<(), MembershipError> {
        let message = TransferRequestV1::HandOver { to };
        let response = self
            .inner
            .peers
            .call(leader, TRANSFER_TIMEOUT, &message, |mut client, request| async move {
                client.transfer_leader(request).await
            })
            .await
            .map_err(|error| match error {
                CallError::NoAddress(_) => {
                    MembershipError::NoQuorum(format!("leader {leader} cannot be reached: {error}"))
                }
                error => {
                    MembershipError::Unknown(format!("leader {leader} did not answer the transfer request: {error}"))
                }
            })?;

        match response {
            TransferResponseV1::Accepted => Ok(()),
            TransferResponseV1::NotLeader { leader } => Err(MembershipError::NotLeader { leader }),
            TransferResponseV1::Refused(reason) => Err(MembershipError::Refused(reason)),
            TransferResponseV1::VoteChanged { .. } | TransferResponseV1::LogNotFlushed { .. } => {
                Err(MembershipError::NoQuorum("leadership changed meanwhile".to_owned()))
            }
        }
    }
}

/// Chooses the successor: `to`, or the voter with the most entries. It must have answered within `silence_limit`.
fn choose_successor(
    voters: &BTreeMap<NodeId, VoterProgress>,
    to: Option<NodeId>,
    silence_limit: Duration,
) -> Result<NodeId, MembershipError> {
    let refused = |reason: String| Err(MembershipError::Refused(reason));
    let is_responsive = |voter: &VoterProgress| voter.silence.is_some_and(|silence| silence <= silence_limit);

    if let Some(to) = to {
        return match voters.get(&to) {
            Some(voter) if is_responsive(voter) => Ok(to),
            Some(VoterProgress { silence: Some(silence), .. }) => {
                refused(format!("node {to} has not answered for {} ms", silence.as_millis()))
            }
            Some(_) => refused(format!("node {to} has not answered yet")),
            None => refused(format!("node {to} is not a voter")),
        };
    }

    let responsive = voters.iter().filter(|(_, voter)| is_responsive(voter));
    match responsive.max_by_key(|(_, voter)| voter.matched) {
        Some((&furthest, _)) => Ok(furthest),
        None if voters.is_empty() => refused("there is no other voter".to_owned()),
        None => refused("no other voter answers".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_answers_and_has_the_most_entries() {
        let silence_limit = Duration::from_millis(1_200);
        let voter =
            |silent_ms: Option<u64>, matched| VoterProgress { silence: silent_ms.map(Duration::from_millis), matched };
        let voters = BTreeMap::from([
            (1, voter(Some(50), Some(7))),
            (2, voter(Some(9_000), Some(9))),
            (3, voter(None, None)),
            (4, voter(Some(90), Some(8))),
        ]);
        let chosen = |to| choose_successor(&voters, to, silence_limit).map_err(|error| error.to_string());
        assert_eq!(chosen(None), Ok(4));
        assert_eq!(chosen(Some(1)), Ok(1));
        assert_eq!(chosen(Some(2)), Err("node 2 has not answered for 9000 ms".to_owned()));
        assert_eq!(chosen(Some(3)), Err("node 3 has not answered yet".to_owned()));
        assert_eq!(chosen(Some(5)), Err("node 5 is not a voter".to_owned()));
        let alone = |voters| choose_successor(&voters, None, silence_limit).map_err(|error| error.to_string());
        assert_eq!(alone(BTreeMap::new()), Err("there is no other voter".to_owned()));
        assert_eq!(alone(BTreeMap::from([(2, voter(None, None))])), Err("no other voter answers".to_owned()));
    }
}
