//! The processes of a running job, and their total resource usage. All functions are blocking.
//!
//! The numbers come from `/proc`, because many workers have no cgroups, and cgroups count the page cache as memory.

use std::{ffi::CStr, fs, os::unix::fs::MetadataExt as _};

use nix::unistd::Pid;

use super::{
    job_dir::{User, as_user},
    procfs::{self, Stat},
};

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

    pub fn has_multiple(&self) -> bool {
        self.pids.len() > 1
    }

    /// The sum of the processes' resident memory, in which a shared page counts once for each process.
    pub fn resident_kib(&self) -> u64 {
        self.pids.iter().copied().filter_map(procfs::resident_kib).sum()
    }

    /// The highest peak memory of any single process.
    pub fn largest_peak_kib(&self) -> u64 {
        self.pids.iter().copied().filter_map(procfs::peak_memory_kib).max().unwrap_or(0)
    }

    /// The total resident memory. Shared pages, such as those of forked workers, count once if the PSS is readable.
    pub fn memory_kib(&self) -> u64 {
        if !self.has_multiple() {
            return self.resident_kib();
        }
        self.pids.iter().filter_map(|pid| proportional_kib(*pid).or_else(|| procfs::resident_kib(*pid))).sum()
    }
}

fn proportional_kib(pid: Pid) -> Option<u64> {
    read_as_owner(pid, || procfs::proportional_kib(pid))
}

/// Reads files of a process that need the right to trace it. In a container, root lacks `CAP_SYS_PTRACE`, and can read
/// them only as the process's user.
pub fn read_as_owner<T>(pid: Pid, read: impl Fn() -> Option<T>) -> Option<T> {
    read().or_else(|| {
        let process = fs::metadata(format!("/proc/{pid}")).ok()?;
        let user = User { uid: process.uid(), gid: process.gid(), groups: Vec::new() };
        as_user(Some(&user), &read).ok()?
    })
}

/// The roots of the job's process trees: its main process, and the other children of its watchdog.
pub fn roots(main: Pid) -> Vec<Pid> {
    watchdog_of(main).map_or_else(|| vec![main], procfs::children_of_threads)
}

/// The parent of `main`, if that is still a watchdog. Any other parent has children that are not part of the job.
fn watchdog_of(main: Pid) -> Option<Pid> {
    let parent = procfs::stat_field(main, 4)?;
    let name = fs::read(format!("/proc/{parent}/comm")).ok()?;
    (name.trim_ascii_end() == WATCHDOG_NAME.to_bytes()).then_some(Pid::from_raw(parent))
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        os::unix::process::CommandExt as _,
        process::{Command, Stdio},
        thread,
    };

    use nix::libc;

    use super::*;

    /// Removes `CAP_SYS_PTRACE` from the calling thread, and also all other capabilities but those to change ids.
    fn keep_only_setuid_and_setgid() {
        const VERSION_3: u32 = 0x2008_0522;
        const KEPT: u32 = (1 << 6) | (1 << 7);
        let mut header = [VERSION_3, 0];
        let sets = [KEPT, KEPT, 0, 0, 0, 0];

        // SAFETY: both arrays have the layout that capset(2) describes.
        #[expect(unsafe_code, reason = "nix does not wrap capset(2)")]
        let result = unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) };
        assert_eq!(result, 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn root_without_ptrace_reads_the_shared_memory_of_another_user() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo; read line"]).uid(65_534).gid(65_534).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());

        let reader = thread::spawn(move || {
            keep_only_setuid_and_setgid();
            assert_eq!(procfs::proportional_kib(pid), None);
            assert!(proportional_kib(pid).is_some());
        });
        let result = reader.join();
        child.wait().unwrap();
        result.unwrap();
    }
}
