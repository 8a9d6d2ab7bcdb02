//! Brings a private directory back to an earlier state, by removing what was added since. So the attempts of a warm
//! process need not unpack the same inputs again. The paths in `kept`, relative to the directory, are neither opened
//! nor removed.

use std::{
    collections::BTreeMap,
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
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
    content: Option<(u64, [i64; 4])>,
}

impl From<Metadata> for Inode {
    fn from(meta: Metadata) -> Self {
        let times = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()];
        Self {
            file_id: (meta.dev(), meta.ino()),
            access: [meta.mode(), meta.uid(), meta.gid()],
            content: (!meta.is_dir()).then_some((meta.len(), times)),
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

        let mut this = Self { inode: handle.metadata()?.into(), entries: BTreeMap::new() };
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
        open(CWD, path, OFlags::PATH).and_then(|handle| self.restore_entry(&handle, kept)).unwrap_or(false)
    }

    fn restore_entry(&self, handle: &File, kept: &[PathBuf]) -> io::Result<bool> {
        if self.inode != handle.metadata()?.into() {
            return Ok(false);
        }
        if self.inode.content.is_some() {
            return Ok(true);
        }

        for name in removal::names(open(handle, ".", OFlags::DIRECTORY)?)? {
            let name = name?;
            if !self.entries.contains_key(&name) && !kept.contains(&name) {
                removal::remove_in(handle, &name)?;
            }
        }

        for (name, entry) in &self.entries {
            if kept.contains(name)
                || !entry.restore_entry(&open(handle, name, OFlags::PATH)?, &relative_to(kept, name))?
            {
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
        assert!(!restores(&|dir| fs::remove_dir_all(dir).and_then(|()| symlink(outside.path(), dir))));
        assert!(outside.path().join("other").exists());
    }
}
