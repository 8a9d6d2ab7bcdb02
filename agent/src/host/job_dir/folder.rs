//! Makes the folder of a job with files as good as new, because creating and removing directories takes a short job's time.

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
pub struct Folder {
    name: &'static str,
    number: (u64, u64),
    access: [u32; 3],
    size: u64,
    /// Those of `chattr`.
    flags: Option<IFlags>,
}

impl Folder {
    /// `None` if it has extended attributes, such as ACLs: a change of their values would go unnoticed.
    #[must_use]
    pub fn of(private: &Path, name: &'static str) -> Option<Self> {
        Self::read(&open_folder(private, name).ok()?, name)
    }

    fn read(dir: &File, name: &'static str) -> Option<Self> {
        let meta = dir.metadata().ok()?;
        (flistxattr(dir, &mut [0_u8; 0]).unwrap_or(0) == 0).then(|| Self {
            name,
            number: (meta.dev(), meta.ino()),
            access: [meta.mode(), meta.uid(), meta.gid()],
            size: meta.len(),
            flags: ioctl_getflags(dir).ok(),
        })
    }

    /// Empties the folder, and renews its times. Returns whether it is as it was. Leaves alone what was put in its place.
    #[must_use]
    pub fn restore(&self, private: &Path) -> bool {
        let Ok(dir) = open_folder(private, self.name) else { return false };
        let now = SystemTime::now();
        dir.metadata().is_ok_and(|meta| (meta.dev(), meta.ino()) == self.number)
            && removal::empty(&dir).is_ok()
            && dir.set_times(FileTimes::new().set_accessed(now).set_modified(now)).is_ok()
            && Self::read(&dir, self.name).as_ref() == Some(self)
    }
}

fn open_folder(private: &Path, name: &str) -> io::Result<File> {
    open(JobDir::open(private)?.0, name, OFlags::DIRECTORY)
}
