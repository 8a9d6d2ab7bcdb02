//! Jobs that wait for a time on the wall clock (`--start-at`).
//!
//! The stamp of the log cannot decide when such a job starts: it stays ahead after a wrong clock, and does not follow a clock
//! that is corrected. So the job is *deferred*: its `not_before` is [`DEFERRED`], which no stamp reaches. The leader reads
//! the majority's wall clock and proposes [`Command::ReachTime`](crate::command::Command::ReachTime), which puts the jobs
//! that are due into the queue.
//!
//! Jobs that were submitted before feature level 4 wait for the stamp.

use crate::{
    ids::{Millis, WallTime},
    job::{Job, JobState},
    outcome::Outcome,
    pipeline::Terms,
    state::State,
};

/// The `not_before` of a deferred job.
pub const DEFERRED: Millis = Millis(u64::MAX);
/// From this feature level on, jobs with a start time are deferred.
pub(crate) const WALL_CLOCK_LEVEL: u32 = 4;
/// Maximum number of jobs that one command puts into the queue.
const MAX_DUE: usize = 1_000;
/// A deadline that the two clocks put this close together stays as it was submitted.
const CLOCK_TOLERANCE_MS: u64 = 500;

/// The time that a job is deferred until; `None` if it is not deferred.
pub(crate) fn deferred_until(job: &Job, terms: Option<&Terms>) -> Option<WallTime> {
    terms?.start_at.filter(|_| job.state == JobState::Pending && job.not_before == Some(DEFERRED))
}

impl State {
    /// The earliest time that a deferred job waits for.
    #[must_use]
    pub fn next_start_time(&self) -> Option<WallTime> {
        self.indexes.start_times.get_min().map(|&(at, _)| at)
    }

    /// The `not_before` of a new job with this start time.
    pub(crate) fn not_before_for(&self, start_at: Option<WallTime>) -> Option<Millis> {
        let at = start_at?;
        if self.feature_level() >= WALL_CLOCK_LEVEL {
            return Some(DEFERRED);
        }
        Some(Millis(at.0)).filter(|at| *at > self.stamp())
    }

    /// Ends the wait of the jobs whose start time is `now` or earlier.
    pub(crate) fn reach_time(&mut self, now: WallTime) -> Outcome {
        let due = self.indexes.start_times.iter().take_while(|(at, _)| *at <= now).take(MAX_DUE);
        let due: Vec<_> =
            due.filter_map(|&(at, id)| Some((at, self.job(id)?.clone(), self.terms(id)?.clone()))).collect();
        let outcome = if due.is_empty() { Outcome::Unchanged } else { Outcome::Done };
        for (at, job, terms) in due {
            if let Some(by) = terms.start_by {
                let start_by = Some(self.deadline_as_stamp(&job, by, at, now));
                self.update_terms(Terms { start_by, ..terms }, None);
            }
            self.update_job(Job { not_before: None, ..job });
        }
        outcome
    }

    /// The stamp at which `--start-within` ends. It counts from the start time, or from the submission if that was later.
    fn deadline_as_stamp(&self, job: &Job, submitted_deadline: Millis, start_at: WallTime, now: WallTime) -> Millis {
        let within = submitted_deadline.0.saturating_sub(start_at.0.max(job.submitted_at.0));
        let elapsed = (now.0 - start_at.0).min(self.stamp().0.saturating_sub(job.submitted_at.0));
        let deadline = self.stamp().plus(within.saturating_sub(elapsed));
        if deadline.0.abs_diff(submitted_deadline.0) <= CLOCK_TOLERANCE_MS { submitted_deadline } else { deadline }
    }
}
