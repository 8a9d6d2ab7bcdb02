//! Counts the short jobs that a worker has finished recently. Workers that finish many get jobs [`super::ahead`].

use hodei_state::{
    ids::Mono,
    job::{Attempt, AttemptEnd, EndedBy},
    registry::Capacity,
};

/// The length of a window in which finished jobs are counted.
const COUNTING_WINDOW_MS: u64 = 100;
/// The maximum run time of a short job.
const MAX_SHORT_DURATION_MS: u64 = 200;

/// A worker's streak of short jobs with equal resources, counted in the current and the previous window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShortJobs {
    /// The resources that each of the jobs requested.
    pub(crate) each: Capacity,
    window: u64,
    ended: u32,
    before: u32,
}

impl ShortJobs {
    /// Counts a finished attempt. The streak is reset if the attempt was long, has no result or requested other
    /// resources.
    pub(crate) fn count(&mut self, attempt: &Attempt, end: &AttemptEnd, needed: Capacity, now: Mono) {
        let began = attempt.started_at.unwrap_or(end.at);
        if end.by != EndedBy::Result || end.at.0.saturating_sub(began.0) > MAX_SHORT_DURATION_MS {
            *self = Self::default();
            return;
        }

        let window = now.0 / COUNTING_WINDOW_MS;
        if needed != self.each || window > self.window + 1 {
            *self = Self { each: needed, window, ended: 0, before: 0 };
        } else if window > self.window {
            self.window = window;
            self.before = self.ended;
            self.ended = 0;
        }
        self.ended = self.ended.saturating_add(1);
    }

    /// The number of jobs finished in the current or the previous window, whichever is higher.
    pub(crate) fn recent(&self, now: Mono) -> u32 {
        match (now.0 / COUNTING_WINDOW_MS).checked_sub(self.window) {
            Some(0) => self.ended.max(self.before),
            Some(1) => self.ended,
            _ => 0,
        }
    }
}
