//! Decides when the stamp (the time of log entries) jumps forward to catch up with the wall clock of a majority of the
//! nodes ([`hodei_state::clock_step`]).

use hodei_state::{
    clock_step::CLOCK_STEP_LEVEL,
    ids::{Millis, WallTime},
};

/// The stamp steps forward only if the wall clock is at least this far ahead of it.
const MIN_LEAD_MS: u64 = 5_000;
/// How long the wall clock must stay ahead before the stamp follows, because a step cannot be undone.
const MIN_LEAD_DURATION_MS: u64 = 30_000;

/// What a leader remembers of its readings of the majority's wall clock.
#[derive(Debug, Default)]
pub struct ClockWatch {
    lead: Option<Lead>,
}

/// A series of consecutive wall clock readings that were all at least [`MIN_LEAD_MS`] ahead of the stamp.
#[derive(Debug)]
struct Lead {
    since: Millis,
    min_ms: u64,
}

impl ClockWatch {
    /// Records a reading of the wall clock, and returns the new stamp if a step is due. The stamp advances by the
    /// smallest lead among the consecutive readings.
    pub fn observe(&mut self, feature_level: u32, stamp: Millis, now: WallTime) -> Option<Millis> {
        let lead_ms = now.0.saturating_sub(stamp.0);
        if lead_ms < MIN_LEAD_MS || feature_level < CLOCK_STEP_LEVEL {
            self.lead = None;
            return None;
        }

        let lead = self.lead.get_or_insert(Lead { since: stamp, min_ms: lead_ms });
        lead.min_ms = lead.min_ms.min(lead_ms);
        let lasting = self.lead.take_if(|lead| lead.since.plus(MIN_LEAD_DURATION_MS) <= stamp)?;
        Some(stamp.plus(lasting.min_ms))
    }

    /// Whether the stamp lags behind the wall clock, so that a step may become due.
    pub fn is_behind(&self) -> bool {
        self.lead.is_some()
    }
}
