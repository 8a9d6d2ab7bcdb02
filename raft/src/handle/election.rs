//! Sends the leader's heartbeats, stands for election, and decides whose candidacy this node supports.
//!
//! openraft would do this with fixed times. Here they grow with the node's [delay](crate::timing). A follower stands once its leader's
//! lease (`election_max`) and a random election timeout have passed in silence. It asks the voters first (pre-vote), so a node that was
//! cut off does not disturb a working leader. Nothing here decides what is safe: openraft compares terms and logs for each real vote.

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

/// What a follower has last heard, and for how long nothing since.
#[derive(Default)]
struct Silence {
    since: Option<(Vote, Option<Instant>)>,
    length: Duration,
    /// Where between `election_min` and `election_max` this wait ends, from 0 to 1.
    share: f64,
}

/// Runs until openraft stops. One task.
pub(super) async fn run(handle: Handle) {
    let mut silence = Silence::default();
    while handle.tick(&mut silence).await.is_ok() {}
}

impl Handle {
    async fn tick(&self, silence: &mut Silence) -> Result<(), Stopped> {
        let raft = &self.inner.raft;
        let timeouts = &self.inner.peers.timeouts;
        let timing = timeouts.timing();
        let metrics = raft.server_metrics().borrow_watched().clone();
        if metrics.state.is_leader() {
            sleep(timing.heartbeat).await;
            return raft.trigger().heartbeat().await;
        }
        let newest = Some((metrics.vote, self.inner.quorum.last_led()));
        if silence.since != newest {
            *silence = Silence { since: newest, length: Duration::ZERO, share: rand::random() };
        }
        let is_only_voter = metrics.membership_config.voter_ids().eq([self.node_id()]);
        let patience = if is_only_voter && !metrics.state.is_candidate() {
            Duration::ZERO
        } else {
            let lease = if metrics.vote.committed { timing.election_max } else { Duration::ZERO };
            let random = timing.election_max.saturating_sub(timing.election_min).mul_f64(silence.share);
            lease + timing.election_min + random + self.candidacy_delay(metrics.vote, Duration::ZERO)
        };
        if silence.length >= patience {
            self.stand(metrics.vote).await?;
            *silence = Silence::default();
        }
        let pause = if patience.is_zero() { timing.heartbeat } else { timing.heartbeat.min(patience - silence.length) };
        sleep(pause).await;
        // The leader's next heartbeat waits for this node's answer, and that for its disk.
        if !self.is_writing() {
            silence.length += pause;
        }
        Ok(())
    }

    fn is_writing(&self) -> bool {
        self.inner.peers.timeouts.writes.lock().waiting().is_some()
    }

    /// Voters stand one after the other, so that they do not split the votes: `interval` apart, and more if answers are late.
    pub(super) fn candidacy_delay(&self, vote: Vote, interval: Duration) -> Duration {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let others =
            metrics.membership_config.voter_ids().filter(|id| !vote.committed || *id != vote.leader_id.voted_for);
        let turn = others.take_while(|id| *id != self.node_id()).count();
        (interval + 2 * self.inner.peers.timeouts.delay()) * u32::try_from(turn).unwrap_or(u32::MAX)
    }

    /// Gives up on the leader of `vote`, and asks for votes.
    pub(super) async fn stand(&self, vote: Vote) -> Result<(), Stopped> {
        let raft = &self.inner.raft;
        let leader = vote.leader_id.voted_for;
        if vote.committed && leader != self.node_id() {
            // A transfer to any other node only ends openraft's lease here.
            let _ = raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None)).await?;
        }
        raft.trigger().elect(!hodei_state::armed!("bug::no-pre-vote")).await
    }

    /// Whether this node would vote for a candidate. While its disk is busy it may be voting for another.
    pub(crate) fn pre_vote(&self, request: VoteRequestV1) -> VoteResponse<TypeConfig> {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        let last = self.inner.log.last();
        let is_free = !self.inner.quorum.has_lease() && !self.is_writing();
        VoteResponse::new(
            vote,
            last,
            is_free && Vote::from(request.vote) >= vote && request.last.map(LogId::from) >= last,
        )
    }

    pub(crate) async fn vote(&self, request: VoteRequestV1) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        if self.inner.quorum.has_lease() && !request.transfer {
            let vote = self.inner.raft.server_metrics().borrow_watched().vote;
            return Ok(VoteResponse::new(vote, self.inner.log.last(), false));
        }

        // openraft's lease is as long as the longest delay needs. A transfer from the current leader overrides it.
        let current = self.inner.raft.with_raft_state(|state| *state.vote_ref()).await?;
        let request = VoteRequest {
            vote: request.vote.into(),
            last_log_id: request.last.map(LogId::from),
            leadership_transfer_from: Some(current),
        };
        self.inner.raft.vote(request).await
    }
}
