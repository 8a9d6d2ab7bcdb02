//! Finds out whether any process has a file open for writing: the kernel then refuses a read lease. This needs no
//! privileges, and sees all namespaces and memory mappings.

#![allow(unsafe_code, reason = "rustix has no F_SETLEASE")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The same on all architectures that Hodei supports. `libc` lacks it for glibc.
const F_SETSIG: libc::c_int = 10;

/// `file` must be open only for reading.
///
/// # Errors
/// The file belongs to another user, or its file system has no leases.
pub fn is_open_for_writing(file: &File) -> io::Result<bool> {
    let control = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: a system call with an open descriptor and integers.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
        if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };

    // A writer that arrives during the lease raises a signal. The default, SIGIO, would kill this process.
    control(F_SETSIG, libc::SIGURG)?;
    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        // A writer would have to wait for the lease, so drop it at once.
        Ok(()) => control(libc::F_SETLEASE, libc::F_UNLCK).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}
