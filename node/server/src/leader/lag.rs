//! Tells whether the leader is behind. Then it cannot tell a silent worker from one whose messages it has not read, so it
//! waits before it gives up attempts and workers. That is always safe: agents end their attempts by their own clocks.

use std::time::Duration;

use tokio::time::Instant;

/// The leader is behind if something has waited for it for so long.
pub const MAX_LAG: Duration = Duration::from_secs(1);
/// How long it then takes for the reports that wait in gateways and sockets to get through.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(2);
/// A leader that stays behind must still retry the jobs of dead workers.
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

    /// Notes that the leader had not done by `now` what was due at `due`.
    pub fn note(&mut self, due: Instant, now: Instant) {
        if now <= due + MAX_LAG {
            return;
        }
        if self.caught_up_at <= now {
            self.since = now;
        }
        let limit = self.since + MAX_POSTPONEMENT;
        let caught_up_at = now + CATCH_UP_PERIOD;
        if self.caught_up_at <= limit && limit < caught_up_at {
            tracing::warn!("the leader stays behind with heartbeats: the nodes need more CPU time, or faster disks");
        }
        self.caught_up_at = caught_up_at;
    }

    /// The leader gives nobody up before this time.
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
        lag.note(at(500), at(1_500));
        assert_eq!(lag.postponed_until(), begun);
        lag.note(at(2_000), at(60_000));
        lag.note(at(60_500), at(61_000));
        assert_eq!(lag.postponed_until(), at(62_000));
    }

    #[test]
    fn a_leader_that_stays_behind_does_not_wait_for_ever() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut lag = Lag::new(begun);
        (10..100).for_each(|now| lag.note(at(now - 2), at(now)));
        assert_eq!(lag.postponed_until(), at(40));
        lag.note(at(110), at(120));
        assert_eq!(lag.postponed_until(), at(122));
    }
}
