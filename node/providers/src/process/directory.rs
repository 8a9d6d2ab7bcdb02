//! The directories of workers.
//!
//! | file | what it is |
//! | --- | --- |
//! | `worker.json` | the worker's owner ([`Record`]) |
//! | `output` | the agent's output; locked while any process of the worker is alive |
//! | `started` | a marker, written just before the agent is started |
//! | `exit` | the agent's exit code |
//! | `data/` | the agent's data directory |
//!
//! A directory is created under a temporary name and then renamed, so it never exists without its record. It is also
//! renamed before it is removed. Nothing here is synced: if the machine loses power, the workers are gone too.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use super::io_failure;
use crate::{Exit, Failure, FailureKind, ObservedWorker, Owner, Phase, factory::refused, worker_name};

const RECORD: &str = "worker.json";
const STARTED: &str = "started";
const OUTPUT: &str = "output";
/// The file with the agent's exit code. The wrapper shell in [`super::start`] writes it.
const EXIT: &str = "exit";
const DATA: &str = "data";
/// The name prefix of directories that are being created.
const STAGING_PREFIX: &str = ".new-";
/// The name prefix of directories that are being removed.
const TRASH_PREFIX: &str = ".gone-";
/// An incomplete directory that is older than this was left by a node that died.
const STALE_DIRECTORY_AGE: Duration = Duration::from_secs(60);
/// An agent's output is truncated to [`KEPT_OUTPUT_BYTES`] once it exceeds this size.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// How much of the end of the output is kept and shown.
const KEPT_OUTPUT_BYTES: u64 = 64 << 10;
/// The exit code that is reported if none was recorded, because the shell was killed too or the machine restarted.
const KILLED_EXIT_CODE: i64 = 137;

#[derive(Clone, Debug)]
pub(crate) struct WorkerDirectories {
    pub(crate) owner: Owner,
    pub(crate) directory: PathBuf,
}

#[derive(Debug)]
pub(crate) struct WorkerDirectory {
    pub(crate) path: PathBuf,
    pub(crate) record: Record,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    cluster: String,
    provider: String,
    pub(crate) worker: String,
    /// The engine id: the worker's name and creation time, which together are unique.
    pub(crate) id: String,
}

impl WorkerDirectories {
    /// Creates a worker's directory unless it exists. Returns the directory, and whether this call created it.
    pub(crate) fn create(&self, worker: &str) -> Result<(WorkerDirectory, bool), Failure> {
        loop {
            if let Some(directory) = self.named(worker)? {
                return Ok((directory, false));
            }

            let name = worker_name(worker);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            let id = format!("{name}.{now:x}");
            let record = Record {
                cluster: self.owner.cluster.clone(),
                provider: self.owner.provider.clone(),
                worker: worker.to_owned(),
                id,
            };

            // Fill the directory under a temporary name, so that it never appears without its record.
            let staging = self.directory.join(format!("{STAGING_PREFIX}{}", record.id));
            let created = populate(&staging, &record).and_then(|()| fs::rename(&staging, self.directory.join(name)));
            if let Err(error) = created {
                let _ = fs::remove_dir_all(&staging);
                // `DirectoryNotEmpty` means that a concurrent call has created the directory first.
                if error.kind() != io::ErrorKind::DirectoryNotEmpty {
                    return Err(io_failure(&staging, &error));
                }
            }

            // The record shows which call has won. If the directory has already been removed again, retry.
            if let Some(directory) = self.named(worker)? {
                let is_new = directory.record.id == record.id;
                return Ok((directory, is_new));
            }
        }
    }

    /// A worker's directory, if it exists. Fails if the directory belongs to another owner.
    pub(crate) fn named(&self, worker: &str) -> Result<Option<WorkerDirectory>, Failure> {
        let name = worker_name(worker);
        if name.contains('/') {
            return Err(refused(format!("invalid worker id {worker}")));
        }
        self.check_owner(WorkerDirectory::read(self.directory.join(name))?)
    }

    /// The directory of the worker with this engine id.
    pub(crate) fn with_id(&self, id: &str) -> Result<Option<WorkerDirectory>, Failure> {
        self.check_owner(self.all()?.into_iter().find(|directory| directory.record.id == id))
    }

    /// The directories of all owners.
    pub(crate) fn all(&self) -> Result<Vec<WorkerDirectory>, Failure> {
        let mut all = Vec::new();
        for entry in self.entries()? {
            if !entry.to_string_lossy().starts_with('.') {
                all.extend(WorkerDirectory::read(self.directory.join(entry))?);
            }
        }
        Ok(all)
    }

