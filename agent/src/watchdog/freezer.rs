//! Keeps the processes of a warm job from running between its attempts.
//!
//! A group of cgroup v2 is frozen as a whole. Otherwise each process gets SIGSTOP: a process that v1 has frozen would not
//! die with its watchdog. Both take effect a little later. Only then is the list of processes final, and so the check for
//! leftovers.

use std::time::Duration;

use hodei_common::retry::Backoff;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::tree::{self, Tree};
use crate::{
    host::{
        cgroup::Cgroup,
        clock::Boot,
        procfs::{self, Stat},
    },
    process::exit::Usage,
};

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_micros(50), Duration::from_millis(10));
/// A process that waits for a disk freezes only afterwards.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Freezer {
    /// The group, if it is frozen as a whole.
    group: Option<Cgroup>,
    /// The processes that may stay.
    allowed: Vec<Pid>,
    /// Those of them that exist.
    members: Vec<Pid>,
    backoff: Backoff,
    until: Boot,
    pub look_at: Boot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freezing {
    UnderWay,
    Done,
    /// There are leftovers, or it takes too long.
    Failed,
}

impl Freezer {
    /// Starts to freeze a tree. `keep` is what the job says, so only those that are found in the tree get a signal.
    #[must_use]
    pub fn start(tree: &Tree, keep: &[i32], now: Boot) -> Option<Self> {
        let allowed: Vec<_> = keep.iter().copied().chain([tree.main().cast_signed()]).map(Pid::from_raw).collect();
        let group = tree.cgroup().filter(|group| group.set_frozen(true).is_ok()).cloned();
        let members = if group.is_some() { Vec::new() } else { find_members(&allowed)? };
        let this =
            Self { group, allowed, members, backoff: POLL_BACKOFF, until: now.plus(FREEZE_TIMEOUT), look_at: now };
        this.signal(Signal::SIGSTOP);
        Some(this)
    }

    pub fn check(&mut self, now: Boot) -> Freezing {
        let is_stopped =
            |pid: &Pid| procfs::threads(*pid).all(|thread| Stat::of(thread).is_none_or(|it| it.is_halted()));
        if !self.group.as_ref().map_or_else(|| self.members.iter().all(is_stopped), Cgroup::is_frozen) {
            self.look_at = now.plus(self.backoff.next_delay());
            return if now < self.until { Freezing::UnderWay } else { Freezing::Failed };
        }
        match find_members(&self.allowed) {
            Some(members) if self.group.is_some() || members == self.members => {
                self.members = members;
                Freezing::Done
            }
            _ => Freezing::Failed,
        }
    }

    /// Whether all processes that were frozen still live.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.members.iter().all(|pid| lives(*pid))
    }

    /// What the frozen processes have used since their start, with the children that they have waited for.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let of = |pid: &Pid| {
            let [user_ms, system_ms] = Stat::of(pid).map(|stat| stat.cpu_ms()).unwrap_or_default();
            Usage { user_ms, system_ms, largest_kib: procfs::peak_memory_kib(*pid).unwrap_or(0) }
        };
        self.members.iter().map(of).fold(Usage::default(), Usage::plus)
    }

    pub fn reset_peak_memory(&self) {
        self.members.iter().copied().for_each(procfs::reset_peak_memory);
    }

    pub fn thaw(self) -> std::io::Result<()> {
        let Some(group) = &self.group else {
            self.signal(Signal::SIGCONT);
            return Ok(());
        };
        group.set_frozen(false)
    }

    fn signal(&self, signal: Signal) {
        for pid in &self.members {
            // The next check finds a process that has ended.
            let _ = kill(*pid, signal);
        }
    }
}

/// The living descendants of the watchdog, in order; `None` if one of them is not allowed.
fn find_members(allowed: &[Pid]) -> Option<Vec<Pid>> {
    let mut members = Vec::new();
    let mut open = tree::children();
    while let Some(pid) = open.pop() {
        if allowed.contains(&pid) && lives(pid) {
            members.push(pid);
            open.extend(procfs::children_of_threads(pid));
        } else if lives(pid) {
            return None;
        }
    }
    members.sort_unstable();
    // A leftover that has ended meanwhile has handed its children to the watchdog.
    tree::children().iter().all(|pid| members.contains(pid) || !lives(*pid)).then_some(members)
}

fn lives(pid: Pid) -> bool {
    Stat::of(pid).is_some_and(|stat| !stat.has_ended())
}
