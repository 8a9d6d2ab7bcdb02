//! Keeps the processes of a job from running: those of a warm job between its attempts, those of a job with
//! checkpoints for a moment, and those of a job whose lease has expired.
//!
//! With cgroup v2, the whole cgroup is frozen. Otherwise each process gets SIGSTOP, because a process frozen by cgroup
//! v1 would not die with its watchdog. Both methods are asynchronous. A warm job's check for leftover processes runs
//! after they have taken effect, when no process can fork any more.

use std::time::Duration;

use hodei_common::retry::Backoff;
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::tree::{self, ProcessTree};
use crate::{
    host::{
        cgroup::Cgroup,
        clock::BootTime,
        procfs::{self, Stat},
    },
    process::exit::Usage,
};

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_micros(50), Duration::from_millis(10));
/// How long freezing may take. A process that is blocked on disk I/O freezes only when the I/O completes.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Freezer {
    /// The job's cgroup; `None` if SIGSTOP is used instead.
    group: Option<Cgroup>,
    /// The processes that may survive the attempt: the main process, and those that the job has asked to keep.
    /// `None` if all are frozen, whichever they are.
    allowed: Option<Vec<Pid>>,
    /// The allowed processes that are alive. Without such a list: those that have got SIGSTOP, parents first.
    members: Vec<Pid>,
    /// Whether the last check has found a running process that SIGSTOP cannot reach.
    has_unstoppable: bool,
    backoff: Backoff,
    deadline: BootTime,
    pub check_at: BootTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreezeState {
    InProgress,
    Frozen,
    /// The job has left other processes behind, or freezing has timed out.
    Failed,
}

impl Freezer {
    /// Starts to freeze a process tree. The pids in `keep` come from the job and are not trusted, so only those found
    /// in the tree get a signal.
    pub fn start(tree: &ProcessTree, keep: &[i32], now: BootTime) -> Option<Self> {
        let allowed: Vec<_> = keep.iter().copied().chain([tree.main_pid().cast_signed()]).map(Pid::from_raw).collect();
        let group = tree.cgroup().filter(|group| group.set_frozen(true).is_ok()).cloned();
        let members = if group.is_some() { Vec::new() } else { find_members(&allowed)? };

        let freezer = Self { allowed: Some(allowed), members, ..Self::new(group, now) };
        freezer.signal(Signal::SIGSTOP);
        Some(freezer)
    }

    /// Starts to freeze all processes of a tree.
    pub fn start_all(tree: &ProcessTree, now: BootTime) -> Self {
        Self::new(tree.cgroup().filter(|group| group.set_frozen(true).is_ok()).cloned(), now)
    }

    fn new(group: Option<Cgroup>, now: BootTime) -> Self {
        let deadline = now.plus(FREEZE_TIMEOUT);
        Self {
            group,
            allowed: None,
            members: Vec::new(),
            has_unstoppable: false,
            backoff: POLL_BACKOFF,
            deadline,
            check_at: now,
        }
    }

    pub fn check(&mut self, now: BootTime) -> FreezeState {
        let is_frozen = match &self.group {
            Some(group) if self.allowed.is_some() => group.is_frozen(),
            None if self.allowed.is_some() => self.members.iter().copied().all(is_stopped),
            // A process may have left the cgroup, as rootless containers do.
            Some(group) => group.is_frozen() && self.stop_outermost(&group.processes()),
            None => self.stop_outermost(&[]),
        };
        if !is_frozen {
            self.check_at = now.plus(self.backoff.next_delay());
            return if now < self.deadline { FreezeState::InProgress } else { FreezeState::Failed };
        }

        let Some(allowed) = &self.allowed else { return FreezeState::Frozen };
        match find_members(allowed) {
            Some(members) if self.group.is_some() || members == self.members => {
                self.members = members;
                FreezeState::Frozen
            }
            _ => FreezeState::Failed,
        }
    }

