//! Counts the short jobs that a worker has ended lately. Workers that end many get jobs ahead ([`crate::planner::ahead`]).

use hodei_state::{
    ids::Mono,
    job::{Attempt, AttemptEnd, EndedBy},
    registry::Capacity,
};

/// The time over which ended jobs are counted.
const COUNTING_WINDOW_MS: u64 = 100;
/// A job that ran for longer is not short.
const MAX_SHORT_DURATION_MS: u64 = 200;

/// How many short jobs a worker ended in this window and in the one before, one after the other and all with the same
/// needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShortJobs {
    /// What each of them asked for.
    pub(crate) each: Capacity,
    window: u64,
    ended: u32,
    before: u32,
}

impl ShortJobs {
    /// Counts a job that has ended, or starts anew if it was long or asked for something else.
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
            (self.window, self.before, self.ended) = (window, self.ended, 0);
        }
        self.ended = self.ended.saturating_add(1);
    }

    /// How many jobs the worker ended in the newest window.
    pub(crate) fn recent(&self, now: Mono) -> u32 {
        match (now.0 / COUNTING_WINDOW_MS).checked_sub(self.window) {
            Some(0) => self.ended.max(self.before),
            Some(1) => self.ended,
            _ => 0,
        }
    }
}
