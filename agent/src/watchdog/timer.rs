//! The watchdog's timer, on CLOCK_BOOTTIME.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use crate::host::clock::BootTime;

/// A timer that can be polled. It may fire too early, but never too late. Setting the timer costs more than an
/// unnecessary wake-up, so a timer that is already set is only ever moved to an earlier time.
pub struct Timer {
    fd: TimerFd,
    armed_for: Option<BootTime>,
}

impl Timer {
    /// A timer that is not set.
    pub fn new() -> io::Result<Self> {
        let fd = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        Ok(Self { fd, armed_for: None })
    }

    /// Ensures that the timer fires no later than `moment`. Does nothing for `None`.
    pub fn fire_by(&mut self, moment: Option<BootTime>) -> io::Result<()> {
        let Some(moment) = moment else { return Ok(()) };
        if self.armed_for.is_some_and(|armed_for| armed_for <= moment) {
            return Ok(());
        }

        // A time of zero would disarm the timer.
        let at = moment.0.max(Duration::from_nanos(1));
        self.fd.set(Expiration::OneShot(at.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        self.armed_for = Some(moment);
        Ok(())
    }

    pub fn stop(&mut self) -> io::Result<()> {
        self.armed_for = None;
        Ok(self.fd.unset()?)
    }
}

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
