//! Checkpoints: the saved content of a job's directory, from which its next attempt or its retry resumes.
//!
//! ```text
//! agent ── upload ──► bundle ── SaveCheckpoint ──► [newest, previous] ──► next attempt
//!                                                          └── copied ──► retry
//! ```
//!
//! Only a live attempt may save, so a lost attempt cannot overwrite its successor's work. The rows of tasks are stored
//! under their array, because retention may remove a task's job before the array is retried. A gang has only the row of
//! rank 0. Checkpoints are deleted with their job or array, and are not archived.

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::Extensions,
        invalid::{InvalidField, check, is_plain_text},
    },
    model::{
        files::Digest,
        ids::{JobId, Millis},
    },
};

/// The feature level that introduces checkpoints.
pub const CHECKPOINT_LEVEL: u32 = 7;
pub const DEFAULT_INTERVAL_MS: u64 = 600_000;
const MIN_INTERVAL_MS: u64 = 10_000;
const MAX_INTERVAL_MS: u64 = 366 * 24 * 3_600_000;
const MAX_DIRECTORY_BYTES: usize = 255;
/// How many checkpoints a job or a task keeps.
pub(crate) const KEPT_CHECKPOINTS: usize = 2;
/// Maximum size of an array with checkpoints, because a single command copies or deletes those of all its tasks.
pub(crate) const MAX_CHECKPOINTED_TASKS: u64 = 10_000;

/// What a job saves, and how often.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointOptions {
    /// Relative to the job's working directory.
    pub directory: String,
    /// The minimum time between two periodic saves.
    pub interval_ms: u64,
    pub extensions: Extensions,
}

impl CheckpointOptions {
    pub fn check(&self) -> Result<(), InvalidField> {
        let is_inside = self.directory.split('/').all(|name| !["", ".", ".."].contains(&name));
        check(is_inside, "checkpoint", "a subdirectory of the job's directory, such as ckpt")?;
        let is_plain = is_plain_text(&self.directory, MAX_DIRECTORY_BYTES);
        check(is_plain, "checkpoint", "at most 255 bytes without control characters")?;
        check((MIN_INTERVAL_MS..=MAX_INTERVAL_MS).contains(&self.interval_ms), "checkpoint_every", "10 s to 366 days")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub digest: Digest,
    /// The job or task that saved it. It may have been removed.
    pub job: JobId,
    pub attempt: u32,
    pub saved_at: Millis,
}

/// The checkpoint from which a retry resumes. The retry inherits that one and older ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resume {
    #[default]
    Newest,
    Previous,
    None,
}

impl Resume {
    /// The part of `kept` that a retry inherits.
    pub(crate) fn select(self, kept: &[Checkpoint]) -> &[Checkpoint] {
        match self {
            Self::Newest => kept,
            Self::Previous => kept.get(1..).unwrap_or_default(),
            Self::None => &[],
        }
    }
}

/// The row with the checkpoints of a job or a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoints {
    /// Newest first.
    pub(crate) kept: Vec<Checkpoint>,
    /// The attempt and the sequence number of the newest report.
    pub(crate) reported: (u32, u64),
    /// Why a save has failed or is overdue, according to that report.
    pub(crate) error: Option<String>,
    pub(crate) extensions: Extensions,
}

impl Checkpoints {
    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.kept.iter().map(|checkpoint| checkpoint.digest).collect()
    }
}
