//! Finds out whether any process has a file open for writing: the kernel then refuses a read lease. This needs no
//! privileges, and sees all namespaces and memory mappings.

#![allow(unsafe_code, reason = "neither nix nor rustix has F_SETLEASE")]

use std::{fs::File, io, os::fd::AsRawFd as _};

use nix::{errno::Errno, libc};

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
