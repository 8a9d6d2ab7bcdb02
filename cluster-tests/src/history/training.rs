//! The notes about jobs that save checkpoints.

use serde::{Deserialize, Serialize};

/// See [`Note::Training`](super::Note::Training).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Training {
    /// An attempt starts. `found` is the content of its checkpoint directory.
    Resumed { attempt: u32, found: Content },
    /// The program begins to write a checkpoint.
    Written(Version),
    /// The cluster has acknowledged a save. Only model agents report their saves.
    Saved(Version),
    /// The cluster has rejected a save because its attempt had ended.
    Rejected(Version),
    /// The agent reports this checkpoint as unconfirmed.
    Unconfirmed(Version),
    /// A user has downloaded the newest checkpoint.
    Read { asked_ns: u64, found: Content },
}

/// Identifies a checkpoint of a job. One that was written later is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Version {
    pub attempt: u32,
    /// The number of the checkpoint within its attempt, from 1.
    pub step: u32,
}

/// What a checkpoint holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// There is no checkpoint.
    Empty,
    Whole(Version),
    /// The checkpoint is damaged. The text says how.
    Damaged(String),
}

impl Content {
    pub fn version(&self) -> Option<Version> {
        match self {
            Self::Whole(version) => Some(*version),
            Self::Empty | Self::Damaged(_) => None,
        }
    }
}
