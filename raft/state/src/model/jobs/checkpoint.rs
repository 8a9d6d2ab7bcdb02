//! Checkpoints: the saved content of a job's directories, from which its next attempt or its retry resumes.
//!
//! ```text
//! agent ── upload ──► bundle ── SaveCheckpoint ──► [newest, previous] ──► next attempt
//!                                                          └── copied ──► retry
//! ```
//!
//! Only a live attempt may save, so a lost attempt cannot overwrite its successor's work. The rows of tasks are stored
//! under their array, because retention may remove a task's job before the array is retried. A gang has only the row of
//! rank 0. Checkpoints are deleted with their job or array, and are not archived.
//!
//! An attempt resumes from the newest checkpoint. A user can go back to the [`previous`] one. What a crash leaves is
//! *unconfirmed*: it is kept beside the checkpoints, and restored only on request. Level 8 has [`probation`] instead.

mod previous;
mod probation;

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::{RowExtensions, row_fields},
        invalid::{InvalidField, check, is_plain_text},
    },
    model::{
        agent,
        files::Digest,
        ids::{JobId, Millis},
    },
};

/// The feature level that introduces checkpoints.
pub const CHECKPOINT_LEVEL: u32 = 7;
/// The feature level that introduces several directories, probation, unconfirmed checkpoints and staged stops.
pub const PROBATION_LEVEL: u32 = 8;
/// The feature level from which the cluster never goes back to an earlier checkpoint by itself.
pub const NO_FALLBACK_LEVEL: u32 = 9;
/// From this feature level on, a checkpoint of the whole directory holds only what the job has written or deleted.
pub const CHANGES_LEVEL: u32 = 9;
/// The directory of a checkpoint that has the job's whole directory.
pub const WHOLE_DIRECTORY: &str = ".";
/// How long an agent may take to stop a job with checkpoints, besides two grace periods.
pub(crate) const STAGED_STOP_DELAY_MS: u64 = 15_000;
/// An attempt that has run for this long has loaded its checkpoint, and has made progress.
pub(crate) const TRIAL_MS: u64 = 600_000;
/// How often progress may reset a job's count of lost machines. This bounds the number of its attempts.
pub(crate) const MAX_LOSS_RESETS: u32 = 1_000;
pub const DEFAULT_INTERVAL_MS: u64 = 600_000;
const MIN_INTERVAL_MS: u64 = 10_000;
const MAX_INTERVAL_MS: u64 = 366 * 24 * 3_600_000;
const MAX_DIRECTORY_BYTES: usize = 255;
const MAX_DIRECTORIES: usize = 8;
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
    pub extensions: RowExtensions<Self>,
}

row_fields!(CheckpointOptions {
    /// Further directories. Also set, but empty, for [`WHOLE_DIRECTORY`]. The paths in the bundles of such a job are
    /// relative to its working directory.
    1, level 8, OTHER_DIRECTORIES: Vec<String> => other_directories;
});

impl CheckpointOptions {
    pub fn new(directory: String, others: &[String], interval_ms: u64) -> Self {
        let starts_at_job_directory = directory == WHOLE_DIRECTORY || !others.is_empty();
        let options = Self { directory, interval_ms, extensions: RowExtensions::default() };
        options.with(Self::OTHER_DIRECTORIES, starts_at_job_directory.then_some(&others.to_vec()))
    }

    pub fn directories(&self) -> Vec<String> {
        [self.directory.clone()].into_iter().chain(self.other_directories().unwrap_or_default()).collect()
    }

    /// The directory to which the paths in a bundle are relative; `None` for the job's working directory.
    pub fn bundle_root(&self) -> Option<&str> {
        (!self.extensions.has(Self::OTHER_DIRECTORIES)).then_some(&self.directory)
    }

    pub fn feature_level(&self) -> u32 {
        self.fields_level().max(CHECKPOINT_LEVEL)
    }

    /// The first agent version that can save these directories.
    pub fn agent_version(&self, feature_level: u32) -> u32 {
        if feature_level >= CHANGES_LEVEL && self.directories() == [WHOLE_DIRECTORY] {
            return agent::CHECKPOINT_CHANGES;
        }
        if self.bundle_root().is_some() { agent::CHECKPOINTS } else { agent::CHECKPOINT_DIRECTORIES }
    }

    pub fn check(&self) -> Result<(), InvalidField> {
        let directories = self.directories();
        check(directories.len() <= MAX_DIRECTORIES, "checkpoint", "at most 8 directories")?;

        let is_whole = directories == [WHOLE_DIRECTORY] && self.bundle_root().is_none();
        for directory in directories.iter().filter(|_| !is_whole) {
            let is_inside = directory.split('/').all(|name| !["", ".", ".."].contains(&name));
            check(is_inside, "checkpoint", "a subdirectory of the job's directory, such as ckpt")?;
            let is_plain = is_plain_text(directory, MAX_DIRECTORY_BYTES);
            check(is_plain, "checkpoint", "at most 255 bytes without control characters")?;
        }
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
    /// Needs [`PROBATION_LEVEL`].
    Unconfirmed,
}

impl Resume {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Newest => "newest",
            Self::Previous => "previous",
            Self::None => "none",
            Self::Unconfirmed => "unconfirmed",
        }
    }
}

/// Why saved content is less than a reliable checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Doubt {
    OnProbation,
    Unconfirmed,
}

/// How an attempt has ended that left a checkpoint as its final content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeftBy {
    SuccessOrStop,
    Failure,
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
    pub(crate) extensions: RowExtensions<Self>,
}

row_fields!(Checkpoints {
    /// Older checkpoints than `kept`, to which the job may have to fall back. Newest first.
    1, level 8, PINNED: Vec<Checkpoint> => pinned;
    /// The checkpoints that are on probation.
    2, level 8, ON_PROBATION: Vec<Digest> => on_probation;
    /// The newest checkpoint before a fallback, until an attempt shows whether it was to blame.
    3, level 8, pub(crate) SUSPECT: Checkpoint => suspect;
    4, level 8, pub(crate) UNCONFIRMED: Checkpoint => unconfirmed;
    /// How often progress has reset the job's count of lost machines.
    5, level 8, pub(crate) LOSS_RESETS: u32 => loss_resets;
    /// The `error` has lasted for a whole interval.
    6, level 8, pub(crate) FAILING: ();
    /// What `kept` had before the first failure that left a checkpoint. Never empty.
    7, level 9, BEFORE_FAILURE: Vec<Checkpoint> => before_failure;
});

impl Checkpoints {
    /// The bundles that the row keeps.
    pub(crate) fn digests(&self) -> Vec<Digest> {
        let mut digests = Vec::new();
        let resumable = self.history().into_iter().chain(self.before_failure().unwrap_or_default());
        for checkpoint in resumable.chain(self.suspect()).chain(self.unconfirmed()) {
            if !digests.contains(&checkpoint.digest) {
                digests.push(checkpoint.digest);
            }
        }
        digests
    }

    /// Whether the row has the checkpoint that `resume` names.
    pub(crate) fn offers(&self, resume: Resume) -> bool {
        match resume {
            Resume::Newest | Resume::None => true,
            Resume::Previous => self.previous().is_some(),
            Resume::Unconfirmed => self.unconfirmed().is_some(),
        }
    }
}