    fn entries(&self) -> Result<Vec<std::ffi::OsString>, Failure> {
        match fs::read_dir(&self.directory) {
            Ok(entries) => Ok(entries.flatten().map(|entry| entry.file_name()).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(io_failure(&self.directory, &error)),
        }
    }

    pub(crate) fn owns(&self, directory: &WorkerDirectory) -> bool {
        directory.record.cluster == self.owner.cluster && directory.record.provider == self.owner.provider
    }

    fn check_owner(&self, directory: Option<WorkerDirectory>) -> Result<Option<WorkerDirectory>, Failure> {
        match directory {
            Some(other) if !self.owns(&other) => {
                let message = format!("{} does not belong to this provider of this cluster", other.path.display());
                Err(Failure::new(FailureKind::NotAllowed, message))
            }
            directory => Ok(directory),
        }
    }

    /// Removes a directory. All of the worker's processes must have exited, and the caller must hold the lock.
    pub(crate) fn remove(&self, directory: &WorkerDirectory) -> Result<(), Failure> {
        let trash = self.directory.join(format!("{TRASH_PREFIX}{}", directory.record.id));
        match fs::rename(&directory.path, &trash).and_then(|()| remove_all(&trash)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_failure(&directory.path, &error)),
            _ => Ok(()),
        }
    }

    /// Removes the leftovers of a node that died while it created or removed a worker.
    pub(crate) fn clean(&self) {
        let is_old = |path: &Path| {
            let changed = path.metadata().and_then(|directory| directory.modified());
            changed.is_ok_and(|changed| changed.elapsed().is_ok_and(|age| age > STALE_DIRECTORY_AGE))
        };

        for name in self.entries().unwrap_or_default() {
            let path = self.directory.join(&name);
            let name = name.to_string_lossy();
            if name.starts_with(TRASH_PREFIX) || (name.starts_with(STAGING_PREFIX) && is_old(&path)) {
                let _ = remove_all(&path);
            }
        }
    }
}

fn populate(new: &Path, record: &Record) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(new)?;
    fs::write(new.join(OUTPUT), "")?;
    fs::write(new.join(RECORD), serde_json::to_vec(record)?)
}

/// Removes a directory tree, even if a job has made parts of it read-only, as some package managers do.
fn remove_all(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make_writable(path)?;
            fs::remove_dir_all(path)
        }
        removed => removed,
    }
}

/// Makes a directory and its subdirectories writable for their owner.
fn make_writable(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            make_writable(&entry.path())?;
        }
    }
    Ok(())
}

impl WorkerDirectory {
    fn read(path: PathBuf) -> Result<Option<Self>, Failure> {
        match fs::read(path.join(RECORD)) {
            Ok(record) => {
                let record = serde_json::from_slice(&record).map_err(|error| io_failure(&path, &error.into()))?;
                Ok(Some(Self { path, record }))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_failure(&path, &error)),
        }
    }

    /// The file that the worker's processes write to and keep locked.
    pub(crate) fn output(&self) -> PathBuf {
        self.path.join(OUTPUT)
    }

    /// The agent's data directory, which the agent creates.
    pub(crate) fn data(&self) -> PathBuf {
        self.path.join(DATA)
    }

    /// Locks the output file, or returns `None` if it is already locked. The lock is released when all duplicates of
    /// the descriptor are closed, including those that other processes have inherited.
    pub(crate) fn lock(&self) -> Result<Option<File>, Failure> {
        self.try_lock(File::try_lock)
    }

    /// Whether a process of the worker is alive, or another call is about to start one.
    pub(crate) fn is_locked(&self) -> Result<bool, Failure> {
        // If this check took an exclusive lock, a concurrent check could mistake that lock for a live worker's.
        Ok(self.try_lock(File::try_lock_shared)?.is_none())
    }

    fn try_lock(&self, lock: fn(&File) -> Result<(), TryLockError>) -> Result<Option<File>, Failure> {
        let path = self.output();
        let file = self.open_output().map_err(|error| io_failure(&path, &error))?;
        match lock(&file) {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(io_failure(&path, &error)),
        }
    }

    /// Sets the marker before the agent is started, or clears it if starting has failed.
    pub(crate) fn set_started(&self, started: bool) -> io::Result<()> {
        let path = self.path.join(STARTED);
        if started { fs::write(path, "") } else { fs::remove_file(path) }
    }

