//! Clocks. Leases and timeouts use CLOCK_BOOTTIME, because this clock continues while the machine is suspended. No
//! deadline of a job depends on the wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A moment on this machine's boot-time clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootTime(pub Duration);

impl BootTime {
    /// Later than any other moment.
    pub const MAX: Self = Self(Duration::MAX);

    pub fn now() -> Self {
        let now = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux since 2.6.39 has CLOCK_BOOTTIME");
        Self(Duration::from(now))
    }

    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(by))
    }

    /// The time from `earlier` to this moment; zero if `earlier` is in fact later.
    pub fn duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Detects that this machine was paused. While a virtual machine is paused, its boot-time clock stops too, so leases
/// seem to last longer than they do. The pause shows afterwards, when the wall clock is corrected and jumps ahead.
#[derive(Debug)]
pub struct ClockJumpDetector {
    /// How far the wall clock is ahead of the boot-time clock.
    ahead_ms: i64,
}

/// The smallest jump of the wall clock that indicates a pause of the machine. A smaller jump is a normal adjustment.
const MIN_JUMP_MS: i64 = 2_000;

impl ClockJumpDetector {
    pub fn new() -> Self {
        Self { ahead_ms: ahead_ms() }
    }

    /// Whether the wall clock has jumped ahead since the last call.
    pub fn has_jumped(&mut self) -> bool {
        self.moved_to(ahead_ms())
    }

    fn moved_to(&mut self, ahead_ms: i64) -> bool {
        let before = std::mem::replace(&mut self.ahead_ms, ahead_ms);
        ahead_ms - before > MIN_JUMP_MS
    }
}

impl Default for ClockJumpDetector {
    fn default() -> Self {
        Self::new()
    }
}

fn ahead_ms() -> i64 {
    wall_ms() - i64::try_from(BootTime::now().0.as_millis()).unwrap_or_default()
}

/// Sleeps until `moment`. The runtime's timer stops while the machine is suspended, so this checks the boot-time clock
/// every second.
pub async fn sleep_until(moment: BootTime) {
    loop {
        let left = moment.duration_since(BootTime::now());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(Duration::from_secs(1))).await;
    }
}

/// The wall clock in Unix milliseconds, for information only.
pub fn wall_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jump_ahead_counts_and_only_once() {
        let mut jumps = ClockJumpDetector { ahead_ms: 1_000 };
        let found = [1_500, 60_000, 60_100, 100, 3_000].map(|ahead| jumps.moved_to(ahead));
        assert_eq!(found, [false, true, false, false, true]);
        assert!(!ClockJumpDetector::new().has_jumped());
    }
}
