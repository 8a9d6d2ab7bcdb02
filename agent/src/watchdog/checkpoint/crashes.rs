//! Notices a crash that a launcher hides. `torchrun`, for example, exits with 1 if a signal kills a trainer in the
//! middle of a save.
//!
//! The watchdog holds a pidfd for each of the job's processes. From Linux 6.15 on, a pidfd tells how its process has
//! ended, even if another process has reaped it.

use std::{
    collections::HashMap,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::process::ExitStatusExt as _,
    },
    process::ExitStatus,
    time::Duration,
};

use nix::{libc, unistd::Pid};
use rustix::process::{PidfdFlags, pidfd_open};

use super::processes;
use crate::host::{clock::BootTime, procfs};

pub const CRASH_SIGNALS: [i32; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGSYS, libc::SIGTRAP];
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a launcher may take to exit after a crash. `torchrun` gives its other processes 30 seconds.
const LAUNCHER_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_WATCHED: usize = 256;

#[derive(Default)]
pub struct Crashes {
    watched: HashMap<Pid, OwnedFd>,
    scanned_at: Option<BootTime>,
    crashed_at: Option<BootTime>,
}

impl Crashes {
    pub fn next_scan(&self) -> BootTime {
        self.scanned_at.map_or(BootTime(Duration::ZERO), |at| at.plus(SCAN_INTERVAL))
    }

    /// Notes the crashes since the last scan, and watches the processes that are new. The watchdog must not have sent a
    /// signal yet.
    pub fn scan(&mut self, now: BootTime) {
        self.scanned_at = Some(now);

        let live: Vec<_> = processes::list().into_iter().map(|process| process.pid).take(MAX_WATCHED).collect();
        self.watched.retain(|pid, pidfd| match exit_status(pidfd) {
            Some(status) => {
                if status.signal().is_some_and(|signal| signal == libc::SIGKILL || CRASH_SIGNALS.contains(&signal)) {
                    self.crashed_at = Some(now);
                }
                false
            }
            // A zombie has no exit status yet.
            None => live.contains(pid) || procfs::Stat::of(*pid).is_some_and(|stat| stat.has_ended()),
        });

        for pid in live {
            if !self.watched.contains_key(&pid)
                && let Some(Ok(pidfd)) =
                    rustix::process::Pid::from_raw(pid.as_raw()).map(|pid| pidfd_open(pid, PidfdFlags::empty()))
            {
                self.watched.insert(pid, pidfd);
            }
        }
    }

    /// Whether a process has crashed shortly before the last scan.
    pub fn is_recent(&self) -> bool {
        self.crashed_at.is_some_and(|at| Some(at.plus(LAUNCHER_EXIT_TIMEOUT)) >= self.scanned_at)
    }
}

/// `None` until the process is reaped, and before Linux 6.15.
#[expect(unsafe_code, reason = "neither nix nor rustix wraps this ioctl")]
fn exit_status(pidfd: &OwnedFd) -> Option<ExitStatus> {
    // SAFETY: the struct has only integers.
    let mut info: libc::pidfd_info = unsafe { std::mem::zeroed() };
    info.mask = libc::PIDFD_INFO_EXIT.into();

    // SAFETY: the request encodes the size of `info`, and the kernel writes no more.
    let result = unsafe { libc::ioctl(pidfd.as_raw_fd(), libc::PIDFD_GET_INFO, &raw mut info) };
    (result == 0 && info.mask & u64::from(libc::PIDFD_INFO_EXIT) != 0).then(|| ExitStatus::from_raw(info.exit_code))
}