    /// Whether no process of the job runs. [`FreezeState::Frozen`] ignores those that cannot be stopped.
    pub fn confirm(&mut self, now: BootTime) -> bool {
        self.check(now) == FreezeState::Frozen && !self.has_unstoppable
    }

    /// Sends SIGSTOP to the running processes whose parents have stopped, except those in a frozen cgroup. Returns
    /// whether none was running.
    ///
    /// Parents stop first and continue last. So no shell sees its child stop, and no parent is stuck in vfork(2).
    fn stop_outermost(&mut self, in_frozen_group: &[Pid]) -> bool {
        let roots = tree::children();
        let mut unvisited = roots.clone();
        let mut is_frozen = true;
        self.has_unstoppable = false;

        while let Some(pid) = unvisited.pop() {
            // A process of another user, such as `sudo`, cannot be stopped.
            let is_halted = in_frozen_group.contains(&pid) || is_stopped(pid);
            if is_halted || kill(pid, Signal::SIGSTOP) == Err(Errno::EPERM) {
                self.has_unstoppable |= !is_halted;
                unvisited.extend(procfs::children_of_threads(pid));
                continue;
            }
            is_frozen = false;
            if !self.members.contains(&pid) {
                self.members.push(pid);
                self.backoff = POLL_BACKOFF;
            }
        }

        // If a process exited during the walk, its children were reparented to the watchdog.
        is_frozen && tree::children() == roots
    }

    /// Whether all frozen processes are still alive.
    pub fn all_alive(&self) -> bool {
        self.members.iter().all(|pid| is_alive(*pid))
    }

    /// The resource usage of the frozen processes since their start, including the children that they have reaped.
    pub fn usage(&self) -> Usage {
        let usage_of = |pid: &Pid| {
            let [user_ms, system_ms] = Stat::of(pid).map_or_default(|stat| stat.cpu_ms());
            Usage { user_ms, system_ms, peak_memory_kib: procfs::peak_memory_kib(*pid).unwrap_or(0) }
        };
        self.members.iter().map(usage_of).fold(Usage::default(), Usage::plus)
    }

    pub fn reset_peak_memory(&self) {
        self.members.iter().copied().for_each(procfs::reset_peak_memory);
    }

    pub fn thaw(self) -> std::io::Result<()> {
        // The members of a warm job's frozen cgroup have had no SIGSTOP.
        if self.group.is_none() || self.allowed.is_none() {
            self.signal(Signal::SIGCONT);
        }
        self.group.map_or(Ok(()), |group| group.set_frozen(false))
    }

    /// Kills the stopped processes, children first. The kernel would continue a process group that loses its parent.
    pub fn kill_stopped(&self) {
        self.signal(Signal::SIGKILL);
    }

    fn signal(&self, signal: Signal) {
        for pid in self.members.iter().rev() {
            // If the process has exited, the next check notices.
            let _ = kill(*pid, signal);
        }
    }
}

/// The watchdog's live descendants, sorted by pid; `None` if one of them is not allowed.
fn find_members(allowed: &[Pid]) -> Option<Vec<Pid>> {
    let mut members = Vec::new();
    let mut unvisited = tree::children();
    while let Some(pid) = unvisited.pop() {
        if allowed.contains(&pid) && is_alive(pid) {
            members.push(pid);
            unvisited.extend(procfs::children_of_threads(pid));
        } else if is_alive(pid) {
            return None;
        }
    }
    members.sort_unstable();

    // Check again: if a leftover process exited during the walk, its children were reparented to the watchdog.
    tree::children().iter().all(|pid| members.contains(pid) || !is_alive(*pid)).then_some(members)
}

pub fn is_stopped(pid: Pid) -> bool {
    procfs::threads(pid).all(|thread| Stat::of(thread).is_none_or(|stat| stat.is_halted() || stat.is_held_by_tracer()))
}

fn is_alive(pid: Pid) -> bool {
    Stat::of(pid).is_some_and(|stat| !stat.has_ended())
}
