//! Detects that the leader is lagging. A lagging leader cannot distinguish a silent worker from one whose messages it
//! has not read, so it postpones declaring attempts and workers lost. This is always safe: agents stop their attempts
//! by their own clocks.

use std::time::Duration;

use tokio::time::Instant;

/// The leader counts as lagging if a heartbeat or a timer is handled later than this.
pub const MAX_LAG: Duration = Duration::from_secs(1);
/// How long after a lag the leader waits for the heartbeats that are still queued in gateways and sockets.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(2);
/// The leader postpones lease expiry for at most this long, so that it retries the jobs of dead workers even if it
/// keeps lagging.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Lag {
    /// When the leader fell behind last.
    since: Instant,
    caught_up_at: Instant,
}

impl Lag {
    pub fn new(now: Instant) -> Self {
        Self { since: now, caught_up_at: now }
    }

    /// Records that work that was due at `due` had to wait until `now`.
    pub fn record(&mut self, due: Instant, now: Instant) {
        if now <= due + MAX_LAG {
            return;
        }

        if self.caught_up_at <= now {
            self.since = now;
        }

        let limit = self.since + MAX_POSTPONEMENT;
        let caught_up_at = now + CATCH_UP_PERIOD;
        // Warn once, when the lag outlasts the maximum postponement.
        if self.caught_up_at <= limit && limit < caught_up_at {
            tracing::warn!("the leader cannot keep up with heartbeats: the nodes need more CPU time, or faster disks");
        }
        self.caught_up_at = caught_up_at;
    }

    /// No attempt or worker is declared lost before this time.
    pub fn postponed_until(&self) -> Instant {
        self.caught_up_at.min(self.since + MAX_POSTPONEMENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_has_caught_up_a_while_after_it_was_last_late() {
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let mut lag = Lag::new(begun);
        lag.record(at(500), at(1_500));
        assert_eq!(lag.postponed_until(), begun);
        lag.record(at(2_000), at(60_000));
        lag.record(at(60_500), at(61_000));
        assert_eq!(lag.postponed_until(), at(62_000));
    }

    #[test]
    fn a_leader_that_stays_behind_does_not_wait_for_ever() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut lag = Lag::new(begun);
        (10..100).for_each(|now| lag.record(at(now - 2), at(now)));
        assert_eq!(lag.postponed_until(), at(40));
        lag.record(at(110), at(120));
        assert_eq!(lag.postponed_until(), at(122));
    }
}
