//! Brings a private directory back to an earlier state, by removing what was added since. So the attempts of a warm
//! process need not unpack the same inputs again. The paths in `kept`, relative to the directory, are neither opened
//! nor removed.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::{AsFd as _, BorrowedFd},
    path::{Path, PathBuf},
};

use nix::{
    fcntl::AtFlags,
    libc::{S_IFDIR, S_IFMT},
    sys::stat::{FileStat, fstat, fstatat},
};
use rustix::fs::{CWD, OFlags};

use super::{open, removal};

/// These limits bound stack and memory usage.
const MAX_DEPTH: usize = 32;
const MAX_ENTRIES: usize = 100_000;

/// The state of a file, or of a directory tree.
#[derive(Debug)]
pub struct Snapshot {
    inode: Inode,
    entries: BTreeMap<PathBuf, Snapshot>,
}

#[derive(Debug, PartialEq, Eq)]
struct Inode {
    file_id: (u64, u64),
    access: [u32; 3],
    /// The size and the timestamps; `None` for a directory. An unpacked file has an old mtime, so a write is detected
    /// even within the same clock tick.
    content: Option<[i64; 5]>,
}

impl From<FileStat> for Inode {
    fn from(stat: FileStat) -> Self {
        let is_dir = stat.st_mode & S_IFMT == S_IFDIR;
        let content = [stat.st_size, stat.st_mtime, stat.st_mtime_nsec, stat.st_ctime, stat.st_ctime_nsec];
        Self {
            file_id: (stat.st_dev, stat.st_ino),
            access: [stat.st_mode, stat.st_uid, stat.st_gid],
            content: (!is_dir).then_some(content),
        }
    }
}

impl Snapshot {
    /// Fails if the tree is too large or too deep.
    pub fn take(path: &Path, kept: &[PathBuf]) -> io::Result<Self> {
        Self::of(&open(CWD, path, OFlags::PATH)?, kept, 0, &mut 0)
    }

    fn of(handle: &File, kept: &[PathBuf], depth: usize, count: &mut usize) -> io::Result<Self> {
        *count += 1;
        if depth > MAX_DEPTH || *count > MAX_ENTRIES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut this = Self { inode: fstat(handle)?.into(), entries: BTreeMap::new() };
        if this.inode.content.is_none() {
            for name in removal::names(open(handle, ".", OFlags::DIRECTORY)?)? {
                let name = name?;
                if !kept.contains(&name) {
                    let entry =
                        Self::of(&open(handle, &name, OFlags::PATH)?, &relative_to(kept, &name), depth + 1, count)?;
                    this.entries.insert(name, entry);
                }
            }
        }
        Ok(this)
    }

    pub fn contains(&self, path: &Path) -> bool {
        path.iter().try_fold(self, |dir, name| dir.entries.get(Path::new(name))).is_some()
    }

    /// Removes entries that were added since the snapshot. Returns false if an entry of the snapshot has changed or is
    /// listed in `kept`.
    pub fn restore(&self, path: &Path, kept: &[PathBuf]) -> bool {
        self.restore_entry(CWD, path, kept).unwrap_or(false)
    }

    fn restore_entry(&self, parent: BorrowedFd<'_>, name: &Path, kept: &[PathBuf]) -> io::Result<bool> {
        if self.inode.content.is_some() {
            return Ok(self.inode == fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.into());
        }

        let dir = open(parent, name, OFlags::PATH)?;
        if self.inode != fstat(&dir)?.into() {
            return Ok(false);
        }

        for name in removal::names(open(&dir, ".", OFlags::DIRECTORY)?)? {
            let name = name?;
            if !self.entries.contains_key(&name) && !kept.contains(&name) {
                removal::remove_in(&dir, &name)?;
            }
        }

        for (name, entry) in &self.entries {
            if kept.contains(name) || !entry.restore_entry(dir.as_fd(), name, &relative_to(kept, name))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn relative_to(paths: &[PathBuf], name: &Path) -> Vec<PathBuf> {
    paths.iter().filter_map(|path| Some(path.strip_prefix(name).ok()?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn additions_are_removed_changes_are_noticed_and_no_link_is_followed() {
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("other"), "").unwrap();
        let restores = |change: &dyn Fn(&Path) -> io::Result<()>| {
            let dir = tempfile::tempdir().unwrap();
            let inner = dir.path().join("inner");
            fs::create_dir(&inner).unwrap();
            fs::write(inner.join("kept"), "1").unwrap();
            File::open(inner.join("kept")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            let snapshot = Snapshot::take(dir.path(), &[]).unwrap();
            assert!(snapshot.contains(Path::new("inner/kept")) && !snapshot.contains(Path::new("kept")));
            change(&inner).unwrap();
            snapshot.restore(dir.path(), &[]) && fs::read_dir(inner).unwrap().count() == 1
        };
        assert!(restores(&|dir| fs::create_dir_all(dir.join("new/deep"))));
        assert!(restores(&|dir| symlink(outside.path(), dir.join("link"))));
        assert!(!restores(&|dir| fs::write(dir.join("kept"), "2")));
        assert!(!restores(&|dir| fs::remove_file(dir.join("kept"))));
        let move_and_link = |dir: &Path| {
            fs::rename(dir.join("kept"), outside.path().join("moved"))?;
            symlink(outside.path().join("moved"), dir.join("kept"))
        };
        assert!(!restores(&move_and_link));
        assert!(!restores(&|dir| fs::remove_dir_all(dir).and_then(|()| symlink(outside.path(), dir))));
        assert!(outside.path().join("other").exists());
    }
}
