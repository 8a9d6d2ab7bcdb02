//! The signals that the watchdog reads: SIGCHLD wakes it, and SIGTERM says that the machine is being taken away.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::Signal,
        signalfd::{SfdFlags, SignalFd},
    },
};

use crate::clock::Boot;

/// The longest time that the watchdog waits for SIGTERM after the end of a job.
const MAX_SIGTERM_DELAY: Duration = Duration::from_millis(20);
/// The wait is shorter than the job by this factor, so that short jobs do not wait at all.
const RUN_TIME_PER_DELAY: u32 = 200;

pub struct Signals {
    fd: SignalFd,
    pub has_sigterm: bool,
}

impl Signals {
    /// All signals must be blocked.
    pub fn new() -> io::Result<Self> {
        let fd =
            SignalFd::with_flags(&(Signal::SIGCHLD | Signal::SIGTERM), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Self { fd, has_sigterm: false })
    }

    /// Reads one pending signal. The kernel delivers SIGTERM before SIGCHLD.
    pub fn read(&mut self) {
        self.has_sigterm |= matches!(self.fd.read_signal(), Ok(Some(info)) if info.ssi_signo == Signal::SIGTERM as u32);
    }

    /// Waits briefly for SIGTERM after the main process of a job has ended. Processes are signalled one after the other, so
    /// a shell may lose its child and exit with 0 before the watchdog has its own signal.
    pub fn settle(&mut self, run_time: Duration) {
        let until = Boot::now().plus((run_time / RUN_TIME_PER_DELAY).min(MAX_SIGTERM_DELAY));
        loop {
            self.read();
            let left = PollTimeout::try_from(until.until(Boot::now())).unwrap_or(PollTimeout::ZERO);
            if self.has_sigterm || left == PollTimeout::ZERO {
                return;
            }
            let _ = poll(&mut [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)], left);
        }
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
