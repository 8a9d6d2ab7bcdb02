//! The larger commands about limits, schedules and templates.

use serde::{Deserialize, Serialize};

use crate::{
    ids::{JobId, WallTime},
    more::More,
    schedule::{Due, MissedRuns, Overlap, RunResult},
    spec::Body,
};

/// See [`super::Command::PutLimit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutLimit {
    /// Its name ([`crate::limit`]).
    pub name: String,
    /// The most jobs at once, or any number; `None`: as before.
    pub running: Option<Option<u32>>,
    /// How much a queue or a user gets compared to others; `None`: as before.
    pub weight: Option<u32>,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::SetPriority`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPriority {
    /// The job.
    pub job: JobId,
    /// Its new priority.
    pub priority: i32,
    /// For later fields.
    pub more: More,
}

/// Names what a command removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// The name.
    pub name: String,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::PutSchedule`]. The fields are those of [`crate::schedule::Schedule`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutSchedule {
    /// Its name.
    pub name: String,
    /// The times, as cron writes them.
    pub cron: String,
    /// Where these are read on the clock.
    pub timezone: String,
    /// What happens to missed runs.
    pub missed: MissedRuns,
    /// What happens if the last run has not ended.
    pub overlap: Overlap,
    /// When it is due next.
    pub next: Option<WallTime>,
    /// What it starts ([`crate::schedule::ScheduledWork`]).
    pub work: Body,
    /// For later fields.
    pub more: More<2>,
}

impl PutSchedule {
    /// The field with the wall clock of a majority, from which `next` was computed. Level 4.
    pub const NOW: u16 = 1;
    /// The field with the longest expected time without a success, in milliseconds. Level 4.
    pub const EXPECT_SUCCESS_WITHIN: u16 = 2;
}

/// See [`super::Command::PauseSchedule`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseSchedule {
    /// The schedule.
    pub name: String,
    /// Whether it pauses, or goes on.
    pub paused: bool,
    /// If it goes on: when it is due next.
    pub next: Option<WallTime>,
    /// For later fields.
    pub more: More<1>,
}

impl PauseSchedule {
    /// As [`PutSchedule::NOW`].
    pub const NOW: u16 = 1;
}

/// See [`super::Command::SettleRuns`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleRuns {
    /// The schedule.
    pub name: String,
    /// The wall clock of a majority.
    pub now: WallTime,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::Fire`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fire {
    /// The schedule.
    pub name: String,
    /// When it was due. The command is refused if that is no longer its next time.
    pub at: WallTime,
    /// What this comes to.
    pub due: Due,
    /// When it is due next.
    pub next: Option<WallTime>,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::Fired`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fired {
    /// The schedule.
    pub name: String,
    /// The time of the run.
    pub at: WallTime,
    /// What became of it.
    pub result: RunResult,
    /// Why it was refused.
    pub problem: Option<String>,
    /// For later fields.
    pub more: More,
}

/// See [`super::Command::PutTemplate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutTemplate {
    /// Its name.
    pub name: String,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
    /// The file.
    pub file: Body,
    /// For later fields.
    pub more: More,
}
