//! The input and output files of jobs. The state does not contain their content. It records which bundles exist, which
//! nodes hold them, and what refers to them.
//!
//! ```text
//! schedule ──► bundle ◄── job ── input ──► outputs of a job or an array ── a row for each task ──► bundle
//!                          └──── its own ──► │      ▲
//!                                            └ earlier ┘ (the array that it retries)
//! pipeline ──► its run ──► outputs of its jobs
//!               └ earlier ──► the run that it retries
//! ```
//!
//! Each arrow is a reference that keeps its target alive, and an index counts the references.
//! [`Command::RemoveFiles`](crate::command::Command) deletes unreferenced rows in batches. No command adds a reference
//! to outputs that have lost their last one, so removal never races with a submission. A retry links to the outputs
//! that it inherits instead of copying them, so its cost does not depend on their number.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        codec,
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check},
    },
    model::{
        ids::{JobId, Millis, NodeId, PipelineId, UserId},
        outcome::Refusal,
        parts::AttemptNumber,
    },
};

/// The feature level that introduces input and output files.
pub const FILES_LEVEL: u32 = 4;
/// From this feature level on, a job's disk space includes the bundles that it downloads, and a retry reruns the tasks
/// whose outputs were lost.
pub const LOST_OUTPUTS_LEVEL: u32 = 5;
/// The feature level of [`Output::exclusion`].
pub const EXCLUSIONS_LEVEL: u32 = 5;
/// From this feature level on, a job with outputs can name its working directory.
pub const EXTERNAL_OUTPUTS_LEVEL: u32 = 7;
/// The feature level of [`StoredBundle`].
pub const STORED_BUNDLE_LEVEL: u32 = 5;
/// From this feature level on, the outputs of attempts that do not end their job are kept too.
pub const ATTEMPT_OUTPUTS_LEVEL: u32 = 7;
/// How many attempts of a job keep their outputs.
pub(crate) const KEPT_ATTEMPTS: usize = 3;
/// How long an upload is kept if no job claims it: one day.
pub const UPLOAD_TTL_MS: u64 = 24 * 3_600_000;
/// Maximum number of uploads per job or schedule.
pub const MAX_BUNDLES: usize = 8;
pub const MAX_INPUTS: usize = 1_000;
/// Maximum total size of a job's output patterns, in bytes. It also limits the combined size of an input's pattern and
/// destination folder.
pub const MAX_PATTERN_BYTES: usize = 2_048;
/// Maximum number of bundles in each list of [`Command::PlaceBundles`](crate::command::Command::PlaceBundles).
pub const MAX_PLACED: usize = 1_000;
const MAX_OUTPUTS: usize = 256;
/// Maximum size of the patterns and folders of all inputs of a job, in bytes.
const MAX_INPUT_BYTES: usize = 256 << 10;

/// The name of a bundle or a [part](crate::parts).
pub type Digest = [u8; 32];

/// The metadata of a bundle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleInfo {
    pub digest: Digest,
    pub size: u64,
    /// The total size of the unpacked files, in bytes.
    pub unpacked: u64,
    pub files: u32,
}

/// A bundle that is on the disks of `holders`, but may not be recorded in the state yet. The command that carries this
/// value creates the bundle's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBundle {
    pub info: BundleInfo,
    pub holders: Vec<NodeId>,
}

/// The row of a bundle or a [part](crate::parts).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    pub info: BundleInfo,
    /// The nodes that held the bundle when the row was written, sorted. [`State::holders`](crate::State::holders)
    /// returns the current ones.
    pub holders: Vec<NodeId>,
    /// The time of its newest upload.
    pub uploaded_at: Millis,
    /// The number of uploads of this bundle that no job has claimed as an input or output yet. Their uploaders may
    /// still refer to the bundle, so it is kept for [`UPLOAD_TTL_MS`].
    pub unclaimed: u32,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Bundle {
    /// The users who uploaded the bundle most recently, newest first.
    1, level 5, pub(crate) UPLOADERS: Vec<UserId> => uploaders;
    /// Marks a part.
    2, level 8, pub(crate) PART_OWNER: UserId => part_owner;
    /// The attempt that has uploaded a stray part.
    3, level 8, pub(crate) PART_ATTEMPT: AttemptNumber => part_attempt;
    /// Marks a bundle that consists of parts. It has no holders of its own.
    4, level 8, pub(crate) HAS_PARTS: ();
});

impl Bundle {
    pub fn is_part(&self) -> bool {
        self.extensions.has(Self::PART_OWNER)
    }

    pub fn has_parts(&self) -> bool {
        self.extensions.has(Self::HAS_PARTS)
    }

    /// The owner of a part, or the last user who has uploaded a bundle. A bundle that only agents have sent has none.
    pub fn sender(&self) -> Option<UserId> {
        self.part_owner().or_else(|| self.uploaders()?.first().copied())
    }

    /// When the bundle may be removed if nothing refers to it.
    pub fn expires_at(&self) -> Millis {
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

/// Selects outputs of an upstream job as input files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// The job or array that produces the files, never a single task. The consuming job must depend on it, unless it
    /// has already ended.
    pub job: JobId,
    /// A path pattern. An empty pattern selects all files.
    pub path: String,
    /// The destination folder, relative to the working directory. It may be empty.
    pub to: String,
    /// If set, the job starts even if no file matches.
    pub optional: bool,
}

/// Files that are kept when a job ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// A path pattern.
    pub path: String,
    /// If set, the job succeeds even if no file matches.
    pub optional: bool,
}

