//! Reaps child processes, and ends this one as its child has ended.

#![allow(unsafe_code, reason = "std and nix have no wait4, and no safe way to reset a signal")]

use std::{ffi::c_int, io};

use nix::{errno::Errno, libc, unistd::Pid};
use serde::{Deserialize, Serialize};

/// The resources that a job used: all processes that the watchdog has reaped, and all that those had waited for.
/// Watchdogs of other releases send and store it as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time of its own code.
    pub user_ms: u64,
    /// CPU time that the kernel spent for it.
    pub system_ms: u64,
    /// The largest memory of any one process, in KiB.
    pub largest_kib: u64,
}

impl Usage {
    /// What the same processes have used after `earlier`. The peak of their memory stays as it is.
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
            largest_kib: self.largest_kib.max(other.largest_kib),
        }
    }
}

/// Waits for the end of a child and reaps it. Returns its status, as wait(2) returns it, and the resources that it
/// used, together with all descendants that were waited for.
pub fn reap(pid: Pid) -> io::Result<(i32, Usage)> {
    wait(pid.as_raw(), 0)?.ok_or_else(|| io::ErrorKind::WouldBlock.into())
}

/// As [`reap`], without waiting, for one child or any. `None`: no such child has ended.
pub fn reap_ended(child: Option<Pid>) -> io::Result<Option<Usage>> {
    Ok(wait(child.map_or(-1, Pid::as_raw), libc::WNOHANG)?.map(|(_, usage)| usage))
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
    Ok(Some((status, Usage { user_ms: ms(used.ru_utime), system_ms: ms(used.ru_stime), largest_kib })))
}

/// Ends this process by a signal, whatever it does with that signal otherwise, and without a core dump.
pub fn die_of(signal: c_int) {
    // SAFETY: system calls with integers, and a pointer to a value that outlives the call.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CORE, &libc::rlimit { rlim_cur: 0, rlim_max: 0 });
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
