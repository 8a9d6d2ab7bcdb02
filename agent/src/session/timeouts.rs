//! Adaptive timeouts of the session, which grow while responses are slow. They stay far below the shortest lease: the
//! agent must be able to leave a hung node and attach to another one before its jobs are stopped.

use std::time::Duration;

use crate::link::Timeouts;

const MAX_TIMEOUT: Duration = Duration::from_secs(20);
/// No timeout grows beyond the shortest lease divided by this.
const LEASE_DIVISOR: u32 = 4;
/// The ping timeout returns to normal after a stream has worked for this long.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(60);

/// Lower bounds of recent latencies. Timeouts grow to twice these values.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdaptiveTimeouts {
    /// The latency of a ping, which may be queued behind the output of jobs.
    ping: Duration,
    /// The latency of connecting, registering or attaching.
    attach: Duration,
}

impl AdaptiveTimeouts {
    pub fn link_timeouts(self, usual: Timeouts, lease: Option<Duration>) -> Timeouts {
        Timeouts { connect: self.attach_timeout(usual.connect, lease), ping: adapt(usual.ping, self.ping, lease) }
    }

    pub fn attach_timeout(self, usual: Duration, lease: Option<Duration>) -> Duration {
        adapt(usual, self.attach, lease)
    }

    /// Records how long attaching took or, if all nodes have failed, the timeout that the last one exceeded.
    pub fn record_attach_time(&mut self, time: Duration) {
        self.attach = time;
    }

    /// Records the end of a stream. `timeout` is its ping timeout if the stream timed out.
    pub fn stream_ended(&mut self, lived: Duration, timeout: Option<Duration>) {
        self.ping = timeout.unwrap_or(if lived < STABLE_STREAM_AGE { self.ping } else { Duration::ZERO });
    }
}

fn adapt(usual: Duration, took: Duration, lease: Option<Duration>) -> Duration {
    let max = lease.map_or(MAX_TIMEOUT, |lease| MAX_TIMEOUT.min(lease / LEASE_DIVISOR));
    (2 * took).min(max).max(usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ping_timeout_doubles_up_to_a_part_of_the_lease_and_a_good_stream_resets_it() {
        for (lease, expected) in [(None, [1, 2, 4, 8, 16, 20]), (Some(20), [1, 2, 4, 5, 5, 5]), (Some(2), [1; 6])] {
            let mut lateness = AdaptiveTimeouts::default();
            let lease = lease.map(Duration::from_secs);
            let timeouts = expected.map(|_| {
                let ping = lateness.link_timeouts(Timeouts::DEFAULT, lease).ping;
                lateness.stream_ended(Duration::from_secs(3), Some(ping));
                ping.as_secs()
            });
            assert_eq!(timeouts, expected);
            lateness.stream_ended(STABLE_STREAM_AGE, None);
            assert_eq!(lateness.link_timeouts(Timeouts::DEFAULT, lease), Timeouts::DEFAULT);
        }
    }
}
