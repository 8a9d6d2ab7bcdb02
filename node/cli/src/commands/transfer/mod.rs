//! Moves files between this machine and the cluster: [`send`] packs and uploads them, and [`fetch`] downloads and
//! unpacks them.

mod bar;
pub mod fetch;
mod part_cache;
mod parts;
pub mod send;

use std::fmt;

use hodei_bundle::Pattern;
use hodei_proto::v1::{FileSelector, JobSelector, file_selector::Of};
use indicatif::HumanBytes;

use crate::{exit::Failure, output};

/// The job or pipeline that files belong to, as a name, id or other selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    Job(String),
    Pipeline(String),
}

/// Which files of a job or a pipeline are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSet {
    Inputs,
    Outputs,
    /// The outputs of the attempt with this number.
    Attempt(u32),
    Checkpoint,
    UnconfirmedCheckpoint,
}

impl Owner {
    pub fn selector(&self, set: FileSet) -> FileSelector {
        let of = match self.clone() {
            Self::Job(text) => Of::Job(JobSelector { text }),
            Self::Pipeline(text) => Of::Pipeline(text),
        };
        FileSelector {
            of: Some(of),
            inputs: set == FileSet::Inputs,
            attempt_number: if let FileSet::Attempt(number) = set { number } else { 0 },
            checkpoint: matches!(set, FileSet::Checkpoint | FileSet::UnconfirmedCheckpoint),
            unconfirmed: set == FileSet::UnconfirmedCheckpoint,
        }
    }

    /// Fails if some jobs have not ended, or if a pattern has matched nothing.
    pub fn check_complete(&self, unfinished: u32, unmatched: &[&Pattern]) -> Result<(), Failure> {
        let unmatched: Vec<_> = unmatched.iter().map(|pattern| format!("{:?}", pattern.as_str())).collect();
        let message = match unfinished {
            0 if unmatched.is_empty() => return Ok(()),
            0 => format!("no file of {self} matches {}", unmatched.join(", ")),
            1 => {
                format!("the files of {self} are incomplete: 1 job has not ended, and outputs arrive only when it does")
            }
            _ => format!("the files of {self} are incomplete: {unfinished} jobs have not ended"),
        };
        Err(Failure::other(message))
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Job(text) => write!(f, "job {text}"),
            Self::Pipeline(text) => write!(f, "pipeline {text}"),
        }
    }
}

/// Formats a number of files and their size, such as `3 files (1.50 KiB)`.
pub fn files_text(files: u64, bytes: u64) -> String {
    format!("{files} file{} ({})", if files == 1 { "" } else { "s" }, HumanBytes(bytes))
}

/// Formats an error safely for a terminal, since it may contain arbitrary file names.
fn describe(error: &hodei_bundle::Error) -> String {
    error.to_string().lines().map(output::printable).collect::<Vec<_>>().join("\n")
}

/// Runs file operations on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
