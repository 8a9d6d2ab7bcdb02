//! The process tree of a job. The watchdog uses this module to kill the tree and to check that no process is left. If
//! the watchdog dies, the guardian does the same.
//!
//! A cgroup contains every process that is created inside it. In addition, watchdog and guardian are subreapers:
//! a process whose parent has ended becomes a child of the nearest subreaper above, however it has detached itself. So
//! if there is no child left and the cgroup is empty, nothing is left. If cgroups are not permitted, the
//! absence of children is enough. AWS Lambda has no subreapers, so there all orphans count as children ([`function`]).

use std::{
    cell::Cell, collections::BTreeMap, os::unix::process::ExitStatusExt as _, process::ExitStatus, thread,
    time::Duration,
};

use hodei_common::retry::Backoff;
use nix::{
    errno::Errno,
    sys::{
        signal::{Signal, kill, killpg},
        wait::{Id, WaitPidFlag, WaitStatus, waitid},
    },
    unistd::{Pid, getpid},
};

use crate::{
    host::{
        cgroup::Cgroup,
        function,
        procfs::{KernelFile, children_of},
    },
    process::{
        exit::{self, Usage},
        sessions::{Strays, terminate_session},
    },
};

/// The backoff between checks whether killed processes are gone.
pub const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));
/// Flags that read a child's exit status without blocking or reaping.
const PEEK: WaitPidFlag = WaitPidFlag::WEXITED.union(WaitPidFlag::WNOHANG).union(WaitPidFlag::WNOWAIT);

/// All children of this process, which is their subreaper, and their cgroup. The process must have no other
/// children.
pub struct Descendants {
    cgroup: Option<Cgroup>,
    /// The resource usage of reaped orphans, such as the children of a shell that was killed.
    used: Cell<Usage>,
}

impl Descendants {
    /// The children of this process, and the cgroup that they are in, if there is one.
    pub fn new(cgroup: Option<Cgroup>) -> Self {
        Self { cgroup, used: Cell::default() }
    }

    /// Kills the processes that exist now. To be repeated until [`Descendants::are_gone`].
    pub fn kill(&self) {
        if let Some(cgroup) = &self.cgroup
            && cgroup.is_empty() != Some(true)
        {
            cgroup.kill();
        }
        for child in children() {
            // This cannot hit an unrelated process, because the pid of an unreaped child is not reused. In AWS Lambda
            // the list also has orphans, which lack that guarantee, but their pids were read just now.
            let _ = kill(child, Signal::SIGKILL);
        }
    }

    /// Whether nothing is left. Reaps all children that have ended.
    pub fn are_gone(&self) -> bool {
        reap_all(|usage| self.add_usage(usage))
            && self.cgroup.as_ref().is_none_or(|cgroup| cgroup.is_empty() == Some(true))
    }

    fn add_usage(&self, usage: Usage) {
        self.used.set(self.used.get().plus(usage));
    }

    /// Kills processes until none is left, however long that takes. False if the cgroup does not exist any more,
    /// because another process has killed and removed it. Blocking.
    pub fn kill_until_gone(&self) -> bool {
        let mut backoff = POLL_BACKOFF;
        loop {
            if no_child_is_left() {
                match self.cgroup.as_ref().map(Cgroup::is_empty) {
                    None | Some(Some(true)) => return true,
                    Some(None) => return false,
                    Some(Some(false)) => {}
                }
            }

            self.kill();
            thread::sleep(backoff.next_delay());
        }
    }
}

/// A process tree and its main process.
pub struct ProcessTree {
    main: Pid,
    /// How the main process ended, once it is reaped. From then on another process may get its pid.
    ended: Option<(i32, Usage)>,
    descendants: Descendants,
    strays: Strays,
    /// The processes from [`ProcessTree::watch_exit`], with the statuses of those that the watchdog has reaped.
    watched: BTreeMap<Pid, Option<ExitStatus>>,
}

impl ProcessTree {
    /// `main` must be a session leader.
    pub fn new(main: Pid, cgroup: Option<Cgroup>) -> Self {
        Self {
            main,
            ended: None,
            descendants: Descendants::new(cgroup),
            strays: Strays::excluding(&[main]),
            watched: BTreeMap::new(),
        }
    }

    pub fn main(&self) -> Pid {
        self.main
    }

    pub fn main_pid(&self) -> u32 {
        self.main.as_raw().unsigned_abs()
    }

    /// Sends SIGTERM to the session of the main process.
    pub fn terminate(&self) {
        if self.ended.is_none() {
            terminate_session(self.main);
        }
    }

    /// Keeps the exit status of a process, in case it outlives its parent and the watchdog reaps it.
    pub fn watch_exit(&mut self, pid: Pid) {
        self.watched.insert(pid, None);
    }

    pub fn watched_exit(&self, pid: Pid) -> Option<ExitStatus> {
        *self.watched.get(&pid)?
    }

