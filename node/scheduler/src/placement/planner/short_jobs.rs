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
    pub(crate) per_job: Capacity,
    window: u64,
    current_count: u32,
    previous_count: u32,
}

impl ShortJobs {
    /// Counts a finished attempt. The streak is reset if the attempt was long, has no result or requested other
    /// resources.
    pub(crate) fn count(&mut self, attempt: &Attempt, end: &AttemptEnd, needed: Capacity, now: Mono) {
        let started_at = attempt.started_at.unwrap_or(end.at);
        if end.by != EndedBy::Result || end.at.0.saturating_sub(started_at.0) > MAX_SHORT_DURATION_MS {
            *self = Self::default();
            return;
        }

        let window = now.0 / COUNTING_WINDOW_MS;
        if needed != self.per_job || window > self.window + 1 {
            *self = Self { per_job: needed, window, current_count: 0, previous_count: 0 };
        } else if window > self.window {
            self.window = window;
            self.previous_count = self.current_count;
            self.current_count = 0;
        }
        self.current_count = self.current_count.saturating_add(1);
    }

    /// The number of jobs finished in the current or the previous window, whichever is higher.
    pub(crate) fn recent(&self, now: Mono) -> u32 {
        match (now.0 / COUNTING_WINDOW_MS).checked_sub(self.window) {
            Some(0) => self.current_count.max(self.previous_count),
            Some(1) => self.current_count,
            _ => 0,
        }
    }
}