    pub(crate) fn observe(&self) -> Result<ObservedWorker, Failure> {
        let (phase, message) = if !self.path.join(STARTED).exists() {
            (Phase::Created, String::new())
        } else if self.is_locked()? {
            self.truncate_output();
            (Phase::Running, String::new())
        } else {
            let exit_code = fs::read_to_string(self.path.join(EXIT)).ok().and_then(|code| code.trim().parse().ok());
            let message = match exit_code {
                Some(0) => String::new(),
                Some(_) => self.tail(1).pop().unwrap_or_default(),
                None => "it was killed, or the machine has restarted".to_owned(),
            };
            (Phase::Exited(Exit { code: exit_code.unwrap_or(KILLED_EXIT_CODE), out_of_memory: false }), message)
        };
        Ok(ObservedWorker { id: self.record.id.clone(), worker: self.record.worker.clone(), phase, message })
    }

    fn open_output(&self) -> io::Result<File> {
        File::options().read(true).append(true).open(self.output())
    }

    pub(crate) fn tail(&self, lines: u32) -> Vec<String> {
        let Ok(end) = self.open_output().and_then(|mut output| read_tail(&mut output)) else { return Vec::new() };
        let text = String::from_utf8_lossy(&end);
        let mut last: Vec<String> = text.lines().rev().take(lines as usize).map(str::to_owned).collect();
        last.reverse();
        last
    }

    /// Discards old output. The agent writes in append mode, so it continues at the new end of the file.
    fn truncate_output(&self) {
        let truncate = || {
            let mut output = self.open_output()?;
            if output.metadata()?.len() > MAX_OUTPUT_BYTES {
                let end = read_tail(&mut output)?;
                output.set_len(0)?;
                output.write_all(&end)?;
            }
            io::Result::Ok(())
        };
        if let Err(error) = truncate() {
            tracing::debug!(worker = self.record.worker, %error, "cannot truncate the agent's output");
        }
    }
}

/// The last [`KEPT_OUTPUT_BYTES`] bytes, from the start of a line.
fn read_tail(file: &mut File) -> io::Result<Vec<u8>> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(KEPT_OUTPUT_BYTES)))?;
    let mut end = Vec::new();
    file.take(KEPT_OUTPUT_BYTES).read_to_end(&mut end)?;

    if length > KEPT_OUTPUT_BYTES
        && let Some(line) = end.iter().position(|byte| *byte == b'\n')
    {
        end.drain(..=line);
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made() -> (tempfile::TempDir, WorkerDirectories, WorkerDirectory) {
        let base = tempfile::tempdir().unwrap();
        let owner = Owner { cluster: "c".to_owned(), provider: "p".to_owned() };
        let directories = WorkerDirectories { owner, directory: base.path().join("workers") };
        let (directory, is_new) = directories.create("w").unwrap();
        assert!(is_new && !directories.create("w").unwrap().1);
        (base, directories, directory)
    }

    #[test]
    fn long_output_is_cut_at_a_line() {
        let (_base, _, directory) = made();
        let mut agent = directory.open_output().unwrap();
        for number in 0..200_000 {
            writeln!(agent, "line {number}").unwrap();
        }
        directory.truncate_output();
        writeln!(agent, "more").unwrap();
        assert!(agent.metadata().unwrap().len() <= KEPT_OUTPUT_BYTES + 5);
        assert_eq!(directory.tail(2), ["line 199999", "more"]);
        let first = directory.tail(u32::MAX).remove(0);
        assert!(first.starts_with("line 1") && first.len() == "line 199999".len(), "{first}");
    }

    #[test]
    fn what_dead_nodes_have_left_is_removed() {
        let (_base, directories, directory) = made();
        let [trash, stale, new] = [".gone-x", ".new-x", ".new-y"].map(|name| directories.directory.join(name));
        for path in [&trash, &stale, &new] {
            fs::create_dir_all(path.join("a/b")).unwrap();
            fs::set_permissions(path.join("a"), fs::Permissions::from_mode(0o500)).unwrap();
        }
        File::open(&stale).unwrap().set_modified(SystemTime::now() - 2 * STALE_DIRECTORY_AGE).unwrap();
        directories.clean();
        assert_eq!([&trash, &stale, &new, &directory.path].map(|path| path.exists()), [false, false, true, true]);
        // Otherwise only root could delete the test's directory.
        fs::set_permissions(new.join("a"), fs::Permissions::from_mode(0o700)).unwrap();
    }

    #[test]
    fn an_id_is_no_path() {
        let (_base, directories, _) = made();
        assert_eq!(directories.named("x/../../y").unwrap_err().kind, FailureKind::Refused);
        assert!(directories.with_id("../workers").unwrap().is_none());
    }
}