    pub fn watched_exits(&self) -> impl Iterator<Item = ExitStatus> {
        self.watched.values().flatten().copied()
    }

    /// Sends SIGTERM to the [strays](crate::process::sessions) that have not received it yet.
    pub fn terminate_strays(&mut self) {
        self.strays.terminate(&children());
    }

    /// Kills the processes that exist now. To be repeated until [`ProcessTree::is_empty`].
    pub fn kill(&self) {
        if self.ended.is_none() {
            // The process group may have exited already.
            let _ = killpg(self.main, Signal::SIGKILL);
        }
        self.descendants.kill();
    }

    /// Kills the tree, and waits until nothing is left. Blocking.
    pub fn destroy(self) {
        self.kill();
        // Ignore a missing cgroup: only an empty one can have been removed.
        let _ = self.descendants.kill_until_gone();
    }

    /// Whether the main process has received SIGCONT since it was last stopped.
    pub fn main_was_continued(&self) -> bool {
        let peek = WaitPidFlag::WCONTINUED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        matches!(waitid(Id::Pid(self.main), peek), Ok(WaitStatus::Continued(_)))
    }

    /// Whether the main process has ended. Reaps all other children that have ended.
    pub fn main_has_ended(&mut self) -> bool {
        // Errors count as an exit too, because nix returns an error for a signal that it does not know.
        let has_ended = |id| !matches!(waitid(id, PEEK), Ok(WaitStatus::StillAlive));
        if self.ended.is_some() || has_ended(Id::Pid(self.main)) {
            return true;
        }

        if has_ended(Id::All) {
            self.reap_others();
        }
        false
    }

    /// Whether the main process died of SIGTERM, or exited with 143, which is how a shell reports that its child did.
    pub fn main_ended_by_sigterm(&self) -> bool {
        matches!(
            waitid(Id::Pid(self.main), PEEK),
            Ok(WaitStatus::Signaled(_, Signal::SIGTERM, _) | WaitStatus::Exited(_, 143))
        )
    }

    /// Reaps the main process, which has ended. Signals to its group must be sent before this.
    pub fn reap_main(&mut self) -> std::io::Result<()> {
        if self.ended.is_none() {
            let (status, usage) = exit::reap(self.main)?;
            self.ended = Some((status, usage));
            self.record_exit(self.main, status);
        }
        Ok(())
    }

    /// The wait(2) status and resource usage of the main process, once it is reaped.
    pub fn main_exit(&self) -> Option<(i32, Usage)> {
        self.ended
    }

    pub fn main_status(&self) -> Option<ExitStatus> {
        self.ended.map(|(status, _)| ExitStatus::from_raw(status))
    }

    /// The resource usage of all reaped processes except the main one.
    pub fn orphan_usage(&self) -> Usage {
        self.descendants.used.get()
    }

    /// Whether only the main process is left, which has ended and is not reaped.
    #[must_use]
    pub fn has_only_main(&mut self) -> bool {
        if children() != [self.main] {
            // The other children may be zombies.
            self.reap_others();
            if children() != [self.main] {
                return false;
            }
        }

        self.cgroup().is_none_or(|cgroup| cgroup.is_empty() == Some(true))
    }

    /// Whether nothing is left, once the main process has been reaped.
    pub fn is_empty(&self) -> bool {
        self.descendants.are_gone()
    }

    pub fn cgroup(&self) -> Option<&Cgroup> {
        self.descendants.cgroup.as_ref()
    }

    /// Reaps all children that have ended, except the main process.
    fn reap_others(&mut self) {
        for child in children() {
            if child != self.main
                && let Ok(Some((status, usage))) = exit::try_reap(Some(child))
            {
                self.descendants.add_usage(usage);
                self.record_exit(child, status);
            }
        }
    }

    fn record_exit(&mut self, pid: Pid, status: i32) {
        if let Some(watched) = self.watched.get_mut(&pid) {
            *watched = Some(ExitStatus::from_raw(status));
        }
    }
}

/// Reaps all children that have ended. Returns whether no child is left.
pub fn no_child_is_left() -> bool {
    reap_all(|_| ())
}

fn reap_all(mut add_usage: impl FnMut(Usage)) -> bool {
    loop {
        match exit::try_reap(None) {
            Ok(Some((_, usage))) => add_usage(usage),
            Ok(None) => return false,
            Err(error) => return error.raw_os_error() == Some(Errno::ECHILD as i32) && function::orphans().is_empty(),
        }
    }
}

/// The children of this process according to `/proc`.
pub fn children() -> Vec<Pid> {
    // The file can stay open, because this process does not fork a copy of itself after the first call.
    static LIST: KernelFile = KernelFile::new();
    let own_pid = getpid();
    let mut children: Vec<Pid> = match LIST.read(format!("/proc/self/task/{own_pid}/children")) {
        Some(list) => list.split_whitespace().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).collect(),
        // This kernel has no such list.
        None => children_of(own_pid),
    };

    children.extend(function::orphans());
    children
}
