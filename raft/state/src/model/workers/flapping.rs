//! Workers that flap are set aside for a while: they get no new jobs, but their live attempts continue.
//!
//! # What counts as a flap
//!
//! - **A lost session**: a new agent process takes over its worker, but the process before it neither ended its session
//!   nor announced its shutdown. This does not count if the old process had live attempts and the new one adopts all of
//!   them, because then nothing was lost.
//! - **A lost attempt**: its lease expired, or a later session found it dead. This does not count if there is another
//!   explanation: the job was cancelled, the attempt was evicted, or it had exceeded its timeout.
//!
//! Losses with one cause count once: if a session or an attempt began before the newest flap, its loss is part of that
//! flap. A machine that dies with a hundred jobs and comes back has flapped once. Broken streams do not count, and
//! neither does anything that an agent reports itself. An agent that is restarted properly, an outage of the nodes and
//! an upgrade of the nodes therefore cause no flaps.
//!
//! **A job that fails quickly and then succeeds elsewhere** is a flap too, unless something has succeeded on the worker
//! since. Any user can cause such flaps, so they are counted apart from losses, and must come from at least two owners.
//!
//! # Consequences
//!
//! A certain number of flaps within a window sets the worker aside for a span of time. If the worker flaps again during
//! this time, the span starts again. Each time the worker is set aside anew, the span doubles, up to a maximum. After
//! the worker has had jobs for as long as this maximum without being set aside, the next span has the initial length
//! again. An operator can end the time early ([`Command::UndrainWorker`]).
//!
//! When the span is over, the leader proposes [`Command::SetAsideOver`]. `apply` verifies this against the command's
//! stamp.
//!
//! [`Command::UndrainWorker`]: crate::command::Command::UndrainWorker
//! [`Command::SetAsideOver`]: crate::command::Command::SetAsideOver

use serde::{Deserialize, Serialize};

use crate::{
    format::invalid::{InvalidField, check},
    model::ids::{Caller, Millis},
};

/// The largest allowed value of [`SetAsidePolicy::flaps`]. The worker's row stores that many flaps.
const MAX_FLAPS: u32 = 16;
const SECOND_MS: u64 = 1_000;
const DAY_MS: u64 = 24 * 3_600_000;

/// The policy for flapping workers: after how many lost sessions or attempts a worker gets no new jobs, and for how
/// long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsidePolicy {
    /// The number of flaps (lost sessions or attempts) at which a worker stops getting jobs. 0 disables the policy.
    pub flaps: u32,
    /// The window in which the flaps must happen, in milliseconds.
    pub window_ms: u64,
    /// How long a worker is set aside the first time, in milliseconds.
    pub first_ms: u64,
    /// How long a worker is set aside at most, in milliseconds.
    pub longest_ms: u64,
}

impl Default for SetAsidePolicy {
    /// Three flaps in five minutes set a worker aside, for one minute at first and for 15 minutes at most.
    fn default() -> Self {
        Self { flaps: 3, window_ms: 300_000, first_ms: 60_000, longest_ms: 900_000 }
    }
}

impl SetAsidePolicy {
    /// How long a worker is set aside for the `streak`th consecutive time.
    fn span_ms(&self, streak: u32) -> u64 {
        let doublings = streak.saturating_sub(1).min(63);
        self.first_ms.saturating_mul(1 << doublings).min(self.longest_ms)
    }
}

/// A change of the policy. `None` keeps the current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsideChange {
    pub flaps: Option<u32>,
    pub window_ms: Option<u64>,
    pub first_ms: Option<u64>,
    pub longest_ms: Option<u64>,
}

