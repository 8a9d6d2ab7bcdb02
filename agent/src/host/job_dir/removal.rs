//! Removes a directory tree that a job has created, and may still be changing.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    io,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::{
            ffi::OsStrExt as _,
            fs::{MetadataExt as _, PermissionsExt as _},
        },
    },
    path::{Path, PathBuf},
};

use nix::unistd::geteuid;
use rustix::{
    fs::{AtFlags, CWD, Dir, OFlags, renameat, unlinkat},
    io::Errno,
};

use super::{Entry, open};

/// The maximum recursion depth. A deeper directory is moved to the top of the tree and removed from there, so that no
/// tree exhausts the stack or the file descriptors.
const MAX_DEPTH: usize = 32;

/// Removes a file or a tree. Follows no link and enters no mount. After an error, it still removes what it can.
pub fn remove(path: &Path) -> io::Result<()> {
    let Some(top) = unlink_or_open(CWD, path)? else { return Ok(()) };
    empty(&top).and_then(|()| fs::remove_dir(path))
}

/// Removes all entries of a directory, as [`remove`] does.
pub(super) fn empty(top: &File) -> io::Result<()> {
    let mut removal = Removal { top, moved: Vec::new() };
    removal.empty(top, 0).and(removal.finish())
}

/// Removes one entry of `parent`, as [`remove`] does.
pub(super) fn remove_in(parent: &File, name: &Path) -> io::Result<()> {
    Removal { top: parent, moved: vec![name.to_owned()] }.finish()
}

struct Removal<'a> {
    top: &'a File,
    moved: Vec<PathBuf>,
}

impl Removal<'_> {
    /// Removes the pending entries of the top directory.
    fn finish(mut self) -> io::Result<()> {
        let mut result = Ok(());
        while let Some(name) = self.moved.pop() {
            result = result.and(self.remove(self.top, &name, 0));
        }
        result
    }

    fn empty(&mut self, dir: &File, depth: usize) -> io::Result<()> {
        let mut result = Ok(());
        for name in names(open(dir, ".", OFlags::DIRECTORY)?)? {
            result = result.and(self.remove(dir, &name?, depth));
        }
        result
    }

    fn remove(&mut self, parent: &File, name: &Path, depth: usize) -> io::Result<()> {
        let Some(dir) = unlink_or_open(parent.as_fd(), name)? else { return Ok(()) };
        if depth == MAX_DEPTH {
            let moved = PathBuf::from(uuid::Uuid::now_v7().simple().to_string());
            renameat(parent, name, self.top, &moved)?;
            self.moved.push(moved);
            return Ok(());
        }

        self.empty(&dir, depth + 1)?;
        Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
    }
}

/// Removes an entry, or returns it if it is a directory with content. A mount point fails with `EBUSY`.
fn unlink_or_open(parent: BorrowedFd<'_>, name: &Path) -> io::Result<Option<File>> {
    let unlinked = match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(parent, name, AtFlags::REMOVEDIR),
        unlinked => unlinked,
    };
    match unlinked {
        Ok(()) | Err(Errno::NOENT) => return Ok(None),
        Err(Errno::NOTEMPTY | Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }

    let dir = Entry(open(parent, name, OFlags::PATH | OFlags::DIRECTORY)?);
    let meta = dir.0.metadata()?;
    // Some tools leave directories that even their owner may not write to.
    if meta.mode() & 0o700 != 0o700 && meta.uid() == geteuid().as_raw() {
        fs::set_permissions(dir.path(), Permissions::from_mode(0o700))?;
    }
    Ok(Some(dir.0))
}

/// The names in a directory, without `.` and `..`.
pub(super) fn names(dir: File) -> io::Result<impl Iterator<Item = io::Result<PathBuf>>> {
    Ok(Dir::new(dir)?.filter_map(|entry| match entry.as_ref().map(|entry| entry.file_name().to_bytes()) {
        Ok(b"." | b"..") => None,
        Ok(name) => Some(Ok(OsStr::from_bytes(name).into())),
        Err(error) => Some(Err((*error).into())),
    }))
}
