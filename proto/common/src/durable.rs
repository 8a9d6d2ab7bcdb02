//! Writes files atomically and durably: identities, keys and addresses.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

/// File mode for keys and tokens.
pub const SECRET: u32 = 0o600;
/// File mode for all other files.
pub const PUBLIC: u32 = 0o644;

/// Writes a file durably. After a crash, either the old or the new file is there; after return, the new one is. The
/// steps are: write a temporary file beside it, fsync, rename, fsync the directory.
///
/// # Errors
/// Errors of the file system. The old file is then unchanged.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_as(path, "new", bytes, mode, None)
}

/// Like [`write()`], for an existing file. Keeps its owner, group and mode, because root may renew another user's file.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let old = fs::metadata(path)?;
    // The process id keeps the temporary files of concurrent processes apart.
    write_as(path, &format!("{}.new", std::process::id()), bytes, old.mode() & 0o777, Some((old.uid(), old.gid())))
}

fn write_as(path: &Path, suffix: &str, bytes: &[u8], mode: u32, owner: Option<(u32, u32)>) -> io::Result<()> {
    let directory = parent(path)?;
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_string_lossy();
    let temporary = directory.join(format!(".{name}.{suffix}"));

    // Do not reuse a temporary file that a crash has left, because it may have another mode.
    remove(&temporary)?;
    let written = create_synced(&temporary, bytes, mode, owner).and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        // Best effort: the error of the write is the one to report.
        let _ = remove(&temporary);
    }
    written?;

    sync_directory(directory)
}

/// Creates and syncs a new file. `owner` is its uid and gid.
fn create_synced(path: &Path, bytes: &[u8], mode: u32, owner: Option<(u32, u32)>) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    if let Some((uid, gid)) = owner {
        if file.metadata().is_ok_and(|metadata| (metadata.uid(), metadata.gid()) != (uid, gid)) {
            fchown(&file, Some(uid), Some(gid))?;
        }
        // Set the mode again, because the umask may have removed bits that the old file had.
        file.set_permissions(Permissions::from_mode(mode))?;
    }

    file.write_all(bytes)?;
    file.sync_all()
}

/// Removes a file. Succeeds if the file does not exist.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates a directory and its parents durably. Only their owner may enter them. Returns the directories that did not
/// exist before, innermost first.
pub fn create_directory(path: &Path) -> io::Result<Vec<PathBuf>> {
    if path.is_dir() {
        return Ok(Vec::new());
    }

    let parent_dir = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let mut created = parent_dir.map_or_else(|| Ok(Vec::new()), create_directory)?;

    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => sync_directory(parent(path)?)?,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => return Ok(created),
        Err(error) => return Err(error),
    }
    created.insert(0, path.to_owned());
    Ok(created)
}

/// Removes directories that [`create_directory`] has created, if they are empty.
pub fn remove_created_directories(created: &[PathBuf]) {
    for directory in created {
        if fs::remove_dir(directory).is_err() {
            return;
        }
    }
}

/// Syncs a directory, so that creating, renaming and removing its entries is durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn parent(path: &Path) -> io::Result<&Path> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    Ok(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/key");
        let created = create_directory(path.parent().unwrap()).unwrap();
        assert_eq!(created, [dir.path().join("a/b"), dir.path().join("a")]);
        assert!(create_directory(path.parent().unwrap()).unwrap().is_empty());
        write(&path, b"one", PUBLIC).unwrap();
        fs::write(path.parent().unwrap().join(".key.new"), "left by a crash").unwrap();
        write(&path, b"two", SECRET).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, SECRET);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
        remove_created_directories(&created);
        assert!(path.exists());
        fs::remove_file(&path).unwrap();
        remove_created_directories(&created);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
