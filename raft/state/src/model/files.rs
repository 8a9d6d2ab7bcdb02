//! Files that go into jobs and come out of them. The state has no byte of them: it knows which bundles exist, who holds
//! them, and what needs them.
//!
//! ```text
//! schedule ──► bundle ◄── job ── input ──► outputs of a job or an array ── a row for each task ──► bundle
//!                          └──── its own ──► │      ▲
//!                                            └ earlier ┘ (the array that it retries)
//! pipeline ──► its run ──► outputs of its jobs
//!               └ earlier ──► the run that it retries
//! ```
//!
//! An arrow keeps what it points to. Arrows are counted in an index. [`Command::RemoveFiles`](crate::command::Command) deletes what
//! none points to, a part at a time, and no command draws a new arrow to outputs that have lost their last one. So removal never
//! races with a submission. A retry links to the outputs that it takes over and copies none, so its cost does not depend on them.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::{
    ids::{JobId, Millis, NodeId, PipelineId, UserId},
    outcome::Refusal,
};
use crate::format::{
    codec,
    invalid::{Invalid, check},
    more::{More, RowMore, row_fields},
};

/// The feature level from which on jobs have files.
pub const FILES_LEVEL: u32 = 4;
/// The feature level from which on a job's storage counts the bundles that it downloads, and a retry reruns what is lost.
pub const LOST_OUTPUTS_LEVEL: u32 = 5;
/// The feature level of [`Output::exclusion`].
pub const EXCLUSIONS_LEVEL: u32 = 5;
/// The feature level of [`StoredBundle`].
pub const STORED_BUNDLE_LEVEL: u32 = 5;
/// How long an upload waits for its job: one day.
pub const UPLOAD_TTL_MS: u64 = 24 * 3_600_000;
/// Maximum number of uploads that a job or a schedule gets.
pub const MAX_BUNDLES: usize = 8;
pub const MAX_INPUTS: usize = 1_000;
/// Maximum size of the patterns of a job's outputs together, and of the pattern and the folder of one input, in bytes.
pub const MAX_PATTERN_BYTES: usize = 2_048;
/// Maximum number of bundles in each list of [`Command::PlaceBundles`](crate::command::Command::PlaceBundles).
pub const MAX_PLACED: usize = 1_000;
const MAX_OUTPUTS: usize = 256;
/// Maximum size of the patterns and folders of all inputs of a job, in bytes.
const MAX_INPUT_BYTES: usize = 256 << 10;

/// The SHA-256 of a bundle's bytes.
pub type Digest = [u8; 32];

/// What a bundle says of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleInfo {
    pub digest: Digest,
    pub size: u64,
    /// The size of its files.
    pub unpacked: u64,
    pub files: u32,
}

/// A bundle that is durable on its holders and may have no row yet. The command that uses it brings it along.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBundle {
    pub info: BundleInfo,
    pub holders: Vec<NodeId>,
}

/// The row of a bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    pub info: BundleInfo,
    /// The nodes that had it when the row was written, sorted. [`State::holders`](crate::State::holders) says who has it now.
    pub holders: Vec<NodeId>,
    /// The time of its newest upload.
    pub uploaded_at: Millis,
    /// How many of its uploads no job has taken, as inputs or as outputs. Whoever made one of them may still refer to the bundle.
    pub unclaimed: u32,
    pub more: RowMore<Self>,
}

row_fields!(Bundle {
    /// The users who have uploaded it last, newest first.
    1, level 5, pub(crate) UPLOADERS: Vec<UserId> => uploaders;
});

impl Bundle {
    /// From when on it is removed if nothing refers to it.
    pub(crate) fn expires_at(&self) -> Millis {
        self.uploaded_at.plus(if self.unclaimed > 0 { UPLOAD_TTL_MS } else { 0 })
    }
}

/// The files of a job, as it was submitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFiles {
    /// Uploads, in the order in which they are unpacked.
    pub bundles: Vec<Digest>,
    pub inputs: Vec<Input>,
    pub outputs: Vec<Output>,
}

/// Outputs of an earlier job that a job gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// A job or an array, not a task. It is a dependency, or has ended.
    pub job: JobId,
    /// A pattern; empty: all files.
    pub path: String,
    /// The relative folder in which they arrive; empty: the working directory.
    pub to: String,
    /// The job also starts if nothing matches.
    pub optional: bool,
}

/// Files that are kept when a job ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// A pattern.
    pub path: String,
    /// The job also succeeds if nothing matches.
    pub optional: bool,
}

impl Output {
    /// What is not kept although it matches. It is stored as an optional output that begins with a slash, as no pattern does.
    #[must_use]
    pub fn exclusion(pattern: &str) -> Self {
        Self { path: format!("/{pattern}"), optional: true }
    }

    /// The pattern of an [`Output::exclusion`].
    #[must_use]
    pub fn excluded(&self) -> Option<&str> {
        self.path.strip_prefix('/')
    }
}

