//! The cluster's two clocks: the stamps of the log, and the voters' wall clocks, which one wrong clock does not change.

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

/// Clocks agree if they differ by at most so many milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

impl Handle {
    /// The stamp that a log entry proposed now would get. `None`: this node does not lead.
    #[must_use]
    pub fn next_stamp(&self) -> Option<Millis> {
        self.stamp_after_steps(self.inner.replica.stepped_ms())
    }

    /// The same for comparisons with the timers of `state`, which may be from before a step of the stamp.
    #[must_use]
    pub fn next_stamp_of(&self, state: &State) -> Option<Millis> {
        self.stamp_after_steps(state.stepped_ms())
    }

    fn stamp_after_steps(&self, stepped_ms: u64) -> Option<Millis> {
        self.inner.term_clock.borrow().map(|term_clock| term_clock.now(&*self.inner.config.clock, stepped_ms))
    }

    /// The lower median of the voters' wall clocks. Unlike the stamps of the log, it goes back with the clocks. `None`: no
    /// majority answers.
    pub fn majority_clock(&self) -> BoxFuture<'_, Option<WallTime>> {
        Box::pin(self.median_clock().map(|median| median.map(|(time, _)| time)))
    }

    /// The same, but `None` also if the voters that do not answer could change the median.
    pub fn certain_clock(&self) -> BoxFuture<'_, Option<WallTime>> {
        Box::pin(self.median_clock().map(|median| median.and_then(|(time, is_certain)| is_certain.then_some(time))))
    }

    fn median_clock(&self) -> BoxFuture<'_, Option<(WallTime, bool)>> {
        Box::pin(async move {
            let peers = &self.inner.peers;
            let clock = &self.inner.config.clock;
            let voters: Vec<_> = self.inner.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
            let needed = voters.len() / 2 + 1;
            // How far each clock is ahead of this one, in order. Unlike a time, that stays true while others are awaited.
            let mut ahead: Vec<i64> =
                if voters.contains(&peers.me) || voters.is_empty() { vec![0] } else { Vec::new() };
            let others = voters.iter().copied().filter(|id| *id != peers.me);
            let mut asked: FuturesUnordered<_> = others.map(|id| probe(peers, id, u64::MAX, PROBE_TIMEOUT)).collect();
            // Once a majority agrees, the median is one of its clocks.
            let agree = |ahead: &[i64]| {
                ahead.windows(needed).any(|most| most[0].abs_diff(most[needed - 1]) <= CLOCK_TOLERANCE_MS)
            };
            while !agree(&ahead) {
                let Some(answer) = asked.next().await else { break };
                ahead.extend(answer.and_then(|answer| answer.wall_clock.checked_signed_diff(clock.wall().0)));
                ahead.sort_unstable();
            }
            let is_certain = agree(&ahead) || ahead.len() == voters.len();
            (ahead.len() >= needed)
                .then(|| (WallTime(clock.wall().0.saturating_add_signed(ahead[(ahead.len() - 1) / 2])), is_certain))
        })
    }
}
