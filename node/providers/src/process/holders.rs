//! Finds the processes of a worker by the lock that they hold.

use std::{fs, os::unix::fs::MetadataExt as _};

pub(super) use nix::sys::signal::Signal;
use nix::{sys::signal::kill, unistd::Pid};

use super::directory::WorkerDirectory;

/// The file descriptors at which a worker's processes may have the locked file open.
const DESCRIPTORS: [u32; 3] = [1, 2, 9];
/// The name of the process that kills a job if its watchdog dies. [`signal`] must leave it alive to do so, because
/// a job's own processes do not hold the worker's lock and are therefore not signalled.
const GUARDIAN: &str = "hodei-guardian";

/// Sends a signal to all processes that hold the lock of this worker, except guardians. The shell ignores SIGTERM, and
/// so do watchdogs.
///
/// Processes of the node's own executable are skipped too. They can look like holders, because the node opens the file
/// to check the lock, and a forked child keeps that descriptor until its exec.
///
/// Each process is checked right before it is signalled, to avoid hitting a reused pid.
pub(super) fn signal(directory: &WorkerDirectory, signal: Signal) {
    let Ok(lock) = directory.output().metadata() else { return };
    let holds = |pid: i32| {
        let files =
            DESCRIPTORS.iter().filter_map(|descriptor| fs::metadata(format!("/proc/{pid}/fd/{descriptor}")).ok());
        files.into_iter().any(|file| (file.dev(), file.ino()) == (lock.dev(), lock.ino()))
    };

    let program = |process: &str| fs::read_link(format!("/proc/{process}/exe")).ok();
    let own = program("self");
    let is_own = |pid: i32| Pid::from_raw(pid) == Pid::this() || (own.is_some() && program(&pid.to_string()) == own);
    let is_guardian =
        |pid: i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == GUARDIAN);

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()) {
        if holds(pid) && !is_own(pid) && !is_guardian(pid) {
            // The process may have exited since the check.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }
}
