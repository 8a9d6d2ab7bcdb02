//! The schedule of an agent whose machine ends at a known time (`--ends-in`).
//!
//! ```text
//! start                      drain                 eviction                  end
//!   │ takes jobs that fit      │ running jobs finish │ SIGTERM, SIGKILL, results │
//!                              └── --drain-timeout ──┴──────── margin ───────────┘
//! ```
//!
//! The drain takes at most a quarter of the whole time, and the margin a tenth. So a worker of one minute takes jobs
//! for 44 s. Jobs with checkpoints are evicted up to another tenth earlier, so that they have time to upload.

use std::time::Duration;

use super::clock::BootTime;

/// The worker label that gives the number of seconds, counted from registration, for which the session runs jobs.
pub const LABEL: &str = "hodei.lifetime";
const MAX_MARGIN: Duration = Duration::from_secs(60);
const MAX_CHECKPOINT_MARGIN: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    pub drain_at: BootTime,
    pub evict_at: BootTime,
    /// When jobs with checkpoints are evicted.
    pub checkpoint_at: BootTime,
    /// When the agent must have exited.
    pub end: BootTime,
}

impl Lifetime {
    /// The lifetime of an agent without a known end.
    pub const UNLIMITED: Self =
        Self { drain_at: BootTime::MAX, evict_at: BootTime::MAX, checkpoint_at: BootTime::MAX, end: BootTime::MAX };

    pub fn new(start: BootTime, length: Duration, drain_timeout: Duration) -> Self {
        let for_jobs = length - (length / 10).min(MAX_MARGIN);
        let for_new_jobs = for_jobs - drain_timeout.min(length / 4);
        let checkpoint_at = start.plus(for_jobs - (length / 10).min(MAX_CHECKPOINT_MARGIN));
        Self {
            drain_at: start.plus(for_new_jobs),
            evict_at: start.plus(for_jobs),
            checkpoint_at,
            end: start.plus(length),
        }
    }

    /// How long jobs may still run.
    pub fn remaining(&self) -> Duration {
        self.evict_at.duration_since(BootTime::now())
    }
}

/// Subtracts from `--ends-in` the `seconds` that a provider's bootstrap script took to download the agent. This never
/// reduces the lifetime to zero.
pub fn after_bootstrap(length: Duration, seconds: u64) -> Duration {
    length.saturating_sub(Duration::from_secs(seconds.min(length.as_secs().saturating_sub(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_download_counts_towards_the_lifetime() {
        for (length, seconds, left) in [(120, 0, 120), (120, 75, 45), (60, 75, 1), (0, 75, 0)] {
            assert_eq!(after_bootstrap(Duration::from_secs(length), seconds), Duration::from_secs(left));
        }
    }

    #[test]
    fn drain_and_margin_shrink_with_a_short_lifetime() {
        for (length, drain_timeout, expected) in [
            (14_400, 10, [14_330, 13_740, 14_340]),
            (14_400, 600, [13_740, 13_740, 14_340]),
            (60, 10, [44, 48, 54]),
            (60, 80, [39, 48, 54]),
        ] {
            let lifetime =
                Lifetime::new(BootTime::default(), Duration::from_secs(length), Duration::from_secs(drain_timeout));
            assert_eq!(
                [lifetime.drain_at, lifetime.checkpoint_at, lifetime.evict_at].map(|at| at.0.as_secs()),
                expected
            );
            assert_eq!(lifetime.end.0.as_secs(), length);
        }
    }
}
