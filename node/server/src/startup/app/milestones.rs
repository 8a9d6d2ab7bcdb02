//! Waits until a node is ready for jobs, and until it has left the cluster.

use std::time::Duration;

use hodei_raft::{Handle, Topic};
use hodei_state::{State, ids::NodeId};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// How long a removed node goes on until Raft no longer counts it. The others may have no majority without its vote.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Resolves once this node answers linearizable reads and is a voter.
pub(super) async fn takes_jobs(handle: &Handle, me: NodeId) {
    let mut members = handle.subscribe(Topic::Any);
    loop {
        let read = handle.read(Instant::now() + Duration::from_secs(1)).await;
        let voter = handle.status().voters.contains(&me);
        if voter && read.is_ok_and(|view| view.state.cluster().is_some()) {
            return;
        }
        // `members` reports changes of the state only. A change of Raft's membership is none, so look again soon in any
        // case.
        let _ = timeout(Duration::from_millis(50), members.changed()).await;
    }
}

/// Resolves once this node has left the cluster: its removal is committed, and Raft no longer counts it as a voter or
/// learner. Until then the others may need its vote, even for the change that removes it. `told` is cancelled when
/// another member says that the node was removed; then there is nothing left to wait for.
pub(super) async fn left(handle: &Handle, me: NodeId, told: &CancellationToken) {
    let mut members = handle.subscribe(Topic::Members);
    let removed = |state: &State| state.member(me).is_some_and(|member| member.removed_at.is_some());
    while !told.is_cancelled() && !handle.inspect(removed) {
        tokio::select! {
            () = told.cancelled() => {}
            changed = members.changed() => if changed.is_err() { return std::future::pending().await },
        }
    }
    let out = async {
        while handle.status().counts_in(me) && !told.is_cancelled() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let _ = timeout(LEAVE_TIMEOUT, out).await;
}
