//! Writes files so that each file is complete or absent after a power cut.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// Makes changes of the directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Creates a directory and its parents, and makes it durable.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    sync_dir(dir)?;
    dir.parent().map_or(Ok(()), sync_dir)
}

/// Writes a file under a temporary name, syncs it and renames it. The caller must sync the directory.
pub(crate) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    if let Err(error) = file.write_all(bytes) {
        // Remove the partial file, which could keep the disk full.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }

    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Writes a large file and syncs it in chunks. With a single sync at the end, the WAL's syncs would have to wait for
/// the whole file.
pub(crate) struct SyncingWriter {
    file: File,
    /// Bytes since the last sync.
    unsynced: usize,
}

impl SyncingWriter {
    /// A sync is due after this many bytes.
    const SYNC_INTERVAL_BYTES: usize = 2 << 20;

    pub(crate) fn new(file: File) -> Self {
        Self { file, unsynced: 0 }
    }

    /// Syncs the remaining data and the file's metadata.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= Self::SYNC_INTERVAL_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// From this number of files on, one sync of the file system is cheaper than one per file.
const SYNCFS_THRESHOLD: usize = 32;

/// Writes files in `dir`. Each file is complete or absent after a crash, and all are durable on return.
pub(crate) fn write_files_synced(dir: &Path, files: &[(PathBuf, &[u8])]) -> io::Result<()> {
    if files.len() < SYNCFS_THRESHOLD {
        for (path, bytes) in files {
            write_synced(path, bytes)?;
        }
        return sync_dir(dir);
    }

    for (path, bytes) in files {
        fs::write(path.with_extension("tmp"), bytes)?;
    }
    nix::unistd::syncfs(File::open(dir)?)?;
    for (path, _) in files {
        fs::rename(path.with_extension("tmp"), path)?;
    }
    sync_dir(dir)
}

/// Removes the content of a directory. The directory itself stays, because it can be a mount point.
pub(crate) fn clear_dir(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    Ok(())
}

/// Removes temporary files that a crash left.
pub(crate) fn remove_temporary(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_and_many_files_are_written_without_temporary_files() {
        for count in [3, SYNCFS_THRESHOLD + 1] {
            let dir = tempfile::tempdir().unwrap();
            let files: Vec<(PathBuf, &[u8])> =
                (0..count).map(|n| (dir.path().join(format!("{n:03}")), b"content".as_slice())).collect();
            write_files_synced(dir.path(), &files).unwrap();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), count);
            assert!(files.iter().all(|(path, bytes)| fs::read(path).unwrap() == *bytes));
        }
    }

    #[test]
    fn temporary_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a.tmp"), b"x").unwrap();
        fs::write(dir.path().join("b"), b"x").unwrap();
        remove_temporary(dir.path()).unwrap();
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["b"]);
    }
}
