//! The larger commands about schedules and templates.

use serde::{Deserialize, Serialize};

use crate::format::more::{Field, More};
use crate::model::{
    files::Digest,
    ids::WallTime,
    schedule::{Due, RunResult, Timing},
    spec::Body,
};

/// See [`super::Command::PutSchedule`]. The fields are those of [`crate::schedule::Schedule`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutSchedule {
    pub name: String,
    pub timing: Timing,
    /// When it is due next.
    pub next: Option<WallTime>,
    /// What it starts ([`crate::schedule::ScheduledWork`]).
    pub work: Body,
    pub more: More<3>,
}

impl PutSchedule {
    /// The field with the wall clock of a majority, from which `next` was computed. Level 4.
    pub const NOW: Field<WallTime> = Field::new(1, "now");
    /// The field with the longest expected time without a success, in milliseconds. Level 4.
    pub const EXPECT_SUCCESS_WITHIN: Field<u64> = Field::new(2, "expect_success_within");
    /// The field with the uploads that each run gets. They stay as long as the schedule names them. Level 4.
    pub const BUNDLES: Field<Vec<Digest>> = Field::new(3, "bundles");
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseSchedule {
    pub name: String,
    pub paused: bool,
    /// If it goes on: when it is due next.
    pub next: Option<WallTime>,
    pub more: More<1>,
}

impl PauseSchedule {
    /// As [`PutSchedule::NOW`].
    pub const NOW: Field<WallTime> = Field::new(1, "now");
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleRuns {
    pub name: String,
    /// The wall clock of a majority.
    pub now: WallTime,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fire {
    pub name: String,
    /// When it was due. The command is refused if that is no longer its next time.
    pub at: WallTime,
    /// What this comes to.
    pub due: Due,
    /// When it is due next.
    pub next: Option<WallTime>,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fired {
    pub name: String,
    /// The time of the run.
    pub at: WallTime,
    pub result: RunResult,
    pub problem: Option<String>,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutTemplate {
    pub name: String,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
    pub file: Body,
    pub more: More,
}
