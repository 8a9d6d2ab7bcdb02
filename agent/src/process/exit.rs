//! Reaps child processes, and lets this process die of the same signal as its child.

#![allow(unsafe_code, reason = "std and nix have no wait4, and no safe way to reset a signal")]

use std::{ffi::c_int, io};

use nix::{errno::Errno, libc, unistd::Pid};
use serde::{Deserialize, Serialize};

/// The resource usage of a job: of all processes that the watchdog has reaped, and of their reaped descendants.
/// The JSON form must stay compatible, because the agent may read it from a watchdog of another release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time in user mode.
    pub user_ms: u64,
    /// CPU time in kernel mode.
    pub system_ms: u64,
    /// The highest peak memory of any single process, in KiB.
    #[serde(rename = "largest_kib")]
    pub peak_memory_kib: u64,
}

impl Usage {
    /// The CPU time used since `earlier`. The peak memory is not adjusted.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            user_ms: self.user_ms.saturating_sub(earlier.user_ms),
            system_ms: self.system_ms.saturating_sub(earlier.system_ms),
            ..self
        }
    }

    /// The usage of both sets of processes.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            user_ms: self.user_ms + other.user_ms,
            system_ms: self.system_ms + other.system_ms,
            peak_memory_kib: self.peak_memory_kib.max(other.peak_memory_kib),
        }
    }
}

/// Waits for a child to exit and reaps it. Returns its wait(2) status, and its resource usage including that of its
/// reaped descendants.
pub fn reap(pid: Pid) -> io::Result<(i32, Usage)> {
    wait(pid.as_raw(), 0)?.ok_or_else(|| io::ErrorKind::WouldBlock.into())
}

/// Reaps `child`, or any child if it is `None`, without blocking. Returns `None` if no such child has exited.
pub fn try_reap(child: Option<Pid>) -> io::Result<Option<(i32, Usage)>> {
    wait(child.map_or(-1, Pid::as_raw), libc::WNOHANG)
}

fn wait(pid: libc::pid_t, options: c_int) -> io::Result<Option<(i32, Usage)>> {
    let mut status = 0;
    // SAFETY: all zeros is a valid value of this structure of integers.
    let mut used: libc::rusage = unsafe { std::mem::zeroed() };

    loop {
        // SAFETY: the pointers are to locals that outlive the call.
        match unsafe { libc::wait4(pid, &raw mut status, options, &raw mut used) } {
            0 => return Ok(None),
            1.. => break,
            _ if Errno::last() == Errno::EINTR => {}
            _ => return Err(io::Error::last_os_error()),
        }
    }

    let ms = |time: libc::timeval| (time.tv_sec.unsigned_abs()) * 1_000 + time.tv_usec.unsigned_abs() / 1_000;
    let largest_kib = used.ru_maxrss.unsigned_abs();
    Ok(Some((status, Usage { user_ms: ms(used.ru_utime), system_ms: ms(used.ru_stime), peak_memory_kib: largest_kib })))
}

/// Kills this process with `signal`, even if it handles or ignores that signal. Writes no core dump.
pub fn die_of_signal(signal: c_int) {
    // SAFETY: system calls with integers, and a pointer to a value that outlives the call.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CORE, &libc::rlimit { rlim_cur: 0, rlim_max: 0 });
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
