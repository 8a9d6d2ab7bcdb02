//! The layout of this node's logs on disk.
//!
//! ```text
//! logs/JOB/ATTEMPT.1.log    a log with a file of its own, and beside it the index of a long one
//! logs/segments/            small logs, from feature level 4 on
//! logs/cache/               logs of other nodes, while they have readers
//! logs/bundles/             the files of jobs
//! ```
//!
//! A log that moves to its own file keeps its last record in the pack files. After a power loss, that record may be
//! longer than the file.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use hodei_common::durable;
use hodei_state::ids::JobId;
use parking_lot::Mutex;

use super::{
    file::{LogFile, LogFileKind, small::SMALL_BYTES},
    frame::{self, FILE_HEADER, LogKey},
    pack_files::PackFiles,
};

/// The first feature level at which small logs share pack files. Earlier releases cannot read them.
pub const PACK_FILES_LEVEL: u32 = 4;
const CACHE: &str = "cache";

/// The directory of logs. Methods that access files are blocking.
pub struct Store {
    dir: PathBuf,
    pub pack_files: PackFiles<LogKey>,
    /// The jobs that may have a directory.
    directories: Mutex<HashSet<JobId>>,
}

/// A snapshot of a store's contents.
pub struct Inventory {
    directories: HashSet<JobId>,
    records: Vec<LogKey>,
}

impl Store {
    /// Removes the caches of earlier processes.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        remove_directory(&dir.join(CACHE))?;
        let pack_files = PackFiles::open(dir.join("segments"))?;
        let directories = Mutex::new(jobs_in(dir)?);
        Ok(Self { dir: dir.to_owned(), pack_files, directories })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn path(&self, key: LogKey) -> PathBuf {
        self.dir.join(key.job.to_string()).join(format!("{}.1.log", key.attempt))
    }

    /// Records that a log gets a file of its own. Does not block.
    pub fn note_file(&self, key: LogKey) {
        self.directories.lock().insert(key.job);
    }

    /// Whether nothing of a log is on the disk. Does not block.
    pub fn lacks(&self, key: LogKey) -> bool {
        !self.directories.lock().contains(&key.job) && !self.pack_files.contains(key)
    }

    /// Opens this node's copy of a log, if there is one. See [`LogFile::open_synced`] for `synced`.
    pub fn existing(&self, key: LogKey, synced: u64) -> io::Result<Option<LogFile>> {
        let path = self.path(key);
        let small = self.pack_files.reader().read(key)?.map(|frames| LogFile::small(path.clone(), key, frames));
        if !path.try_exists()? {
            return Ok(small);
        }

        self.note_file(key);
        let own = LogFile::open_synced(&path, key, LogFileKind::Copy, synced)?;
        match small.filter(|small| small.progress().durable > own.progress().durable) {
            Some(small) => self.remove_file(key).map(|()| Some(small)),
            None => Ok(Some(own)),
        }
    }

    pub fn create_file(&self, key: LogKey) -> io::Result<LogFile> {
        self.note_file(key);
        LogFile::open(&self.path(key), key, LogFileKind::Copy)
    }

    pub fn create_cache(&self, key: LogKey) -> io::Result<LogFile> {
        let name = format!("{}-{}-{:016x}.log", key.job, key.attempt, rand::random::<u64>());
        let path = self.dir.join(CACHE).join(name);
        // On a full disk, the file is created but writing its header fails.
        LogFile::open(&path, key, LogFileKind::Cache).inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// The unverified frames of each log. They are empty or incomplete if the log is absent, large or unreadable.
    pub fn read_small(&self, keys: &[LogKey]) -> Vec<Vec<u8>> {
        let mut pack_reader = self.pack_files.reader();
        let read =
            |key: &LogKey| self.read_small_file(*key).or_else(|| pack_reader.read(*key).ok()?).unwrap_or_default();
        keys.iter().map(read).collect()
    }

    fn read_small_file(&self, key: LogKey) -> Option<Vec<u8>> {
        let may_exist = self.directories.lock().contains(&key.job);
        let file = may_exist.then(|| File::open(self.path(key)))?.ok()?;
        let mut bytes = Vec::new();
        file.take(FILE_HEADER + SMALL_BYTES as u64).read_to_end(&mut bytes).ok()?;
        bytes.strip_prefix(&frame::file_header(key)[..]).map(<[u8]>::to_vec)
    }

    /// Durably removes the copy of a log.
    pub fn discard(&self, key: LogKey) -> io::Result<()> {
        self.remove_file(key)?;
        self.pack_files.write(|| self.pack_files.contains(key).then_some((key, Vec::new())).into_iter().collect())
    }

    fn remove_file(&self, key: LogKey) -> io::Result<()> {
        let path = self.path(key);
        if !path.try_exists()? {
            return Ok(());
        }
        durable::remove(&path.with_extension("index"))?;
        durable::remove(&path)?;
        path.parent().map_or(Ok(()), durable::sync_directory)
    }

    pub fn inventory(&self) -> io::Result<Inventory> {
        let mut directories = jobs_in(&self.dir)?;
        directories.extend(self.directories.lock().iter());
        Ok(Inventory { directories, records: self.pack_files.keys() })
    }

    /// The disk usage of the caches.
    pub fn cached_bytes(&self) -> u64 {
        crate::space::bytes_in(&self.dir.join(CACHE)).unwrap_or_default()
    }

    /// The disk usage of the log files of each job that `counts` selects.
    pub fn bytes_of(&self, counts: impl Fn(JobId) -> bool) -> io::Result<Vec<(JobId, u64)>> {
        let jobs = jobs_in(&self.dir)?.into_iter().filter(|job| counts(*job));
        Ok(jobs.filter_map(|job| Some((job, crate::space::bytes_in(&self.dir.join(job.to_string())).ok()?))).collect())
    }

    /// Deletes each log in `inventory` whose job no longer exists.
    pub fn sweep(&self, mut inventory: Inventory, exists: impl Fn(JobId) -> bool) -> io::Result<()> {
        let remove = |job: JobId| {
            self.directories.lock().remove(&job);
            remove_directory(&self.dir.join(job.to_string()))
        };
        let removed =
            inventory.directories.into_iter().filter(|job| !exists(*job)).map(remove).fold(Ok(()), Result::and);

        inventory.records.retain(|key| !exists(key.job));
        removed.and(self.pack_files.compact(&inventory.records))
    }
}

fn jobs_in(dir: &Path) -> io::Result<HashSet<JobId>> {
    let job = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    fs::read_dir(dir)?.filter_map(|entry| entry.map(job).transpose()).collect()
}

pub fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
