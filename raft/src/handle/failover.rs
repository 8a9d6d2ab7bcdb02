//! Replaces a leader whose process has died, long before the election timeout.
//!
//! When a process dies, its kernel closes its connections and refuses new ones. A follower notices at once that the
//! leader's append stream is broken, and tries to connect to the leader. If the connection is refused, the follower
//! drops the leader's lease and campaigns. The election still starts with a pre-vote, which a voter grants only if it
//! has dropped the lease too. So a single node that wrongly considers the leader dead changes nothing.
//!
//! If the leader's whole machine is down, connections time out instead, and the normal election timeout applies.

use std::{error::Error, io, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::{Handle, leadership::ping};
use crate::{network::peers::CallError, types::Vote};

/// Timeout for probing the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// Delay between two probes, and between two campaigns.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Time between the candidacies of two voters, so that they do not split the votes.
const CANDIDACY_INTERVAL: Duration = Duration::from_millis(100);

/// Whenever the stream from the leader breaks, checks whether the leader has died, and if so starts an election.
pub(crate) async fn run(handle: Handle) {
    loop {
        handle.inner.leader_stream_broken.notified().await;
        let Some(vote) = leader_vote(&handle) else { continue };

        let deadline = Instant::now() + handle.inner.peers.timeouts.timing().silence_limit();
        if is_leader_dead(&handle, vote, deadline).await {
            tracing::info!(leader = vote.leader_id.voted_for, "the leader's process has died");
            replace_leader(&handle, vote, deadline).await;
        }
    }
}

/// The vote of the leader that this node follows.
fn leader_vote(handle: &Handle) -> Option<Vote> {
    let vote = handle.inner.raft.server_metrics().borrow_watched().vote;
    (vote.committed && vote.leader_id.voted_for != handle.node_id()).then_some(vote)
}

/// Whether the leader refuses connections. Retries on other errors, because the first probe may still use the
/// connection that just broke.
async fn is_leader_dead(handle: &Handle, vote: Vote, deadline: Instant) -> bool {
    while Instant::now() < deadline && leader_vote(handle) == Some(vote) {
        match ping(&handle.inner.peers, vote.leader_id.voted_for, PROBE_TIMEOUT).await {
            Ok(_) => return false,
            Err(CallError::Status(status)) if is_connection_refused(&*status) => return true,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    false
}

/// Campaigns until this node's vote changes or the deadline passes.
async fn replace_leader(handle: &Handle, vote: Vote, deadline: Instant) {
    let quorum = &handle.inner.quorum;
    let timeouts = &handle.inner.peers.timeouts;
    let campaign_at = Instant::now() + handle.candidacy_delay(vote, CANDIDACY_INTERVAL);

    while Instant::now() < deadline && leader_vote(handle) == Some(vote) {
        // Drop the lease in each iteration, because a late message from the dead leader may have renewed it.
        quorum.forget_leader();
        if Instant::now() >= campaign_at && handle.campaign(vote).await.is_err() {
            return;
        }
        sleep(RETRY_DELAY + timeouts.delay() / 4).await;
    }
}

fn is_connection_refused(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
        next = error.source();
    }
    false
}
