//! File locks that are released as soon as they are dropped.
//!
//! Closing a file does not ensure that. A child process that any thread starts has a copy of every open file until it
//! executes its program, and a lock lasts until the last copy is closed. Lock a plain [`File`] if children are meant to
//! keep the lock.

use std::fs::{File, TryLockError};

/// An advisory lock (`flock`) on a file or directory.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Takes an exclusive lock, without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the file is already locked, or the error of the file system.
    pub fn exclusive(file: File) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| Self(file))
    }

    /// Takes a shared lock, without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the file is locked exclusively, or the error of the file system.
    pub fn shared(file: File) -> Result<Self, TryLockError> {
        file.try_lock_shared().map(|()| Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, the lock is released when the last duplicate of the descriptor is closed.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_while_a_copy_of_its_file_is_open() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let open = || File::open(&path).unwrap();
        for take in [FileLock::exclusive, FileLock::shared] {
            let inherited = open();
            let lock = take(inherited.try_clone().unwrap()).unwrap();
            assert!(matches!(FileLock::exclusive(open()), Err(TryLockError::WouldBlock)));
            drop(lock);
            FileLock::exclusive(open()).unwrap();
        }
    }
}
