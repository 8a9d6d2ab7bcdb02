//! Finds out whether any process has a file open for writing: the kernel then refuses a read lease. This needs no
//! privileges, and sees all namespaces and memory mappings. Also recognizes SQLite's files, which survive the death of
//! their writer.

#![allow(unsafe_code, reason = "neither nix nor rustix has F_SETLEASE")]

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    path::Path,
};

use nix::{errno::Errno, libc};

const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
const SQLITE_JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

/// `file` must be open only for reading. The process must block or ignore SIGIO, which it gets if a writer arrives
/// during the call.
///
/// # Errors
/// The file belongs to another user, or its file system has no leases.
pub fn is_open_for_writing(file: &File) -> io::Result<bool> {
    // SAFETY: a system call with an open descriptor and integers.
    let set_lease = |kind: libc::c_int| Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) });

    match set_lease(libc::F_RDLCK) {
        Ok(_) => {
            // A writer would have to wait for the lease, so drop it at once.
            set_lease(libc::F_UNLCK)?;
            Ok(false)
        }
        Err(Errno::EAGAIN) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

pub fn is_database(file: &File) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    file.read_exact_at(&mut header, 0).is_ok() && header == SQLITE_HEADER
}

/// Whether a path names one of the files that SQLite creates and removes beside a database.
pub fn is_journal(path: &Path) -> bool {
    SQLITE_JOURNAL_SUFFIXES.iter().any(|suffix| path.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes()))
}
