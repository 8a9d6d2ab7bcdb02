//! The cluster's two clocks: the stamps of log entries, and the median of the voters' wall clocks. A single wrong clock
//! cannot change the median.

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hodei_state::{
    State,
    ids::{Millis, WallTime},
};
use openraft::async_runtime::WatchReceiver as _;

use super::{
    Handle,
    leadership::{PROBE_TIMEOUT, probe},
};

/// Clocks agree if they differ by at most this many milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

struct MedianClock {
    time: WallTime,
    /// False if the voters that did not respond could change the median.
    is_certain: bool,
}

impl Handle {
    /// The stamp that a log entry proposed now would get, or `None` if this node is not the leader.
    pub fn next_stamp(&self) -> Option<Millis> {
        self.stamp_after_steps(self.inner.replica.stepped_ms())
    }

    /// Like [`Handle::next_stamp`], but counts only the clock steps (forward jumps of the cluster's time) that `state`
    /// has applied. So the result is comparable with the timers in `state`, even if the time has jumped since.
    pub fn next_stamp_of(&self, state: &State) -> Option<Millis> {
        self.stamp_after_steps(state.stepped_ms())
    }

    fn stamp_after_steps(&self, stepped_ms: u64) -> Option<Millis> {
        self.inner.term_clock.borrow().map(|term_clock| term_clock.now(&*self.inner.config.clock, stepped_ms))
    }

    /// The lower median of the voters' wall clocks, or `None` if no majority responds. Unlike the stamps of the log, it
    /// goes backwards when the clocks are set back.
    pub fn majority_clock(&self) -> BoxFuture<'_, Option<WallTime>> {
        Box::pin(self.median_clock().map(|median| median.map(|median| median.time)))
    }

    /// Like [`Handle::majority_clock`], but also returns `None` if unresponsive voters could change the median.
    pub fn certain_majority_clock(&self) -> BoxFuture<'_, Option<WallTime>> {
        Box::pin(self.median_clock().map(|median| median.filter(|median| median.is_certain).map(|median| median.time)))
    }

    /// Asks the voters for their wall clocks and returns the lower median, or `None` if no majority responds.
    fn median_clock(&self) -> BoxFuture<'_, Option<MedianClock>> {
        Box::pin(async move {
            let peers = &self.inner.peers;
            let clock = &self.inner.config.clock;
            let voters: Vec<_> = self.inner.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
            let majority = voters.len() / 2 + 1;

            // Collect each clock's offset from ours, sorted. Unlike times, offsets stay valid while we wait.
            let mut offsets: Vec<i64> =
                if voters.contains(&peers.me) || voters.is_empty() { vec![0] } else { Vec::new() };
            let others = voters.iter().copied().filter(|id| *id != peers.me);
            let mut probes: FuturesUnordered<_> = others.map(|id| probe(peers, id, u64::MAX, PROBE_TIMEOUT)).collect();

            // Stop once the clocks of a majority agree. The median of all voters is then one of those clocks, whatever
            // the remaining voters respond.
            let majority_agrees = |offsets: &[i64]| {
                offsets.windows(majority).any(|window| window[0].abs_diff(window[majority - 1]) <= CLOCK_TOLERANCE_MS)
            };
            while !majority_agrees(&offsets) {
                let Some(probe_result) = probes.next().await else { break };
                let Some(response) = probe_result else { continue };
                if let Some(offset) = response.wall_clock.checked_signed_diff(clock.wall().0) {
                    offsets.push(offset);
                    offsets.sort_unstable();
                }
            }
            if offsets.len() < majority {
                return None;
            }

            let median_offset = offsets[(offsets.len() - 1) / 2];
            Some(MedianClock {
                time: WallTime(clock.wall().0.saturating_add_signed(median_offset)),
                is_certain: majority_agrees(&offsets) || offsets.len() == voters.len(),
            })
        })
    }
}
