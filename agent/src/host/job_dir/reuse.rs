//! Resets a private directory, so that the next job can reuse it. Creating and removing directories would noticeably
//! slow down short jobs. If a job has touched nothing, a reset costs one `lstat` for each of the two directories.

use std::{
    fs::{File, FileTimes},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::SystemTime,
};

use rustix::fs::{AtFlags, CWD, IFlags, OFlags, flistxattr, ioctl_getflags, unlinkat};

use super::{FOLDER, JobDir, PristineDir, SCRIPT, User, open, removal};

/// The initial state of a private directory and of the job directory in it.
#[derive(Debug)]
pub struct ReusableDir {
    private: DirState,
    folder: DirState,
}

#[derive(Debug)]
struct DirState {
    properties: Properties,
    /// Detects any change since the last reset.
    pristine: PristineDir,
}

/// What a job can change about a directory, besides its entries and timestamps.
#[derive(Debug, PartialEq, Eq)]
struct Properties {
    file_id: (u64, u64),
    access: [u32; 3],
    size: u64,
    /// The inode flags, as set by `chattr`.
    flags: Option<IFlags>,
}

impl ReusableDir {
    /// Records the state of a private directory that was just created.
    pub fn of(private: &Path) -> io::Result<Self> {
        let private = open(CWD, private, OFlags::DIRECTORY)?;
        let folder = open(&private, FOLDER, OFlags::DIRECTORY)?;
        Ok(Self { private: DirState::read(&private, 1)?, folder: DirState::read(&folder, 0)? })
    }

    /// Whether `user` owns the directory. `None` stands for the agent's user.
    pub fn is_owned_by(&self, user: Option<&User>) -> bool {
        self.private.pristine.is_owned_by(user)
    }

    /// Removes the script, and empties the job directory. Returns whether that has brought back the initial state.
    #[must_use]
    pub fn restore(&mut self, private: &Path) -> bool {
        self.restore_private(private).unwrap_or(false) && self.restore_folder(private).unwrap_or(false)
    }

    fn restore_private(&mut self, private: &Path) -> io::Result<bool> {
        if self.private.pristine.is_unchanged(private) {
            return Ok(true);
        }

        let dir = open(CWD, private, OFlags::DIRECTORY)?;
        unlinkat(&dir, SCRIPT, AtFlags::empty())?;
        Ok(self.private.renew(&dir)? && removal::names(dir)?.take(2).count() == 1)
    }

    fn restore_folder(&mut self, private: &Path) -> io::Result<bool> {
        if self.folder.pristine.is_unchanged(&private.join(FOLDER)) {
            return Ok(true);
        }

        let dir = open(JobDir::open(private)?.0, FOLDER, OFlags::DIRECTORY)?;
        let meta = dir.metadata()?;
        let is_replaced = (meta.dev(), meta.ino()) != self.folder.properties.file_id;
        if is_replaced {
            return Ok(false);
        }

        removal::empty(&dir)?;
        let now = SystemTime::now();
        dir.set_times(FileTimes::new().set_accessed(now).set_modified(now))?;
        self.folder.renew(&dir)
    }
}

impl DirState {
    /// `entries` is the number of entries that the directory should have. The next check counts them.
    fn read(dir: &File, entries: usize) -> io::Result<Self> {
        let meta = dir.metadata()?;
        let properties = Properties {
            file_id: (meta.dev(), meta.ino()),
            access: [meta.mode(), meta.uid(), meta.gid()],
            size: meta.len(),
            flags: ioctl_getflags(dir).ok(),
        };

        let attributes = flistxattr(dir, &mut [0_u8; 0]).unwrap_or(0);
        Ok(Self { properties, pristine: PristineDir { inode: meta.into(), attributes, entries, is_settled: false } })
    }

    /// Accepts the new timestamps of a cleaned directory. Returns false if anything else has changed, or if it has
    /// extended attributes, such as ACLs, whose changes would go unnoticed.
    fn renew(&mut self, dir: &File) -> io::Result<bool> {
        let current = Self::read(dir, self.pristine.entries)?;
        let has_attributes = self.pristine.attributes > 0 || current.pristine.attributes > 0;
        if has_attributes || current.properties != self.properties {
            return Ok(false);
        }

        *self = current;
        Ok(true)
    }
}
