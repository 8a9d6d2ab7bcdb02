//! Disk space and inodes that the agent keeps for its own records.
//!
//! A job can fill the disk that its agent works on. The agent still has to record how the job ended. So it allocates a
//! few placeholder files ([`DiskReserve::allocate`]). If one of its own writes finds no space, it removes these files
//! and retries ([`DiskReserve::retry_when_full`]). [`crate::host::shortage`] restores the reserve once there is space
//! again.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::{
    fcntl::{FallocateFlags, fallocate},
    sys::statvfs::statvfs,
};

use super::disk;

/// The directory of the placeholder files.
const DIR_NAME: &str = "reserve";
/// The number of placeholder files, and so of reserved inodes. A result and a spool file need one inode each, and one
/// more while they are written.
const FILE_COUNT: u64 = 4;
/// The maximum size of the whole reserve, in bytes.
const MAX_BYTES: u64 = 8 << 20;
/// On a small disk the reserve is the size of the disk divided by this.
const DISK_SIZE_DIVISOR: u64 = 32;
/// The reserve is allocated only if the free space is at least this multiple of its size.
const FREE_SPACE_FACTOR: u64 = 3;

/// The agent's reserve of disk space and inodes.
#[derive(Clone, Debug)]
pub struct DiskReserve {
    dir: PathBuf,
}

impl DiskReserve {
    pub fn of(root: &Path) -> Self {
        Self { dir: root.join(DIR_NAME) }
    }

    /// Creates the reserve if it does not exist and there is enough space. Blocking.
    pub fn allocate(&self) -> io::Result<()> {
        if self.dir.exists() {
            return Ok(());
        }

        let disk = statvfs(self.dir.parent().unwrap_or(&self.dir))?;
        let size = (disk.blocks() * disk.fragment_size() / DISK_SIZE_DIVISOR).min(MAX_BYTES);
        if disk.blocks_available() * disk.fragment_size() < size * FREE_SPACE_FACTOR {
            return Ok(());
        }

        disk::create_dir(&self.dir, 0o700)?;
        let allocated =
            (0..FILE_COUNT).try_for_each(|file| allocate(&self.dir.join(file.to_string()), size / FILE_COUNT));
        if allocated.is_err() {
            self.release();
        }
        allocated
    }

    /// Runs `write`. If the disk is full, frees the reserve and runs `write` again. Blocking.
    pub fn retry_when_full<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match write() {
            Err(error) if is_full(&error) && self.release() => write(),
            written => written,
        }
    }

    /// Frees the reserve. Returns whether there was one.
    fn release(&self) -> bool {
        let is_released = fs::remove_dir_all(&self.dir).is_ok();
        if is_released {
            tracing::warn!("the disk is full: releasing the agent's reserved space");
        }
        is_released
    }
}

/// Whether a write failed because there was no space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn allocate(path: &Path, len: u64) -> io::Result<()> {
    let file = disk::create(path)?;
    let len = i64::try_from(len).map_err(io::Error::other)?;
    Ok(fallocate(&file, FallocateFlags::empty(), 0, len)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_used_once_and_only_for_want_of_space() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::of(dir.path());
        reserve.allocate().unwrap();
        let held: u64 = fs::read_dir(&reserve.dir).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
        assert!(held > 0 && held <= MAX_BYTES, "{held}");
        let mut writes = 0;
        let mut fail = |kind: io::ErrorKind| {
            writes = 0;
            let failed = reserve.retry_when_full(|| {
                writes += 1;
                Err::<(), _>(kind.into())
            });
            assert_eq!(failed.unwrap_err().kind(), kind);
            (writes, reserve.dir.exists())
        };
        assert_eq!(fail(io::ErrorKind::PermissionDenied), (1, true));
        assert_eq!(fail(io::ErrorKind::StorageFull), (2, false));
        assert_eq!(fail(io::ErrorKind::StorageFull), (1, false));
        reserve.allocate().unwrap();
        assert!(reserve.dir.exists());
    }
}
