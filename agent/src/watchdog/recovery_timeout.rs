//! How long a starting agent waits for watchdogs and guardians that may be stopped or stuck.
//!
//! All attempts are recovered at the same time and share one time limit. Healthy jobs must not die because others are
//! stuck: their leases are extended only when the agent has a session, and it opens the session only after all attempts
//! are recovered. So if a running job is found, the agent waits for at most half of the rest of its lease. The other
//! half is for opening the session and its first heartbeat.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::host::clock::BootTime;

/// The longest wait. A process that takes longer to answer is stopped or stuck.
const MAX_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest wait, however short a lease is: a process that is only slow must not be killed.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A time limit that all attempts share while they are recovered.
#[derive(Debug)]
pub struct RecoveryTimeout {
    started_at: Instant,
    until: Mutex<Instant>,
}

impl RecoveryTimeout {
    /// Starts the time limit now.
    pub fn new() -> Self {
        let started_at = Instant::now();
        Self { started_at, until: Mutex::new(started_at + MAX_TIMEOUT) }
    }

    /// Shortens the time limit for a job that may run until `deadline`. A job that is already frozen can wait.
    pub fn limit_to_lease(&self, deadline: BootTime) {
        let lease = deadline.duration_since(BootTime::now());
        if !lease.is_zero() {
            self.limit(lease, Instant::now());
        }
    }

    fn limit(&self, lease: Duration, now: Instant) {
        let half = now + lease / 2;
        let mut until = self.until.lock();
        *until = half.max(self.started_at + MIN_TIMEOUT).min(*until);
    }

    /// How much time is left.
    pub fn remaining(&self) -> Duration {
        self.until.lock().saturating_duration_since(Instant::now())
    }
}

impl Default for RecoveryTimeout {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_lease_limits_the_timeout_within_bounds() {
        let timeout = RecoveryTimeout::new();
        let after_lease = |seconds| {
            timeout.limit(Duration::from_secs(seconds), timeout.started_at);
            *timeout.until.lock() - timeout.started_at
        };
        assert_eq!(after_lease(60), Duration::from_secs(5), "a long lease has time");
        assert_eq!(after_lease(4), Duration::from_secs(2));
        assert_eq!(after_lease(60), Duration::from_secs(2), "it never grows");
        assert_eq!(after_lease(0), MIN_TIMEOUT, "what is only slow has its moment");
        let left = timeout.remaining();
        assert!(left <= MIN_TIMEOUT && left + timeout.started_at.elapsed() >= MIN_TIMEOUT, "{left:?}");
    }
}
