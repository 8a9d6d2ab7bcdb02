//! The files that go into a job and come out of it.
//!
//! ```text
//! nodes ── download ──► cache, or a batch ── unpack ──► work/<job>/files ── pack ──► scratch file ── upload ──► nodes
//! ```
//!
//! [`inputs`] and [`outputs`] are the two directions. Both use one connection of their own ([`nodes`]), so that heartbeats
//! never wait behind files. Whatever touches the job's directory is a [`task`], and runs as the job's user.
//! The executor decides when they run, and what their [`Trouble`] means for the attempt.
//!
//! Small bundles need no call: inputs come with `RunJob` into the cache, and outputs leave with the result.
//!
//! A job with files works in a folder of its private directory. The agent's own files, such as the script and the values,
//! lie beside that folder, so no pattern matches them and no input replaces them.
//!
//! Bundles on this machine are in memory or in scratch files, which have no names. So no job can open them, and no crash
//! leaves them behind.

pub mod cache;
mod download;
mod inputs;
pub mod nodes;
pub mod outputs;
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

use self::{cache::Cache, nodes::Nodes};
use crate::{host::reserve::is_full, process::spawn::Program};

/// The folder of the private directory in which a job with files works.
pub const FOLDER: &str = "files";

/// Moves the files of all attempts.
pub struct Files {
    pub nodes: Nodes,
    pub cache: Arc<Cache>,
    /// The directory with the jobs' private directories. Scratch files are on its disk.
    pub work: PathBuf,
    /// What is started to pack and unpack as another user.
    pub program: Program,
}

/// Why files have not arrived. The text is for the job's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Trouble {
    /// It would be the same on any worker.
    #[error("{0}")]
    Refused(String),
    /// A bundle on this machine cannot be read.
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    NoSpace(String),
    /// No node could hold the bundle.
    #[error("{0}")]
    TooLarge(String),
    #[error("an input has the name of a file that the warm process keeps")]
    Kept,
    /// It may work later, or on another worker.
    #[error("{0}")]
    Passing(String),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        if is_full(&error) { Self::NoSpace(error.to_string()) } else { Self::Passing(error.to_string()) }
    }
}

/// The files of a job that has any.
#[must_use]
pub fn of(spec: &JobSpec) -> Option<&JobFiles> {
    spec.files.as_ref().filter(|files| has_inputs(spec) || !files.outputs.is_empty())
}

#[must_use]
pub fn has_inputs(spec: &JobSpec) -> bool {
    spec.files.as_ref().is_some_and(|files| !files.bundles.is_empty() || !files.inputs.is_empty())
}

/// A new file without a name, on the disk of `dir`. Blocking, and so is closing a large one.
fn scratch_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("bundle-{}", uuid::Uuid::now_v7().simple()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// A scratch file that async code may drop: it is closed on a thread that may block.
struct Scratch(Option<File>);

impl Scratch {
    fn file(&self) -> &File {
        self.0.as_ref().expect("only the drop takes the file")
    }
}

impl From<File> for Scratch {
    fn from(file: File) -> Self {
        Self(Some(file))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let (Ok(runtime), Some(file)) = (tokio::runtime::Handle::try_current(), self.0.take()) {
            drop(runtime.spawn_blocking(move || drop(file)));
        }
    }
}

/// How far a transfer is, for people.
fn progress(what: &str, done: u64, all: u64) -> String {
    format!("{what}: {} of {} MiB", done >> 20, all.div_ceil(1 << 20))
}
