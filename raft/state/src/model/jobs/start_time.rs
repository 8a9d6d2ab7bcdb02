//! Jobs that wait for a time on the wall clock (`--start-at`).
//!
//! The stamp cannot decide when such a job starts: it stays ahead if a clock was fast, and catches up with a slow
//! clock's correction only late. So the job is *deferred*: its `not_before` is [`DEFERRED`], which no stamp reaches.
//! The leader reads the majority's wall clock and proposes [`Command::ReachTime`](crate::command::Command::ReachTime),
//! which puts the jobs that are due into the queue.
//!
//! `--start-within` counts from when the job could start. A job has no start deadline while it is deferred, is held or
//! waits for dependencies.
//!
//! Jobs that were submitted before feature level 4 wait for the stamp, and their deadline counts from the submission.

use crate::model::{
    ids::{Millis, WallTime},
    job::{Job, JobState},
    pipeline::JobOptions,
};

/// The `not_before` of a job that waits for its `--start-at` time. No stamp reaches this value, so the job waits until
/// the leader reports that time.
pub const DEFERRED: Millis = Millis(u64::MAX);
/// From this feature level on, a job's `--start-at` time is compared with the wall clock instead of the log's stamps.
pub(crate) const WALL_CLOCK_LEVEL: u32 = 4;

/// The `--start-at` time that a job still waits for; `None` if it does not wait for one.
pub(crate) fn deferred_until(job: &Job, options: Option<&JobOptions>) -> Option<WallTime> {
    options?.start_at.filter(|_| job.state == JobState::Pending && job.not_before == Some(DEFERRED))
}
