//! Reports to the watchdog why a new process could not start the job's program.

use std::{
    ffi::c_int,
    fs::File,
    io::{self, Read as _},
    os::fd::{AsRawFd as _, OwnedFd, RawFd},
};

use nix::{fcntl::OFlag, unistd::pipe2};

/// The steps at which a new process may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Step {
    Other,
    Groups,
    User,
    Directory,
    Exec,
}

/// Why the new process could not start the program: the step, and the error.
pub struct Failure(pub Step, pub io::Error);

impl Failure {
    /// Encodes a failure as a number that is never 0.
    #[must_use]
    pub fn write(step: Step, errno: c_int) -> u64 {
        (u64::from(step as u8) + 1) << 32 | u64::from(errno.unsigned_abs())
    }

    /// Decodes a failure; `None` if the number is 0.
    #[must_use]
    pub fn read(told: u64) -> Option<Self> {
        let steps = [Step::Other, Step::Groups, Step::User, Step::Directory, Step::Exec];
        let step = usize::try_from((told >> 32).checked_sub(1)?).ok()?;
        let errno = c_int::try_from(told & u64::from(u32::MAX)).unwrap_or(0);
        Some(Self(steps.get(step).copied().unwrap_or(Step::Other), io::Error::from_raw_os_error(errno)))
    }
}

/// A pipe through which a process that does not share the watchdog's memory reports its [`Failure`]. A successful exec
/// closes the pipe.
pub struct FailurePipe(OwnedFd, OwnedFd);

impl FailurePipe {
    /// A pipe that no process has inherited yet.
    pub fn new() -> io::Result<Self> {
        let (failure, end) = pipe2(OFlag::O_CLOEXEC)?;
        Ok(Self(failure, end))
    }

    /// The end to which the new process writes.
    #[must_use]
    pub fn end(&self) -> RawFd {
        self.1.as_raw_fd()
    }

    /// Waits until the new process has failed or has started the program.
    #[must_use]
    pub fn failure(self) -> Option<Failure> {
        let Self(failure, end) = self;
        drop(end);
        let mut told = [0; size_of::<u64>()];
        File::from(failure).read_exact(&mut told).ok()?;
        Failure::read(u64::from_ne_bytes(told))
    }
}
