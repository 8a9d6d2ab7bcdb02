//! Replaces a leader whose process has died, long before the election time-out.
//!
//! When a process dies, its kernel closes its connections and refuses new ones. A follower sees the first at once,
//! because the leader's stream of entries breaks off, and then tries the second. If the leader refuses connections, the
//! follower no longer waits for it: it drops the leader's lease and asks for votes. Voters still ask each other first
//! (pre-vote), and each of them grants the vote only if it has found the same. So one node that wrongly takes the
//! leader for dead changes nothing.
//!
//! A machine that is gone refuses nothing. Then the election time-out decides.

use std::{error::Error, io, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::{Handle, leadership::probe_once};
use crate::{network::peers::CallError, types::Vote};

/// Time limit for the leader's answer to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause between two probes, and between two requests for votes.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Time between the candidacies of two voters, so that they do not split the votes.
const CANDIDACY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until the node stops. One task.
pub(crate) async fn run(handle: Handle) {
    loop {
        handle.inner.leader_stream_broken.notified().await;
        let Some(vote) = followed(&handle) else { continue };
        let deadline = Instant::now() + handle.inner.peers.timeouts.timing().silence_limit();
        if is_dead(&handle, vote, deadline).await {
            tracing::info!(leader = vote.leader_id.voted_for, "the leader's process has died");
            replace_leader(&handle, vote, deadline).await;
        }
    }
}

/// The vote of the leader that this node follows.
fn followed(handle: &Handle) -> Option<Vote> {
    let vote = handle.inner.raft.server_metrics().borrow_watched().vote;
    (vote.committed && vote.leader_id.voted_for != handle.node_id()).then_some(vote)
}

/// Whether the leader refuses connections. The first probe may still use the connection that just broke.
async fn is_dead(handle: &Handle, vote: Vote, deadline: Instant) -> bool {
    while Instant::now() < deadline && followed(handle) == Some(vote) {
        match probe_once(&handle.inner.peers, vote.leader_id.voted_for, PROBE_TIMEOUT).await {
            Ok(_) => return false,
            Err(CallError::Status(status)) if refused(&*status) => return true,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    false
}

/// Asks for votes until somebody is elected.
async fn replace_leader(handle: &Handle, vote: Vote, deadline: Instant) {
    let quorum = &handle.inner.quorum;
    let timeouts = &handle.inner.peers.timeouts;
    let turn = Instant::now() + handle.candidacy_delay(vote, CANDIDACY_INTERVAL);
    while Instant::now() < deadline && followed(handle) == Some(vote) {
        // Again and again, because the leader's last messages may still arrive.
        quorum.forget_leader();
        if Instant::now() >= turn && handle.stand(vote).await.is_err() {
            return;
        }
        sleep(RETRY_DELAY + timeouts.delay() / 4).await;
    }
}

fn refused(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
        next = error.source();
    }
    false
}
