//! Works on a job's checkpoint directories, as the job's user. This always takes a [helper] process, because the files
//! could use up the agent's file descriptors.

use std::{
    fs::File,
    io::{self, BufWriter, Seek as _, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use hodei_bundle::{Error, OpenedDir, OpenedEntry, Snapshot, parts::MAX_WHOLE_BYTES};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{activity::Activity, capture::Capture, directories::Directories, schedule::Demand};
use crate::{
    attempts::files::{
        TransferError, cancellable,
        stage::{SentParts, Space},
    },
    host::{
        clock::BootTime,
        disk::{self, memory_file},
        job_dir::User,
        socket::Socket,
    },
    process::spawn::{Program, helper},
    store::checkpoint::{CheckpointDir, Fingerprint},
};

/// The command that starts this binary as the helper.
pub const COMMAND: &str = "checkpoint-files";

/// Runs tasks on the checkpoint directories of one attempt.
#[derive(Clone)]
pub(super) struct Helper {
    private: PathBuf,
    paths: Vec<String>,
    user: Option<User>,
    program: Program,
}

/// Whether the job has processes, which may write to the directories.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Processes {
    Running,
    Absent,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Action {
    /// Creates the directories that are missing.
    Create,
    /// Leaves the directories empty.
    Clear,
    /// Notes the inputs, so that a checkpoint of the whole directory holds only their changes.
    RecordInputs,
    /// See [`super::inputs`].
    MoveInputsAside,
    MoveInputsBack,
    /// Adds an observation to the activity, and writes that to the task's file.
    Inspect(Processes, Activity),
    /// Writes a bundle of what a job has left to the task's file.
    Pack(Target),
    /// The same for a running job. The task comes with a [pause](crate::watchdog::checkpoint::pause).
    Capture(Target, Activity, Demand),
}

/// How a checkpoint is packed.
#[derive(Serialize, Deserialize)]
pub(super) struct Target {
    pub space: Space,
    /// `None` if the cluster takes no parts.
    pub sent: Option<SentParts>,
}

/// What the task's file has after packing.
#[derive(Serialize, Deserialize)]
pub(super) enum Packed {
    Whole {
        digest: String,
        size: u64,
    },
    /// [Staged](crate::attempts::files::stage) parts, with the offset of their description.
    Parts(u64),
}

#[derive(Serialize, Deserialize)]
struct Task {
    private: PathBuf,
    paths: Vec<String>,
    action: Action,
}

/// What a task has found.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Content {
    pub fingerprint: Fingerprint,
    /// The number of files and links.
    pub files: u64,
    pub bytes: u64,
    /// A link whose target is not in the directories.
    pub dangling_link: Option<String>,
    /// After packing.
    pub bundle: Option<Packed>,
    /// After a capture.
    pub instant: Option<Instant>,
}

/// The instant at which a running job had the captured content.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Instant {
    pub at: BootTime,
    pub was_quiet: bool,
}

/// Why content cannot be saved. The message is shown to the job's owner.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(super) enum SaveError {
    /// The job is working on the directories. That is normal, unless it lasts.
    #[error("{0}")]
    Busy(String),
    #[error(transparent)]
    Failed(#[from] TransferError),
}

impl From<io::Error> for SaveError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl Helper {
    pub fn new(private: &Path, dir: &CheckpointDir, program: &Program) -> Self {
        Self { private: private.to_owned(), paths: dir.paths(), user: dir.user.clone(), program: program.clone() }
    }

    pub fn private(&self) -> &Path {
        &self.private
    }

    /// Carries out an action that writes no file. Dropping the future cancels it.
    pub async fn run(&self, action: Action) -> Result<(), SaveError> {
        self.run_in_memory(action, |_, _| Ok(())).await
    }

    /// Returns the content, and `activity` with this observation. Dropping the future cancels it.
    pub async fn inspect(&self, processes: Processes, activity: Activity) -> Result<(Content, Activity), SaveError> {
        let read = |content, file: &File| Ok((content, serde_json::from_slice(&disk::read_all(file)?)?));
        self.run_in_memory(Action::Inspect(processes, activity), read).await
    }

