//! Keeps a job frozen while it has no lease, so that an outage of the cluster does not cost its work.
//!
//! ```text
//! running ── the lease expires ──► freezing ── within a second ──► frozen ── a new lease ──► running
//!                                     └─────────────► killed ◄───────┘ a refusal, or a time limit
//! ```
//!
//! A suspension takes over any freeze of a checkpoint, so nothing else can thaw the job. A killed job is not thawed
//! first, and its cgroup is not used again.

use std::{io, time::Duration};

use serde::{Deserialize, Serialize};

use super::freezer::Freezer;
use crate::host::clock::BootTime;

/// A job that is not frozen in this time is killed. The leader frees an attempt two seconds after its deadline at the
/// earliest.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a frozen job is checked, because a SIGCONT from outside may continue its processes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A failure this soon after a thaw may be caused by connections that have timed out.
pub const AFTERMATH_PERIOD: Duration = Duration::from_secs(60);

/// How long a job may stay frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspensionLimits {
    pub total: Duration,
    /// Counts from the agent's exit.
    pub without_agent: Duration,
}

pub struct Suspension {
    freezer: Freezer,
    limits: SuspensionLimits,
    since: BootTime,
    /// Since when a process may have been running. `None` while all are known to be frozen.
    unconfirmed_since: Option<BootTime>,
    check_at: BootTime,
}

impl Suspension {
    pub fn new(freezer: Freezer, limits: SuspensionLimits, now: BootTime) -> Self {
        Self { freezer, limits, since: now, unconfirmed_since: Some(now), check_at: now }
    }

    /// Continues to freeze the job. Returns false if the job must be killed.
    pub fn hold(&mut self, agent_lost_at: Option<BootTime>, now: BootTime) -> bool {
        let mut ends_at = self.since.plus(self.limits.total);
        if let Some(lost_at) = agent_lost_at {
            ends_at = ends_at.min(lost_at.plus(self.limits.without_agent));
        }

        if self.freezer.confirm(now) {
            self.unconfirmed_since = None;
            self.check_at = now.plus(CHECK_INTERVAL).min(ends_at);
        } else {
            ends_at = ends_at.min(self.unconfirmed_since.get_or_insert(now).plus(FREEZE_TIMEOUT));
            self.check_at = self.freezer.check_at.max(now.plus(Duration::from_millis(1))).min(ends_at);
        }
        now < ends_at
    }

    /// When [`Self::hold`] must be called next.
    pub fn next_check(&self) -> BootTime {
        self.check_at
    }

    pub fn duration(&self, now: BootTime) -> Duration {
        now.duration_since(self.since)
    }

    pub fn thaw(self) -> io::Result<()> {
        self.freezer.thaw()
    }

    /// Call this before the job is killed.
    pub fn abort(self) {
        self.freezer.kill_stopped();
    }
}
