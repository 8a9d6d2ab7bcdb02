//! Files that go into jobs and come out of them.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    convert::checkpoints,
    text::{text, time},
};

view! {
    /// A file, a directory or a symbolic link among the inputs or outputs of a job.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct File from file: &v1::File {
        /// Its relative path. The outputs of an array or a pipeline have a folder for each task or job.
        pub path: String,
        /// `file`, `directory` or `link`.
        pub kind: String,
        /// Its size in bytes.
        pub size: u64,
        /// Its permission bits: 493 is octal 755.
        pub mode: u32,
        /// When it was modified.
        pub modified_at: Option<String> = time(file.modified_at_ms),
        /// What a link points to.
        pub target: Option<String> = text(&file.target),
    }
}

/// Files that were uploaded together.
#[derive(Debug, Serialize, ToSchema)]
pub struct Bundle {
    /// The SHA-256 of the packed bytes, in hex. A job names it in `bundles`.
    pub digest: String,
    /// Its packed size in bytes.
    pub size: u64,
    /// The size of its files in bytes.
    pub unpacked: u64,
    /// The number of its files.
    pub files: u32,
}

view! {
    /// The totals of a job's outputs. For an array, they cover all tasks.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct OutputTotals from totals: &v1::OutputTotals {
        /// The number of files.
        pub files: u64,
        /// Their size in bytes.
        pub bytes: u64,
    }
}

view! {
    /// The saved content of a job's checkpoint directory.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Checkpoint from checkpoint: &v1::Checkpoint {
        /// The SHA-256 of the packed bytes, in hex.
        pub digest: String = checkpoint.bundle.as_ref().map_or_default(|bundle| bundle.digest.clone()),
        /// The job or task that saved it. A retry inherits checkpoints.
        pub job: String = checkpoint.job_id.clone(),
        /// The attempt of that job.
        pub attempt: u32,
        /// When it was saved.
        pub saved_at: Option<String> = time(checkpoint.saved_at_ms),
        /// The number of its files.
        pub files: u32 = checkpoint.bundle.as_ref().map_or(0, |bundle| bundle.files),
        /// Their size in bytes.
        pub bytes: u64 = checkpoint.bundle.as_ref().map_or(0, |bundle| bundle.unpacked),
        /// Whether no node has it any more.
        pub lost: bool,
    }
}

/// Files that were downloaded.
#[derive(Debug, Serialize)]
pub struct DownloadSummary {
    /// The destination directory.
    pub to: String,
    /// The number of files.
    pub files: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

view! {
    /// Outputs of an upstream job that a job receives.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Input from input: &v1::Input {
        /// The upstream job.
        pub job: String = input.job_id.clone(),
        /// Only the files that match this pattern; null: all.
        pub path: Option<String> = text(&input.path),
        /// The relative folder in which the files arrive; null: the working directory.
        pub to: Option<String> = text(&input.to),
        /// Whether the job starts even if no file matches.
        pub optional: bool,
    }
}

view! {
    /// Files that are kept when a job ends.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Output from output: &v1::Output {
        /// A pattern, relative to the working directory.
        pub path: String,
        /// Whether the job succeeds even if no file matches.
        pub optional: bool,
    }
}

impl From<&v1::Bundle> for Bundle {
    fn from(bundle: &v1::Bundle) -> Self {
        let v1::Bundle { digest, size, unpacked, files } = bundle.clone();
        Self { digest, size, unpacked, files }
    }
}

/// A single directory is a string, and several are a list.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum CheckpointDirectories {
    One(String),
    Several(Vec<String>),
}

impl CheckpointDirectories {
    pub(super) fn of(files: &v1::JobFiles) -> Option<Self> {
        let mut directories = checkpoints::directories(files);
        if directories.len() > 1 { Some(Self::Several(directories)) } else { directories.pop().map(Self::One) }
    }
}
