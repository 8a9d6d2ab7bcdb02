//! Defines a node's health. A healthy node reaches a leader that has a quorum, and its disk completes writes.
//!
//! An idle node would notice neither failure. So each node periodically requests a read index and submits an empty
//! write. Both checks also measure its [delay](crate::timing).

use std::{fmt, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{Handle, leadership::majority_clock, read};

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unhealthy {
    NoLeader,
    DiskHangs,
}

impl fmt::Display for Unhealthy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoLeader => "it reaches no leader",
            Self::DiskHangs => "its disk does not finish a write",
        })
    }
}

impl Handle {
    /// If this node is unhealthy, returns the reason and how long it has been unhealthy.
    pub fn unhealthy(&self) -> Option<(Unhealthy, Duration)> {
        let hangs = self.disk_hangs_for().map(|time| (Unhealthy::DiskHangs, time));
        hangs.or_else(|| self.inner.quorum.unconfirmed_for().map(|time| (Unhealthy::NoLeader, time)))
    }

    /// Since when this node has reached a majority without a gap; `None` if it reaches none now. A pause of this
    /// process is a gap too.
    pub fn majority_since(&self) -> Option<Instant> {
        self.inner.quorum.confirmed_since()
    }

    pub(crate) fn disk_hangs_for(&self) -> Option<Duration> {
        let timeouts = &self.inner.peers.timeouts;
        let waiting_for_write = timeouts.writes.lock().oldest_pending();
        let waiting = waiting_for_write.max(self.inner.space.short_for())?;
        waiting.checked_sub(timeouts.timing().outage_limit())
    }

    /// The minimum latency of the last few writes to the log.
    pub fn sustained_write_latency(&self) -> Duration {
        self.inner.peers.timeouts.writes.lock().latencies.sustained()
    }
}

/// Checks the contact with the leader and the disk periodically, until the node stops.
pub(super) async fn run(handle: Handle) {
    tokio::join!(confirm_leader(&handle), check_disk(&handle));
}

async fn confirm_leader(handle: &Handle) {
    let inner = &handle.inner;
    let mut leadership = handle.leadership();
    let timeouts = &inner.peers.timeouts;
    let timing = inner.config.timing;

    loop {
        leadership.mark_unchanged();
        let request = read::fetch_read_index(inner.raft.clone(), inner.peers.clone(), timeouts.longest());
        let is_confirmed = timeouts.measure(request).await.is_ok();
        if !is_confirmed && timeouts.is_last_rpc_outlier() && !hodei_state::armed!("bug::stall-delays-election") {
            let _ = timeout(timing.election_min, measure_majority(handle)).await;
        }

        let interval = if is_confirmed {
            inner.quorum.record_read_index();
            timing.confirm_interval()
        } else {
            timing.heartbeat
        };
        let _ = timeout(interval, leadership.changed()).await;
    }
}

/// Probes a majority to get a fresh latency sample.
///
/// The previous sample may come from a response that a network partition has delayed. Election timeouts grow with the
/// latency, so that sample would postpone the next election by several times the partition's length. Without a leader,
/// no other RPC would provide a newer sample.
async fn measure_majority(handle: &Handle) {
    let peers = &handle.inner.peers;
    let voters = handle.status().voters;
    let probe = async { majority_clock(peers, &*handle.inner.config.clock, &voters).await.ok_or(()) };
    let _ = peers.timeouts.measure(probe).await;
}

async fn check_disk(handle: &Handle) {
    loop {
        sleep(DISK_CHECK_INTERVAL).await;

        let is_idle = handle.inner.peers.timeouts.writes.lock().oldest_pending().is_none();
        let is_disk_unfit = handle.disk_hangs_for().is_some() || handle.inner.space.short_for().is_some();
        if is_disk_unfit && handle.leader() == Some(handle.node_id()) {
            let handed = handle.start_transfer(None).await;
            tracing::warn!(?handed, "this node's disk hangs or is full; transferring leadership");
        } else if is_idle && handle.inner.quorum.has_lease() {
            // Probe only while there is a leader: during an election, the extra write would delay saving a vote.
            handle.inner.log.probe_disk();
        }
    }
}
