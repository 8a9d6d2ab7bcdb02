//! Tells whether the leader is behind. It cannot tell a silent worker from one whose messages it has not read then, so it
//! gives up neither attempts nor workers. That is always safe: agents end their attempts by their own clocks.

use std::time::Duration;

use tokio::time::Instant;

/// The leader is behind if something has waited for it for so long.
const MAX_LAG: Duration = Duration::from_secs(1);
/// How long it then takes for the reports that wait in gateways and sockets to get through.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Lag {
    caught_up_at: Instant,
}

impl Lag {
    pub fn new(now: Instant) -> Self {
        Self { caught_up_at: now }
    }

    /// Notes that the leader had not done by `now` what was due at `due`.
    pub fn note(&mut self, due: Instant, now: Instant) {
        if now > due + MAX_LAG {
            self.caught_up_at = now + CATCH_UP_PERIOD;
        }
    }

    /// The leader gives nobody up before this time.
    pub fn caught_up_at(&self) -> Instant {
        self.caught_up_at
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
        assert_eq!(lag.caught_up_at(), begun);
        lag.note(at(2_000), at(60_000));
        lag.note(at(60_500), at(61_000));
        assert_eq!(lag.caught_up_at(), at(62_000));
    }
}
