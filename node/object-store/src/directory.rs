//! Writes large files into a store that is a directory.
//!
//! `object_store` syncs a file only once, at the end. If the directory shares a disk with the node, the WAL's syncs
//! would wait for the whole file. So this module syncs as it writes.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use futures::TryStreamExt as _;

use crate::{Checksum, Checksummer, ChunkStream};

/// How many bytes are written between two syncs.
const SYNC_BYTES: usize = 512 << 10;

/// Writes the file `to`, which is below `root`, atomically and durably. Calls `progress` after each chunk. Blocking.
pub async fn write(from: ChunkStream<'_>, root: &Path, to: &Path, progress: impl Fn()) -> io::Result<Checksum> {
    // Create the parent directories, except for `root`: creating it would hide that its file system is not mounted.
    let directories: Vec<_> = to.ancestors().skip(1).take_while(|directory| directory.starts_with(root)).collect();
    for directory in directories.iter().rev().skip(1) {
        match fs::create_dir(directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }

    let (temp_file, file) = create_temp(to)?;
    let checksum = write_synced(from, file, progress).await?;
    temp_file.rename(to)?;

    for directory in &directories {
        File::open(directory)?.sync_all()?;
    }
    Ok(checksum)
}

/// Does `chmod o-rwx`. Blocking.
pub fn restrict(directory: &Path) -> io::Result<()> {
    const OTHERS: u32 = 0o007;
    let mode = fs::metadata(directory)?.permissions().mode();
    if mode & OTHERS == 0 { Ok(()) } else { fs::set_permissions(directory, fs::Permissions::from_mode(mode & !OTHERS)) }
}

/// A temporary file that is removed on drop unless it was renamed. This also covers a cancelled write.
struct TempFile(Option<PathBuf>);

impl TempFile {
    fn rename(mut self, to: &Path) -> io::Result<()> {
        if let Some(path) = &self.0 {
            fs::rename(path, to)?;
        }
        self.0 = None;
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // Best effort: the write has already failed or was cancelled.
            let _ = fs::remove_file(path);
        }
    }
}

/// Creates a temporary file beside `to`. Its name ends with `#` and a number, so `object_store` omits it from listings
/// like its own temporary files.
fn create_temp(to: &Path) -> io::Result<(TempFile, File)> {
    let mut number = 0_u64;
    loop {
        number += 1;
        let mut name = to.as_os_str().to_owned();
        name.push(format!("#{number}"));
        match File::create_new(&name) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            file => return file.map(|file| (TempFile(Some(name.into())), file)),
        }
    }
}

async fn write_synced(mut from: ChunkStream<'_>, mut file: File, progress: impl Fn()) -> io::Result<Checksum> {
    let mut checksum = Checksummer::default();
    let mut unsynced = 0;

    while let Some(bytes) = from.try_next().await.map_err(io::Error::other)? {
        checksum.add(&bytes);
        for chunk in bytes.chunks(SYNC_BYTES) {
            file.write_all(chunk)?;
            unsynced += chunk.len();
            if unsynced >= SYNC_BYTES {
                file.sync_data()?;
                unsynced = 0;
            }
            progress();
        }
    }

    file.sync_all()?;
    Ok(checksum.finish())
}

#[cfg(test)]
mod tests {
    use crate::{Store, StoreConfig};

    #[tokio::test]
    async fn nothing_unfinished_is_listed_and_a_missing_directory_is_not_made() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("store");
        let file = dir.path().join("file");
        std::fs::create_dir_all(root.join("a")).unwrap();
        std::fs::write(&file, "whole").unwrap();
        let store =
            Store::open(&StoreConfig { to: format!("file://{}/", root.display()), ..StoreConfig::default() }).unwrap();
        // A node that was killed has left this.
        std::fs::write(root.join("a/one#1"), "ha").unwrap();
        store.put_file("a/one", &file).await.unwrap();
        store.put_file("a/two", dir.path()).await.unwrap_err();
        let listed: Vec<_> = store.list("a").await.unwrap().into_iter().map(|object| object.name).collect();
        assert_eq!((listed, store.get("a/one").await.unwrap().unwrap()), (vec!["a/one".to_owned()], "whole".into()));
        assert_eq!(std::fs::read_dir(root.join("a")).unwrap().count(), 2, "a copy that fails leaves nothing");
        std::fs::remove_dir_all(&root).unwrap();
        assert!(store.put_file("a/one", &file).await.is_err() && !root.exists());
    }
}
