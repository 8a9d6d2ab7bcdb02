//! Looks into a pipe without reading from it.

use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::libc;

/// How many bytes can be read from a pipe.
#[expect(unsafe_code, reason = "nix has no safe ioctl")]
pub fn readable_bytes(pipe: &OwnedFd) -> u64 {
    let mut bytes = 0;
    // SAFETY: FIONREAD writes one int, which outlives the call.
    let result = unsafe { libc::ioctl(pipe.as_raw_fd(), libc::FIONREAD, &raw mut bytes) };
    if result == 0 { u64::try_from(bytes).unwrap_or(0) } else { 0 }
}
