//! The larger commands about schedules and templates.

use serde::{Deserialize, Serialize};

use crate::format::more::More;
use crate::model::{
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
    pub more: More<Self>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseSchedule {
    pub name: String,
    pub paused: bool,
    /// If it goes on: when it is due next.
    pub next: Option<WallTime>,
    pub more: More<Self>,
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
    pub more: More<Self>,
}