/// One bundle of outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputRef {
    /// The number of the task that made it; `None` if a job without tasks did.
    pub task: Option<u32>,
    /// That job, or the array in which the task ran. It may have been removed.
    pub owner: JobId,
    pub bundle: BundleInfo,
    /// Whether the job or task that made it has succeeded. A retry takes over only such outputs.
    pub has_succeeded: bool,
}

/// How far the archive has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveMark {
    /// Stands for the place of the archive. Never 0.
    pub place: u64,
    /// All jobs up to this end and id are in the archive.
    pub through: (Millis, JobId),
    /// How many jobs were removed before they were archived.
    pub lost: u64,
    pub more: More,
}

/// A row of a job's files. The first one has the uploads and the outputs; inputs fill as many as they need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilesPart {
    pub(crate) files: JobFiles,
    pub(crate) more: More,
}

/// The row of a job or an array that declares outputs. It may outlive the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outputs {
    pub(crate) is_array: bool,
    /// The array whose successful tasks this one has taken over.
    pub(crate) earlier: Option<JobId>,
    /// The run of a pipeline file that keeps these outputs, and the job's name there.
    pub(crate) run: Option<(PipelineId, String)>,
    /// The sum of all bundles, with those that were taken over.
    pub(crate) all: Totals,
    /// The part of it that a retry takes over.
    pub(crate) succeeded: Totals,
    pub(crate) more: More,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) bundles: u64,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, info: &BundleInfo) {
        self.bundles += 1;
        self.files = self.files.saturating_add(info.files.into());
        self.bytes = self.bytes.saturating_add(info.unpacked);
    }

    pub(crate) fn without(self, info: &BundleInfo) -> Self {
        let files = self.files.saturating_sub(info.files.into());
        let bytes = self.bytes.saturating_sub(info.unpacked);
        Self { bundles: self.bundles.saturating_sub(1), files, bytes }
    }
}

/// The row of what one job or task has left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutputBundle {
    pub(crate) digest: Digest,
    pub(crate) has_succeeded: bool,
    pub(crate) more: More,
}

/// The row of a pipeline with a file, if its jobs or those of earlier runs declare outputs. It may outlive the pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunOutputs {
    /// The run that this one retries.
    pub(crate) earlier: Option<PipelineId>,
    pub(crate) more: More,
}

/// The row of a live attempt whose processes have ended, and whose outputs are on their way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Uploading {
    pub(crate) more: More,
}

impl JobFiles {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bundles.is_empty() && self.inputs.is_empty() && self.outputs.is_empty()
    }

    #[must_use]
    pub fn has_exclusions(&self) -> bool {
        self.outputs.iter().any(|output| output.excluded().is_some())
    }

    /// Checks the limits. The syntax of patterns is not known here.
    ///
    /// # Errors
    /// The first value that is out of its limits.
    pub fn check(&self) -> Result<(), Invalid> {
        check_bundles(&self.bundles)?;
        check(self.outputs.len() <= MAX_OUTPUTS, "outputs", "at most 256 patterns")?;
        check(self.outputs.iter().all(|output| !output.path.is_empty()), "outputs", "patterns that are not empty")?;
        let patterns: usize = self.outputs.iter().map(|output| output.path.len()).sum();
        check(patterns <= MAX_PATTERN_BYTES, "outputs", "at most 2 KiB of patterns")?;
        check(self.inputs.len() <= MAX_INPUTS, "inputs", "at most 1,000, with one for each cell of a matrix")?;
        let sizes = || self.inputs.iter().map(|input| input.path.len() + input.to.len());
        check(sizes().all(|size| size <= MAX_PATTERN_BYTES), "inputs", "at most 2 KiB of pattern and folder for each")?;
        check(sizes().sum::<usize>() <= MAX_INPUT_BYTES, "inputs", "at most 256 KiB of patterns and folders together")
    }

    /// Splits checked files into rows.
    pub(crate) fn into_parts(mut self) -> Vec<FilesPart> {
        /// The number of inputs in a row takes up to two bytes more than none does.
        const ROOM: usize = codec::MAX_ROW - 2;
        let inputs = std::mem::take(&mut self.inputs);
        let mut parts = Vec::new();
        let mut part = FilesPart { files: self, more: More::default() };
        let mut size = codec::encoded_len(&part);
        for input in inputs {
            let needed = codec::encoded_len(&input);
            if size + needed > ROOM {
                parts.push(std::mem::take(&mut part));
                size = codec::encoded_len(&part);
            }
            size += needed;
            part.files.inputs.push(input);
        }
        parts.push(part);
        parts
    }
}

pub(crate) fn check_bundles(bundles: &[Digest]) -> Result<(), Invalid> {
    check(bundles.len() <= MAX_BUNDLES, "bundles", "at most 8 uploads")
}

pub(crate) fn unknown_bundle(digest: &Digest) -> Refusal {
    Refusal::Unknown { what: format!("bundle {}", hex(digest)) }
}

pub(crate) fn hex(digest: &Digest) -> String {
    digest.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
