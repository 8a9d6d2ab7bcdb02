//! Resets the folder that holds a job's files, so that the next job can reuse it. Creating and removing directories
//! would noticeably slow down short jobs.

use std::{
    fs::{File, FileTimes},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::SystemTime,
};

use rustix::fs::{IFlags, OFlags, flistxattr, ioctl_getflags};

use super::{JobDir, open, removal};

/// The state of a new folder in a private directory.
#[derive(Debug, PartialEq, Eq)]
pub struct PristineFolder {
    name: &'static str,
    file_id: (u64, u64),
    access: [u32; 3],
    size: u64,
    /// The inode flags, as set by `chattr`.
    flags: Option<IFlags>,
}

impl PristineFolder {
    /// Records the folder's state; `None` if it has extended attributes, such as ACLs, whose changes would go
    /// unnoticed.
    #[must_use]
    pub fn of(private: &Path, name: &'static str) -> Option<Self> {
        Self::read(&open_folder(private, name).ok()?, name)
    }

    fn read(dir: &File, name: &'static str) -> Option<Self> {
        let meta = dir.metadata().ok()?;
        let has_xattrs = flistxattr(dir, &mut [0_u8; 0]).unwrap_or(0) != 0;
        (!has_xattrs).then(|| Self {
            name,
            file_id: (meta.dev(), meta.ino()),
            access: [meta.mode(), meta.uid(), meta.gid()],
            size: meta.len(),
            flags: ioctl_getflags(dir).ok(),
        })
    }

    /// Empties the folder and resets its timestamps. Returns whether it is back in the recorded state. Does nothing if
    /// the job has replaced the folder.
    #[must_use]
    pub fn restore(&self, private: &Path) -> bool {
        let Ok(dir) = open_folder(private, self.name) else { return false };
        let now = SystemTime::now();
        dir.metadata().is_ok_and(|meta| (meta.dev(), meta.ino()) == self.file_id)
            && removal::empty(&dir).is_ok()
            && dir.set_times(FileTimes::new().set_accessed(now).set_modified(now)).is_ok()
            && Self::read(&dir, self.name).as_ref() == Some(self)
    }
}

fn open_folder(private: &Path, name: &str) -> io::Result<File> {
    open(JobDir::open(private)?.0, name, OFlags::DIRECTORY)
}
