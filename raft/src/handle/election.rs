//! Sends the leader's heartbeats, stands for election, and decides whose candidacy this node supports.
//!
//! openraft would do this with fixed timeouts. Here they grow with the node's [delay](crate::timing). A follower
//! campaigns once it has not heard from its leader for the leader's lease (`election_max`) plus a random election
//! timeout. It starts with a pre-vote, so a node that was partitioned does not disturb a working leader. Safety does
//! not depend on this module: openraft compares terms and logs for each real vote.

use std::time::Duration;

use openraft::{
    async_runtime::watch::WatchReceiver,
    errors::{Fatal, RaftError},
    raft::{TransferLeaderRequest, VoteRequest, VoteResponse},
};
use tokio::time::{Instant, sleep};

use super::Handle;
use crate::{
    network::wire::VoteRequestV1,
    types::{LogId, TypeConfig, Vote},
};

type Stopped = Fatal<TypeConfig>;

/// Measures how long a follower has not heard from a leader.
#[derive(Default)]
struct ElectionTimer {
    /// This node's vote and its last contact with a leader. The timer restarts when either changes.
    last_seen: Option<(Vote, Option<Instant>)>,
    elapsed: Duration,
    /// Where the timeout lies between `election_min` (0) and `election_max` (1).
    jitter: f64,
}

/// Drives heartbeats and elections until openraft stops.
pub(super) async fn run(handle: Handle) {
    let mut timer = ElectionTimer::default();
    while handle.tick(&mut timer).await.is_ok() {}
}

impl Handle {
    /// Sends one heartbeat on the leader. On other nodes, advances the election timer and campaigns if it has expired.
    async fn tick(&self, timer: &mut ElectionTimer) -> Result<(), Stopped> {
        let raft = &self.inner.raft;
        let timeouts = &self.inner.peers.timeouts;
        let timing = timeouts.timing();
        let metrics = raft.server_metrics().borrow_watched().clone();
        if metrics.state.is_leader() {
            sleep(timing.heartbeat).await;
            self.step_down_if_transfer_failed().await?;
            return raft.trigger().heartbeat().await;
        }

        // Restart the timer if the vote has changed or a leader has made contact.
        let seen = Some((metrics.vote, self.inner.quorum.last_leader_contact()));
        if timer.last_seen != seen {
            *timer = ElectionTimer { last_seen: seen, elapsed: Duration::ZERO, jitter: rand::random() };
        }

        // Campaign when the timer expires. A sole voter need not wait for its first candidacy.
        let is_only_voter = metrics.membership_config.voter_ids().eq([self.node_id()]);
        let timeout = if is_only_voter && !metrics.state.is_candidate() {
            Duration::ZERO
        } else {
            // A committed vote means that this node has followed a leader, whose lease must expire first.
            let lease = if metrics.vote.committed { timing.election_max } else { Duration::ZERO };
            let random = timing.election_max.saturating_sub(timing.election_min).mul_f64(timer.jitter);
            lease + timing.election_min + random + self.candidacy_delay(metrics.vote, Duration::ZERO)
        };
        if timer.elapsed >= timeout {
            self.campaign(metrics.vote).await?;
            *timer = ElectionTimer::default();
        }

        // Advance the timer, unless a write is pending. The leader sends its next heartbeat only after our response,
        // which waits for our disk, so the silence may be our own fault.
        let interval = if timeout.is_zero() { timing.heartbeat } else { timing.heartbeat.min(timeout - timer.elapsed) };
        sleep(interval).await;
        if !self.is_writing() {
            timer.elapsed += interval;
        }
        Ok(())
    }

    fn is_writing(&self) -> bool {
        self.inner.peers.timeouts.writes.lock().oldest_pending().is_some()
    }

    /// How long this node defers its candidacy, to avoid split votes. The voters other than the old leader campaign in
    /// the order of their ids. Each starts `interval` plus twice the measured latency after the previous one.
    pub(super) fn candidacy_delay(&self, vote: Vote, interval: Duration) -> Duration {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let others =
            metrics.membership_config.voter_ids().filter(|id| !vote.committed || *id != vote.leader_id.voted_for);
        let turn = others.take_while(|id| *id != self.node_id()).count();
        (interval + 2 * self.inner.peers.timeouts.delay()) * u32::try_from(turn).unwrap_or(u32::MAX)
    }

    /// Stops following the leader of `vote`, and starts an election.
    pub(super) async fn campaign(&self, vote: Vote) -> Result<(), Stopped> {
        let raft = &self.inner.raft;
        let leader = vote.leader_id.voted_for;
        if vote.committed && leader != self.node_id() {
            // Make openraft drop the leader's lease by faking a transfer from the leader to itself. On a node
            // that is not the transfer's target, this has no other effect.
            let _ = raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None)).await?;
        }

        raft.trigger().elect(!hodei_state::armed!("bug::no-pre-vote")).await
    }

    /// Answers a pre-vote. While a write to the WAL is pending, this node rejects the pre-vote, because that write may
    /// be a vote for another candidate.
    pub(crate) fn pre_vote(&self, request: VoteRequestV1) -> VoteResponse<TypeConfig> {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        let last = self.inner.log.last();
        let may_vote = !self.inner.quorum.has_lease() && !self.is_writing();
        let is_up_to_date = Vote::from(request.vote) >= vote && request.last.map(LogId::from) >= last;
        VoteResponse::new(vote, last, may_vote && is_up_to_date)
    }

    pub(crate) async fn vote(&self, request: VoteRequestV1) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        if self.inner.quorum.has_lease() && !request.transfer {
            let vote = self.inner.raft.server_metrics().borrow_watched().vote;
            return Ok(VoteResponse::new(vote, self.inner.log.last(), false));
        }

        // The check above shows that no leader lease blocks this vote. But openraft keeps a much longer lease of its
        // own and would still reject it. A leadership transfer bypasses that lease, so present the request as one.
        let current = self.inner.raft.with_raft_state(|state| *state.vote_ref()).await?;
        let request = VoteRequest {
            vote: request.vote.into(),
            last_log_id: request.last.map(LogId::from),
            leadership_transfer_from: Some(current),
        };
        self.inner.raft.vote(request).await
    }
}
