//! Interfaces to files, clocks, randomness and threads, so that simulations and fault tests run the production code.
//!
//! Storage has an [`Fs`] as type parameter. [`RealFs`] makes plain system calls. Tests use a disk in memory that can
//! lose, tear or refuse unsynced data (`tests/simulated`). [`Clock`] and [`Entropy`] are trait objects, because they
//! are called rarely (for a timestamp, an election or a new segment). Blocking work goes through
//! [`hodei_common::blocking`], and simulations can run the log's threads step by step ([`crate::wal::steps`]).
//!
//! Deliberately missing: append mode, seeking, memory maps, directories inside a store's directory, permissions.

use std::{
    io,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use hodei_common::blocking::spawn_blocking;
use hodei_state::ids::{Millis, Mono};
use tokio::sync::oneshot;

/// Does blocking work outside the async runtime. Fails only if the work panics or the runtime ends.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)
}

/// Delay before retrying to create a file on a full disk.
pub(crate) const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Under CPU contention, a thread with this nice value gets about a tenth of a normal thread's share.
const BACKGROUND_NICENESS: i32 = 10;

/// Runs long background work on a dedicated thread with low priority.
///
/// # Errors
/// If the thread cannot be spawned, or if the work panics.
pub async fn run_at_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("at-leisure".to_owned()).spawn(move || {
        // On Linux, this affects only the calling thread. If it fails, the work runs at normal priority.
        let _ = rustix::process::setpriority_process(None, BACKGROUND_NICENESS);
        // The caller may have been cancelled.
        let _ = sender.send(work());
    })?;

    receiver.await.map_err(|_| io::Error::other("the work panicked"))
}

/// The file system operations that storage needs. [`Fs::sync_dir`] makes names durable, and [`File::sync_data`]
/// contents.
pub trait Fs: Clone + Send + Sync + 'static {
    /// An open file.
    type File: File;
    /// Creates a directory and its parents. All of them are durable on return.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Returns the names of the files in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file, or empties an existing one.
    fn create(&self, path: &Path) -> io::Result<Self::File>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Self::File>;
    /// Renames a file and replaces an existing one.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes all earlier creations, renames and removals in this directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file. Every call has an explicit offset and there is no cursor, so readers can share the writer's handle.
pub trait File: Send + Sync + 'static {
    /// Fills the buffer from this offset. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes the whole buffer at this offset.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the contents durable, with the metadata needed to read them. Never retry after a failure, because the
    /// kernel forgets data that it could not write.
    fn sync_data(&self) -> io::Result<()>;
    /// The length in bytes.
    fn size(&self) -> io::Result<u64>;
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RealFs;

impl Fs for RealFs {
    type File = std::fs::File;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if !dir.is_dir() {
            if !parent.is_dir() {
                self.create_dir_all(parent)?;
            }
            match std::fs::create_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }

        // Sync an existing directory as well: the process that created it may have died before its own sync.
        self.sync_dir(parent)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string().ok());
            }
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Self::File> {
        std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)
    }

    fn open(&self, path: &Path) -> io::Result<Self::File> {
        std::fs::OpenOptions::new().read(true).write(true).open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::File::open(dir)?.sync_all()
    }
}

impl File for std::fs::File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        std::fs::File::sync_data(self)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

pub trait Clock: Send + Sync + 'static {
    /// Monotonic time of this process.
    fn mono(&self) -> Mono;
    /// The wall clock, which may jump.
    fn wall(&self) -> Millis;
}

#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    origin: Instant,
}

impl Default for SystemClock {
    fn default() -> Self {
        Self { origin: Instant::now() }
    }
}

impl Clock for SystemClock {
    fn mono(&self) -> Mono {
        Mono(u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    fn wall(&self) -> Millis {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

pub trait Entropy: Send + Sync + 'static {
    /// The next 64 random bits.
    fn next_u64(&self) -> u64;
}

/// The cryptographic random number generator of the process, seeded by the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn next_u64(&self) -> u64 {
        rand::random()
    }
}