impl Output {
    /// Creates a pattern that excludes files from the outputs. It is stored as an optional output with a leading slash,
    /// which ordinary patterns cannot have.
    pub fn exclusion(pattern: &str) -> Self {
        Self { path: format!("/{pattern}"), optional: true }
    }

    /// The pattern of an [`Output::exclusion`].
    pub fn excluded(&self) -> Option<&str> {
        self.path.strip_prefix('/')
    }
}

/// What a bundle is to a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BundleKind {
    Upload,
    Output,
    /// The outputs of an attempt that has not ended the job.
    EarlierOutput,
    Checkpoint,
    /// A usage history, or the output of services.
    Record,
}

/// One bundle of outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputRef {
    /// The number of the task that produced the bundle; `None` if `owner` is not an array.
    pub task: Option<u32>,
    /// The job or array that produced the bundle. It may have been removed.
    pub owner: JobId,
    pub bundle: BundleInfo,
    /// Whether the producing job or task succeeded. A retry inherits only such outputs.
    pub has_succeeded: bool,
}

/// The progress of archiving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveMark {
    /// Identifies the archive's location. Never 0.
    pub location_id: u64,
    /// The end time and id of the last archived job. Jobs are archived in the order of these pairs.
    pub through: (Millis, JobId),
    /// How many jobs were removed before they were archived.
    pub lost: u64,
    pub extensions: Extensions,
}

/// One row of a job's files. The first row has the uploads and the outputs. Inputs overflow into further rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilesPart {
    pub(crate) files: JobFiles,
    pub(crate) extensions: RowExtensions<Self>,
}

row_fields!(FilesPart {
    /// The job had uploads, which were removed for their space after its end.
    1, level 9, pub(crate) LOST_UPLOADS: ();
});

/// The row of a job or an array that declares outputs. It may outlive the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outputs {
    pub(crate) is_array: bool,
    /// The retried array, from which this array inherits the outputs of successful tasks.
    pub(crate) retry_of: Option<JobId>,
    /// For a job of a pipeline file: the pipeline, which keeps these outputs alive, and the job's name in the file.
    pub(crate) run: Option<(PipelineId, String)>,
    /// The totals of all bundles, including inherited ones.
    pub(crate) all: OutputTotals,
    /// The totals of the bundles of successful tasks, which a retry inherits.
    pub(crate) succeeded: OutputTotals,
    pub(crate) extensions: Extensions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutputTotals {
    pub(crate) bundles: u64,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
}

impl OutputTotals {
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

/// The row for the outputs of one job or task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutputBundle {
    pub(crate) digest: Digest,
    pub(crate) has_succeeded: bool,
    pub(crate) extensions: Extensions,
}

/// The row for the outputs of a job's newest attempts, which dependents never get. It is deleted with the job. A job
/// whose only outputs are its final ones has no such row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttemptOutputs {
    /// Attempt numbers with their bundles, newest first.
    pub(crate) kept: Vec<(u32, Digest)>,
    pub(crate) extensions: Extensions,
}

impl AttemptOutputs {
    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.kept.iter().map(|(_, digest)| *digest).collect()
    }
}

/// The row that protects the outputs of one run of a pipeline file from deletion. It exists if a job of this run, or of
/// a run that this one retries, declares outputs. It may outlive the pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunOutputs {
    /// The run that this one retries.
    pub(crate) retry_of: Option<PipelineId>,
    pub(crate) extensions: Extensions,
}

/// Marks a live attempt whose processes have exited and whose outputs are being uploaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Uploading {
    pub(crate) extensions: Extensions,
}

impl JobFiles {
    pub fn is_empty(&self) -> bool {
        self.bundles.is_empty() && self.inputs.is_empty() && self.outputs.is_empty()
    }

    pub fn has_exclusions(&self) -> bool {
        self.outputs.iter().any(|output| output.excluded().is_some())
    }

    /// Checks counts and sizes, but not the syntax of patterns.
    pub fn check(&self) -> Result<(), InvalidField> {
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

    /// Splits the files into rows. They must have passed [`Self::check`].
    pub(crate) fn into_parts(mut self) -> Vec<FilesPart> {
        /// Leaves two bytes for the length prefix of `inputs` to grow.
        const MAX_PART_BYTES: usize = codec::MAX_ROW_BYTES - 2;

        let inputs = std::mem::take(&mut self.inputs);
        let mut parts = Vec::new();
        let mut part = FilesPart { files: self, extensions: Extensions::default() };
        let mut size = codec::encoded_len(&part);

        for input in inputs {
            let needed = codec::encoded_len(&input);
            if size + needed > MAX_PART_BYTES {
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

pub(crate) fn check_bundles(bundles: &[Digest]) -> Result<(), InvalidField> {
    check(bundles.len() <= MAX_BUNDLES, "bundles", "at most 8 uploads")
}

pub(crate) fn unknown_bundle(digest: &Digest) -> Refusal {
    Refusal::Unknown { object: format!("bundle {}", hex(digest)) }
}

pub(crate) fn hex(digest: &Digest) -> String {
    digest.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
