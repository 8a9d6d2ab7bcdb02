//! The signals that the watchdog reads: SIGCHLD wakes it, and SIGTERM means that the machine is shutting down.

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

use super::termination::SIGTERM_WINDOW;
use crate::host::clock::BootTime;

/// The longest time that the watchdog waits after a job's end for a SIGTERM, which would show that the machine is
/// shutting down. It waits longer after a SIGCONT, which Slurm sends just before SIGTERM.
const MAX_SIGTERM_DELAY: Duration = Duration::from_millis(20);
/// The wait for SIGTERM is the job's run time divided by this, so that short jobs do not wait at all.
const RUN_TIME_PER_DELAY: u32 = 200;

pub struct Signals {
    fd: SignalFd,
    pub has_sigterm: bool,
    /// SIGTERM is expected until this time. Set on SIGCONT, which Slurm sends to every process just before SIGTERM.
    expected_until: BootTime,
}

impl Signals {
    /// The caller must have blocked all signals.
    pub fn new() -> io::Result<Self> {
        let signals = Signal::SIGCHLD | Signal::SIGTERM | Signal::SIGCONT;
        let fd = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Self { fd, has_sigterm: false, expected_until: BootTime::default() })
    }

    /// Reads one signal. Returns whether one was pending.
    pub fn read(&mut self) -> bool {
        let Ok(Some(info)) = self.fd.read_signal() else { return false };
        self.has_sigterm |= info.ssi_signo == Signal::SIGTERM as u32;
        if info.ssi_signo == Signal::SIGCONT as u32 {
            self.expected_until = BootTime::now().plus(SIGTERM_WINDOW);
        }
        true
    }

    /// Waits briefly for SIGTERM after the main process of a job has ended, but not beyond `limit`. A machine shutdown
    /// signals processes one after the other. So a job's shell may lose its child and exit with 0 before the watchdog
    /// gets its own SIGTERM, and the interrupted job would look successful.
    pub fn await_sigterm(&mut self, run_time: Duration, limit: BootTime) {
        let default_deadline = BootTime::now().plus((run_time / RUN_TIME_PER_DELAY).min(MAX_SIGTERM_DELAY));
        loop {
            while self.read() {}

            let remaining = default_deadline.max(self.expected_until).min(limit).duration_since(BootTime::now());
            let remaining = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::ZERO);
            if self.has_sigterm || remaining == PollTimeout::ZERO {
                return;
            }

            let _ = poll(&mut [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)], remaining);
        }
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
