//! The processes of a running job, and their total resource usage. All functions are blocking.
//!
//! The numbers come from `/proc`, because many workers have no cgroups, and cgroups count the page cache as memory.

use std::{ffi::CStr, fs};

use nix::unistd::Pid;

use super::procfs::{self, Stat};

/// The name of the process that starts a job and adopts its orphans.
pub const WATCHDOG_NAME: &CStr = c"hodei-watchdog";

pub struct JobProcesses {
    /// The job's processes, except those that share their parent's address space, so that no memory counts twice.
    pids: Vec<Pid>,
    /// The total CPU time of the processes, including that of their reaped children.
    pub cpu_ms: u64,
}

impl JobProcesses {
    /// The processes of the job that has this main process.
    #[must_use]
    pub fn of(main: u32) -> Self {
        let main = Pid::from_raw(main.cast_signed());
        let mut processes = Self { pids: Vec::new(), cpu_ms: 0 };

        let mut pending: Vec<_> = roots(main).into_iter().map(|pid| (pid, None)).collect();
        while let Some((pid, sizes_of_parent)) = pending.pop() {
            let Some(stat) = Stat::of(pid) else { continue };
            let sizes = Some(stat.sizes());
            processes.cpu_ms += stat.cpu_ms().iter().sum::<u64>();
            // Skip a child whose memory sizes equal its parent's: between vfork and exec, they share the same memory.
            if sizes != sizes_of_parent {
                processes.pids.push(pid);
            }
            pending.extend(procfs::children_of_threads(pid).into_iter().map(|child| (child, sizes)));
        }
        processes
    }

    #[must_use]
    pub fn has_multiple(&self) -> bool {
        self.pids.len() > 1
    }

    /// An upper bound of [`Self::memory_kib`] that is cheap to read.
    #[must_use]
    pub fn resident_kib(&self) -> u64 {
        self.pids.iter().copied().filter_map(procfs::resident_kib).sum()
    }

    /// The highest peak memory of any single process.
    #[must_use]
    pub fn largest_peak_kib(&self) -> u64 {
        self.pids.iter().copied().filter_map(procfs::peak_memory_kib).max().unwrap_or(0)
    }

    /// The total resident memory. Shared pages, such as those of forked workers, count once if the PSS is readable.
    #[must_use]
    pub fn memory_kib(&self) -> u64 {
        if !self.has_multiple() {
            return self.resident_kib();
        }
        self.pids.iter().filter_map(|pid| procfs::proportional_kib(*pid).or_else(|| procfs::resident_kib(*pid))).sum()
    }
}

/// The roots of the job's process trees: its main process, and the other children of its watchdog.
#[must_use]
pub fn roots(main: Pid) -> Vec<Pid> {
    watchdog_of(main).map_or_else(|| vec![main], procfs::children_of_threads)
}

/// The parent of `main`, if that is still a watchdog. Any other parent has children that are not part of the job.
fn watchdog_of(main: Pid) -> Option<Pid> {
    let parent = procfs::stat_field(main, 4)?;
    let name = fs::read(format!("/proc/{parent}/comm")).ok()?;
    (name.trim_ascii_end() == WATCHDOG_NAME.to_bytes()).then_some(Pid::from_raw(parent))
}