    async fn run_in_memory<T: Send + 'static>(
        &self,
        action: Action,
        read: impl FnOnce(Content, &File) -> io::Result<T> + Send + 'static,
    ) -> Result<T, SaveError> {
        let helper = self.clone();
        cancellable(move |stop| {
            let file = memory_file(c"hodei-checkpoint", &[])?;
            let content = helper.run_with(action, &file, None, stop)?;
            Ok(read(content, &file)?)
        })
        .await
    }

    /// Blocking.
    pub fn run_with(
        &self,
        action: Action,
        file: &File,
        pause: Option<Socket>,
        stop: &CancellationToken,
    ) -> Result<Content, SaveError> {
        let task = Task { private: self.private.clone(), paths: self.paths.clone(), action };
        let answer = helper::run((&self.program, COMMAND), self.user.as_ref(), &task, (file, pause), stop)?;
        answer.map_err(|status| io::Error::other(format!("the checkpoint helper exited unexpectedly ({status})")))?
    }
}

pub fn main() -> ExitCode {
    helper::main(|task: Task, file, pause| task.run(&file, pause), |message| TransferError::Permanent(message).into())
}

impl Task {
    fn run(self, file: &File, pause: Option<Socket>) -> Result<Content, SaveError> {
        let directories = Directories::new(&self.private, &self.paths)?;
        match self.action {
            Action::Create => directories.create().map(|()| Content::default()),
            Action::Clear => directories.clear().map(|()| Content::default()),
            Action::RecordInputs => directories.record_inputs(&self.private).map(|()| Content::default()),
            Action::MoveInputsAside => {
                Ok(directories.inputs(&self.private).move_aside().map(|()| Content::default())?)
            }
            Action::MoveInputsBack => Ok(directories.inputs(&self.private).move_back().map(|()| Content::default())?),
            Action::Inspect(processes, activity) => inspect(&directories, processes, activity, file),
            Action::Pack(target) => {
                let opened = directories.open()?;
                let packed = target.pack(&opened, file, &|_| None).map_err(|error| directories.classify(&error))?;
                Ok(Content { bundle: Some(packed), ..directories.describe(&opened, &Activity::default()) })
            }
            Action::Capture(target, activity, demand) => {
                Capture::new(&directories, &self.private, activity, demand, target, pause).pack(file)
            }
        }
    }
}

impl Target {
    /// Replaces the content of `file`.
    pub fn pack<'a>(
        &self,
        opened: &OpenedDir,
        mut file: &File,
        snapshot_of: &'a dyn Fn(OpenedEntry<'_>) -> Option<Snapshot<'a>>,
    ) -> Result<Packed, Error> {
        file.set_len(0)?;
        file.rewind()?;

        if let Some(sent) = self.sent.as_ref().filter(|_| opened.selection().bytes() > MAX_WHOLE_BYTES) {
            // The agent stops a helper by killing it.
            let stop = CancellationToken::new();
            let staged_at =
                sent.stage(file, self.space.bytes, &stop, |cache, sink| opened.pack_parts(cache, sink, snapshot_of));
            return staged_at.map(Packed::Parts);
        }

        let summary = opened.pack(&mut LimitedWriter { file, remaining: self.space.bytes }, snapshot_of)?;
        Ok(Packed::Whole { digest: summary.digest.to_string(), size: summary.size })
    }
}

fn inspect(
    directories: &Directories,
    processes: Processes,
    mut activity: Activity,
    file: &File,
) -> Result<Content, SaveError> {
    let opened = directories.open()?;
    let entries = match processes {
        Processes::Running => directories.list_patiently(&opened)?,
        Processes::Absent => directories.list(&opened, processes)?,
    };
    activity.observe(entries, BootTime::now());

    let mut out = BufWriter::new(file);
    serde_json::to_writer(&mut out, &activity).map_err(io::Error::from)?;
    out.flush()?;
    Ok(directories.describe(&opened, &activity))
}

/// Fails like a full disk before the disk is really full, so that the job can still write.
struct LimitedWriter<'a> {
    file: &'a File,
    remaining: u64,
}

impl Write for LimitedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.remaining = self.remaining.checked_sub(bytes.len() as u64).ok_or(io::ErrorKind::StorageFull)?;
        self.file.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::job_dir::FOLDER;

    #[test]
    fn a_checkpoint_that_exceeds_its_space_fails_as_a_whole() {
        let private = tempfile::tempdir().unwrap();
        let dir = private.path().join(FOLDER).join("ckpt");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("model"), "weights").unwrap();

        let action = Action::Pack(Target { space: Space { bytes: 10, is_on_disk: true }, sent: None });
        let task = Task { private: private.path().to_owned(), paths: vec!["ckpt".into()], action };
        let error = task.run(&tempfile::tempfile().unwrap(), None).err().unwrap();
        assert_eq!(error.to_string(), "ckpt cannot be packed, because the worker's disk is too full");
    }
}
