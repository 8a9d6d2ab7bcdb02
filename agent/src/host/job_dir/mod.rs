//! All access to paths that a job could write. The rule: **the agent never follows such a path with its own rights.**
//! It may be root, and any process of the job's user can change the job's files at any moment, also before and after
//! the job.
//!
//! - In a private directory, the agent opens one name at a time, relative to a descriptor, and follows no symlink:
//!   [`JobDir`], [`remove`].
//! - It accesses the paths that a job names only [`as_user`].
//! - Inputs and outputs are moved by a [process of the job's user](crate::process::spawn::helper).
//! - A directory is reused only for the same user, and only if it is back in a recorded state: [`ReusableDir`],
//!   [`Snapshot`].
//! - A job decides the mode of its directories, so an isolating agent puts them behind a [gate].
//!
//! No other user can write to the rest of the [data directory](crate::store::data_dir). Everything here is blocking.

pub mod gate;
mod removal;
mod reuse;
pub mod size;
mod snapshot;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::{
        fd::{AsFd, AsRawFd as _},
        unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown},
    },
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use nix::{
    errno::Errno,
    libc,
    sys::{prctl, signal::kill},
    unistd::{Gid, geteuid, getgroups, getpid, getppid, setfsgid, setfsuid},
};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, fchmod, llistxattr, mkdirat, openat, renameat, unlinkat};
use serde::{Deserialize, Serialize};

pub use self::{removal::remove, reuse::ReusableDir, snapshot::Snapshot};
use super::disk;

/// The job directory (`$HODEI_JOB_DIR`): the subdirectory of the private directory that holds only the job's own files.
pub const FOLDER: &str = "files";
/// The job's script in the private directory.
pub const SCRIPT: &str = ".hodei-script";
/// Several times the longest tick of the clock that Linux uses for file timestamps.
const MAX_CLOCK_TICK: Duration = Duration::from_millis(50);

/// The user that a process runs as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: libc::uid_t,
    pub gid: libc::gid_t,
    /// Supplementary groups.
    pub groups: Vec<libc::gid_t>,
}

/// Who can reach the files in a private directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Owner,
    /// For a job that has a container to itself. It may start a database or a web server as another user of the image.
    AllUsers,
}

impl Access {
    fn mode(self) -> u32 {
        match self {
            Self::Owner => 0o700,
            Self::AllUsers => 0o711,
        }
    }
}

/// An open private directory.
pub struct JobDir(File);

impl JobDir {
    /// Creates a job's private directory with [`FOLDER`] in it. If the path's parent is a per-user [`gate`] directory,
    /// creates that too. Ownership passes to `user` last, so that the user cannot interfere.
    pub fn create(path: &Path, user: Option<&User>, access: Access) -> io::Result<()> {
        if path.parent().is_some_and(gate::is_gate) {
            gate::create(work_dir_of(path), user)?;
        }

        let create = || DirBuilder::new().mode(access.mode()).create(path);
        create().or_else(|error| match path.parent() {
            Some(work) if error.kind() == io::ErrorKind::NotFound => {
                disk::create_dir(work, 0o711).and_then(|()| create())
            }
            _ => Err(error),
        })?;

        let dir = open(CWD, path, OFlags::DIRECTORY)?;
        mkdirat(&dir, FOLDER, Mode::from_raw_mode(0o777))?;
        if user.is_some() {
            set_owner(&open(&dir, FOLDER, OFlags::DIRECTORY)?, user)?;
        }
        set_owner(&dir, user)
    }

    pub fn open(path: &Path) -> io::Result<Self> {
        open(CWD, path, OFlags::PATH | OFlags::DIRECTORY).map(Self)
    }

    /// Removes a private directory in which the job has left nothing. This takes a third of the system calls of
    /// [`remove`], which must follow if it fails.
    pub fn remove_unused(path: &Path) -> io::Result<()> {
        let Self(dir) = Self::open(path)?;
        unlinkat(&dir, FOLDER, AtFlags::REMOVEDIR)?;
        let _ = unlinkat(&dir, SCRIPT, AtFlags::empty());
        fs::remove_dir(path)
    }

