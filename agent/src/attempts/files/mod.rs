//! Transfers the input and output files of jobs.
//!
//! ```text
//! nodes ── download ──► cache, or a batch ── unpack ──► work/<job>/files ── pack ──► scratch file ── upload ──► nodes
//! ```
//!
//! [`inputs`] and [`outputs`] are the two directions. Both use one connection of their own ([`nodes`]), so that
//! heartbeats never wait behind files. Whatever touches the job's directory is a [`task`], and runs as the job's user.
//! The executor decides when they run, and what their [`TransferError`] means for the attempt.
//!
//! Of a large bundle, only the [`parts`] travel that the other side lacks. They wait for their upload on a [`stage`].
//!
//! A [`checkpoint`] travels both ways, and is also uploaded while its job runs.
//!
//! Small bundles need no call: inputs come with `RunJob` into the cache, and outputs leave with the result. A warm
//! process may exchange their files [`inline`].
//!
//! A job with files works in a folder of its private directory. The agent's own files, such as the script and the
//! values, lie beside that folder, so no pattern matches them and no input replaces them.
//!
//! Bundles on this machine are in memory or in scratch files, which have no names. So no job can open them, and no
//! crash leaves them behind.

pub mod cache;
pub mod checkpoint;
mod download;
pub mod inline;
mod inputs;
pub mod nodes;
pub mod outputs;
mod parts;
mod stage;
pub mod task;

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use hodei_proto::v1::{JobFiles, JobSpec};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use self::{cache::Cache, nodes::Nodes};
use crate::{
    host::{blocking_queue::blocking, job_dir::User, reserve::is_full, shortage::is_exhausted},
    process::spawn::Program,
};

/// Transfers the files of all attempts.
pub struct Files {
    pub nodes: Nodes,
    pub cache: Arc<Cache>,
    /// The directory with the jobs' private directories. Scratch files are on its disk.
    pub work: PathBuf,
    /// The helper program that packs and unpacks as another user.
    pub program: Program,
}

/// Where a job's inputs are unpacked.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub private: &'a Path,
    /// The user that unpacks the files; `None` for the agent's own.
    pub user: Option<&'a User>,
    /// The files of a warm process, which no input may overwrite.
    pub kept: &'a [PathBuf],
}

/// Why a transfer failed. The message is shown to the job's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransferError {
    /// The transfer would fail on any worker.
    #[serde(rename = "Refused")]
    #[error("{0}")]
    Permanent(String),
    /// A bundle on this machine cannot be read.
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    NoSpace(String),
    /// No node could hold the bundle.
    #[error("{0}")]
    TooLarge(String),
    #[serde(rename = "Kept")]
    #[error("an input has the name of a file that the warm process keeps")]
    ConflictsWithKeptFile,
    /// Packing the bundle again stages these parts too.
    #[error("the nodes have lost some of the files during the upload")]
    PartsLost,
    /// This machine lacks file descriptors, memory or process ids.
    #[error("{0}")]
    Shortage(String),
    /// The transfer may succeed later, or on another worker.
    #[serde(rename = "Passing")]
    #[error("{0}")]
    Transient(String),
}

impl From<io::Error> for TransferError {
    fn from(error: io::Error) -> Self {
        let message = error.to_string();
        if is_full(&error) {
            Self::NoSpace(message)
        } else if is_exhausted(&error) {
            Self::Shortage(message)
        } else {
            Self::Transient(message)
        }
    }
}

/// The job's file settings; `None` if it has neither inputs nor outputs.
pub fn of(spec: &JobSpec) -> Option<&JobFiles> {
    spec.files.as_ref().filter(|files| has_inputs(spec) || !files.outputs.is_empty())
}

/// Whether the job's directory must be filled before it starts. A checkpoint counts as an input.
pub fn has_inputs(spec: &JobSpec) -> bool {
    let has_any =
        |files: &JobFiles| !files.bundles.is_empty() || !files.inputs.is_empty() || !files.checkpoint.is_empty();
    spec.files.as_ref().is_some_and(has_any)
}

/// Creates an unlinked file on the disk of `dir`. Blocking. Closing a large one blocks too.
fn scratch_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("bundle-{}", uuid::Uuid::now_v7().simple()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// A scratch file that async code may drop: it is closed on a thread that may block.
struct ScratchFile(Option<File>);

impl ScratchFile {
    fn file(&self) -> &File {
        self.0.as_ref().expect("only the drop takes the file")
    }
}

impl From<File> for ScratchFile {
    fn from(file: File) -> Self {
        Self(Some(file))
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        if let (Ok(runtime), Some(file)) = (tokio::runtime::Handle::try_current(), self.0.take()) {
            drop(runtime.spawn_blocking(move || drop(file)));
        }
    }
}

/// Runs blocking work. Dropping the future cancels the token that `work` gets.
async fn cancellable<T: Send + 'static>(work: impl FnOnce(&CancellationToken) -> T + Send + 'static) -> T {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    blocking(move || work(&stop)).await
}

/// Formats a transfer's progress for users.
fn progress(action: &str, done: u64, total: u64) -> String {
    format!("{action}: {} of {} MiB", done >> 20, total.div_ceil(1 << 20))
}