impl SetAsideChange {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The policy after the change.
    ///
    /// # Errors
    /// If a value is out of bounds.
    pub fn applied_to(&self, policy: SetAsidePolicy) -> Result<SetAsidePolicy, InvalidField> {
        let policy = SetAsidePolicy {
            flaps: self.flaps.unwrap_or(policy.flaps),
            window_ms: self.window_ms.unwrap_or(policy.window_ms),
            first_ms: self.first_ms.unwrap_or(policy.first_ms),
            longest_ms: self.longest_ms.unwrap_or(policy.longest_ms),
        };

        check(policy.flaps <= MAX_FLAPS, "set_aside.flaps", "0 to 16")?;
        check((SECOND_MS..=DAY_MS).contains(&policy.window_ms), "set_aside.window", "1 s to 24 h")?;
        check((SECOND_MS..=DAY_MS).contains(&policy.longest_ms), "set_aside.longest", "1 s to 24 h")?;
        let is_first_in_range = (SECOND_MS..=policy.longest_ms).contains(&policy.first_ms);
        check(is_first_in_range, "set_aside.first", "1 s to set_aside.longest")?;
        Ok(policy)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loss {
    /// An agent process was lost, and its session with it.
    Session,
    /// An attempt was lost.
    Attempt,
}

/// A lost session or attempt that counts against its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flap {
    /// When the loss was committed.
    pub at: Millis,
    pub loss: Loss,
}

/// A job that failed quickly on a worker and then succeeded on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailureFlap {
    /// When the job succeeded.
    pub(crate) at: Millis,
    pub(crate) owner: Caller,
}

/// The flap history in a worker's row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flaps {
    /// The newest flap and those in the window before it, oldest first. At most [`SetAsidePolicy::flaps`] are kept.
    pub recent: Vec<Flap>,
    /// The number of consecutive times that the worker has been set aside.
    pub streak: u32,
    /// The end of the most recent span for which the worker was set aside.
    pub last_span_end: Millis,
}

/// A period in which a worker gets no new jobs, because it has flapped too often. If it has lost neither sessions nor
/// attempts, the cause is jobs that failed on it and succeeded elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAside {
    /// When the worker was set aside.
    pub since: Millis,
    /// When the worker gets jobs again. Another flap postpones this time.
    pub until: Millis,
    /// Number of lost sessions among the flaps that set the worker aside.
    pub sessions: u32,
    /// Number of lost attempts among the flaps that set the worker aside.
    pub attempts: u32,
}

impl Flaps {
    /// Records the loss of a session or an attempt that began at `began`. `current` is the period for which the worker
    /// is already set aside (gets no new jobs), if any.
    ///
    /// Returns the new or extended period if the losses reach the policy's threshold, and otherwise `None`.
    pub(crate) fn record(
        &mut self,
        current: Option<SetAside>,
        loss: Loss,
        (began, now): (Millis, Millis),
        policy: SetAsidePolicy,
    ) -> Option<SetAside> {
        // Losses with the same cause count once. A session or attempt that began before the last flap is taken to have
        // been lost in that flap.
        let is_part_of_last_flap = self.recent.last().is_some_and(|newest| began < newest.at);
        if policy.flaps == 0 || is_part_of_last_flap {
            return None;
        }

        // Count the flaps within the policy's window.
        self.recent.retain(|flap| flap.at.plus(policy.window_ms) > now);
        self.recent.push(Flap { at: now, loss });
        let threshold = policy.flaps as usize;
        self.recent.drain(..self.recent.len().saturating_sub(threshold));
        if self.recent.len() < threshold {
            return None;
        }

        let span = self.start_span(current, now, policy);
        let lost = |kind: Loss| self.recent.iter().filter(|flap| flap.loss == kind).count();
        Some(SetAside {
            sessions: u32::try_from(lost(Loss::Session)).unwrap_or(u32::MAX),
            attempts: u32::try_from(lost(Loss::Attempt)).unwrap_or(u32::MAX),
            ..span
        })
    }

    /// Starts a period in which the worker is set aside, or extends the `current` one. The result counts no losses.
    pub(crate) fn start_span(&mut self, current: Option<SetAside>, now: Millis, policy: SetAsidePolicy) -> SetAside {
        // `streak` counts consecutive periods, each twice as long as the one before. The count restarts if the worker
        // has been stable for long enough.
        if current.is_none() {
            let was_stable = now > self.last_span_end.plus(policy.longest_ms);
            self.streak = if was_stable { 1 } else { self.streak.saturating_add(1) };
        }

        let until = now.plus(policy.span_ms(self.streak));
        let until = current.map_or(until, |current| current.until.max(until));
        self.last_span_end = until;
        SetAside { since: current.map_or(now, |current| current.since), until, sessions: 0, attempts: 0 }
    }
}
