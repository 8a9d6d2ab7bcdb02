//! Clock steps: forward jumps of the stamp within a Raft term.
//!
//! A leader takes its first stamp from the wall clocks, and then advances it with its monotonic clock. If the wall
//! clocks were behind at that moment, the stamp would stay behind after they are corrected. So the leader watches them
//! (`hodei_scheduler::ClockWatch`), and proposes a step forward.
//!
//! A step must not count as elapsed time. Therefore each stored stamp is of one of two kinds:
//!
//! | kind | examples | in a step |
//! | --- | --- | --- |
//! | *timer* | the start of a live attempt, the end of a backoff, the order of a worker | moves with the stamp (`state/cluster/clock_step.rs`) |
//! | *date* | a submission, the end of a job, the expiry of a token, a recovery | stays |
//!
//! To count a timeout from a date, or to compare a date with a timer, use [`crate::State::as_timer`].

use serde::{Deserialize, Serialize};

use crate::{format::extensions::Extensions, model::ids::Millis};

/// From this feature level on, the stamp follows the wall clocks within a term.
pub const CLOCK_STEP_LEVEL: u32 = 6;
const MAX_RECENT_STEPS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockSteps {
    pub(crate) total_ms: u64,
    /// The stamp before each step and the step's length, oldest first.
    recent: Vec<(Millis, u64)>,
    extensions: Extensions,
}

impl ClockSteps {
    pub(crate) fn record(&mut self, from: Millis, step_ms: u64) {
        self.total_ms = self.total_ms.saturating_add(step_ms);
        self.recent.push((from, step_ms));
        self.recent.drain(..self.recent.len().saturating_sub(MAX_RECENT_STEPS));
    }

    /// The total length of the recent steps that happened after `date`.
    pub(crate) fn ms_since(&self, date: Millis) -> u64 {
        self.recent.iter().rev().take_while(|(from, _)| date <= *from).map(|(_, step_ms)| step_ms).sum()
    }
}