    /// Creates an executable file that `user` owns. Fails if the name exists.
    pub fn write_new(&self, name: &str, content: &[u8], user: Option<&User>) -> io::Result<()> {
        let mut file = open(&self.0, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        file.write_all(content)?;
        set_owner(&file, user)
    }

    /// Atomically creates or replaces a file that the job can read.
    pub fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let temporary = format!("{name}.new");
        let _ = unlinkat(&self.0, &temporary, AtFlags::empty());

        let mut file = open(&self.0, &temporary, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        file.write_all(content)?;
        fchmod(&file, Mode::from_raw_mode(0o644))?;
        Ok(renameat(&self.0, &temporary, &self.0, name)?)
    }

    /// Opens a regular file for reading.
    pub fn file(&self, name: &str) -> io::Result<File> {
        let entry = self.entry(name, fs::FileType::is_file, libc::S_IROTH)?;
        // The job could stall a blocking open with a file lease (`F_SETLEASE`).
        Ok(rustix::fs::open(entry.path(), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    /// Finds a socket to connect to.
    pub fn socket(&self, name: &str) -> io::Result<Entry> {
        self.entry(name, std::os::unix::fs::FileTypeExt::is_socket, 0)
    }

    /// Opens the entry `name` if it has the expected file type, and either belongs to the job's user or has the mode
    /// bit `public`. That bit admits files that a job's container writes as root.
    ///
    /// The owner check keeps a job from reading another user's file through a hard link. Checking the link count is not
    /// enough, because the job could remove the link once the agent has opened it.
    fn entry(&self, name: &str, is_kind: fn(&fs::FileType) -> bool, public: u32) -> io::Result<Entry> {
        let entry = open(&self.0, name, OFlags::PATH)?;
        let meta = entry.metadata()?;
        let user = self.0.metadata()?.uid();

        if !is_kind(&meta.file_type()) || meta.nlink() != 1 {
            return Err(io::Error::other("it is not a plain file"));
        }
        let is_allowed = meta.uid() == user || meta.mode() & public != 0 || user == geteuid().as_raw();
        if !is_allowed {
            return Err(io::Error::other("it belongs to another user"));
        }
        Ok(Entry(entry))
    }
}

/// The `work` directory that contains a job's private directory, skipping a per-user [`gate`] directory in between.
pub fn work_dir_of(private: &Path) -> &Path {
    private.ancestors().skip(1).find(|dir| !gate::is_gate(dir)).expect("private directories are in the data directory")
}

/// An `O_PATH` descriptor, which refers to a file without opening it for I/O.
pub struct Entry(File);

impl Entry {
    /// A path to this file that survives renames and replacements. It is valid as long as `self` exists.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

fn open(parent: impl AsFd, name: impl AsRef<Path>, flags: OFlags) -> io::Result<File> {
    Ok(openat(parent, name.as_ref(), flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RWXU)?.into())
}

fn set_owner(file: &File, user: Option<&User>) -> io::Result<()> {
    user.map_or(Ok(()), |user| fchown(file, Some(user.uid), Some(user.gid)))
}

/// The state of a new directory, for detecting later changes. The ctime alone would miss a change in the same clock
/// tick.
#[derive(Debug, PartialEq, Eq)]
pub struct PristineDir {
    inode: Inode,
    /// The length of the list of extended attributes, which include ACLs.
    attributes: usize,
    entries: usize,
    /// Whether comparing the inode's metadata is now enough to detect a change. Set once a full check has passed after
    /// the clock has moved beyond the recorded ctime, because any later change gets a different ctime.
    is_settled: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Inode {
    changed: (i64, i64),
    access: [u32; 3],
}

impl From<fs::Metadata> for Inode {
    fn from(meta: fs::Metadata) -> Self {
        Self { changed: (meta.ctime(), meta.ctime_nsec()), access: [meta.mode(), meta.uid(), meta.gid()] }
    }
}

impl PristineDir {
    /// `None` unless `path` is a directory with exactly `entries` entries.
    pub fn of(path: &Path, entries: usize) -> Option<Self> {
        let dir = open(CWD, path, OFlags::DIRECTORY).ok()?;
        let inode = dir.metadata().ok()?.into();
        let attributes = llistxattr(path, &mut [0_u8; 0]).unwrap_or(0);
        let found = removal::names(dir).ok()?.take(entries + 1).count();
        (found == entries).then_some(Self { inode, attributes, entries, is_settled: false })
    }

    /// Whether the directory is still in this state.
    pub fn is_unchanged(&mut self, path: &Path) -> bool {
        if self.is_settled {
            return fs::symlink_metadata(path).is_ok_and(|meta| self.inode == meta.into());
        }

        let (seconds, nanos) = self.inode.changed;
        let changed = UNIX_EPOCH + Duration::new(seconds.unsigned_abs(), nanos as u32);
        // A ctime without nanoseconds suggests a file system whose timestamps advance only in whole seconds.
        let is_past_tick = nanos != 0 && changed.elapsed().is_ok_and(|age| age > MAX_CLOCK_TICK);

        let holds = Self::of(path, self.entries).as_ref() == Some(self);
        self.is_settled = holds && is_past_tick;
        holds
    }

    /// Whether `user` owns the directory. `None` stands for the agent's user.
    pub fn is_owned_by(&self, user: Option<&User>) -> bool {
        let [_, uid, gid] = self.inode.access;
        user.map_or_else(|| uid == geteuid().as_raw(), |user| (uid, gid) == (user.uid, user.gid))
    }
}

/// Runs `action` with the file permissions of `user`, in this thread only. The user gains no right to signal or trace
/// the thread.
pub fn as_user<T>(user: Option<&User>, action: impl FnOnce() -> T) -> io::Result<T> {
    let Some(user) = user else { return Ok(action()) };
    let parent = getppid();
    let death_signal = prctl::get_pdeathsig().unwrap_or_default();
    let groups: Vec<_> = getgroups()?.into_iter().map(Gid::as_raw).collect();
    set_thread_groups(&user.groups)?;
    let own_gid = setfsgid(user.gid.into());
    let own_uid = setfsuid(user.uid.into());

    // `setfsgid` and `setfsuid` report no errors, and only return the previous id. So call them a second time, and
    // check that the previous ids are now those of `user`.
    let has_changed = (setfsgid(user.gid.into()), setfsuid(user.uid.into())) == (user.gid.into(), user.uid.into());
    let result = has_changed.then(action);

    setfsuid(own_uid);
    setfsgid(own_gid);

    // A change of ids clears the parent-death signal, with which `hodei-node dev` stops its agent.
    if let Some(signal) = death_signal {
        prctl::set_pdeathsig(signal)?;
        if getppid() != parent {
            kill(getpid(), signal)?;
        }
    }

    // In a user namespace, the agent's own groups may be unmapped and cannot be restored. Root does not need them.
    set_thread_groups(&groups).or_else(|_| set_thread_groups(&[]))?;
    Ok(result.ok_or(Errno::EPERM)?)
}

pub fn set_thread_groups(groups: &[libc::gid_t]) -> nix::Result<()> {
    // SAFETY: the kernel only reads the slice.
    #[expect(unsafe_code, reason = "the C library's function changes all threads")]
    let result = unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) };
    Errno::result(result).map(drop)
}
