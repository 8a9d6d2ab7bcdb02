//! Stops a job that has a checkpoint, and decides whether its programs have finished their last save.
//!
//! Programs often run in a shell, as in `python train.py | tee log`. SIGTERM to all processes has two bad effects:
//!
//! - `tee` dies, so the program fails at its next output. [`LastSave::request`] therefore spares *filters*, which exit
//!   at the end of their input.
//! - The shell dies, so the job's exit status says nothing about the save. But the watchdog inherits the shell's
//!   children, and [`LastSave::is_complete`] uses their statuses.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::ExitStatus,
};

use nix::{
    libc::{SIGTERM, STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO},
    sys::signal::{Signal, kill},
    unistd::{Pid, getsid},
};

use crate::{
    host::procfs::{Stat, processes},
    process::sessions::terminate_session,
};

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];

/// The processes of a job's main session at the time of its SIGTERM, and how they have ended.
pub struct LastSave {
    main: Pid,
    members: BTreeMap<Pid, Member>,
    filters: BTreeSet<Pid>,
}

struct Member {
    parent: Pid,
    is_shell: bool,
    handles_sigterm: bool,
    /// `None` if the process still runs, or if its parent has reaped it.
    status: Option<ExitStatus>,
}

impl LastSave {
    /// Sends SIGTERM to the session of `main`, except to its filters.
    pub fn request(main: Pid) -> Self {
        let session = processes().filter(|pid| getsid(Some(*pid)) == Ok(main));
        let members = session.filter_map(|pid| Some((pid, Member::read(pid)?))).collect();
        let filters = find_filters(&members);
        let save = Self { main, members, filters };

        if save.filters.is_empty() {
            terminate_session(main);
        } else {
            save.terminate_all_but_filters();
        }
        save
    }

    /// A process that was forked after the scan gets no SIGTERM, but is still killed after the grace period.
    fn terminate_all_but_filters(&self) {
        // Signal parents first: a shell whose child dies would start its next command.
        let mut order: Vec<Pid> = self.members.keys().copied().collect();
        order.sort_by_cached_key(|pid| self.depth(*pid));

        for pid in order {
            if !self.filters.contains(&pid) {
                let _ = kill(pid, Signal::SIGTERM);
            }
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    fn depth(&self, pid: Pid) -> usize {
        let lineage = std::iter::successors(self.members.get(&pid), |member| self.members.get(&member.parent));
        lineage.take(self.members.len()).count()
    }

    /// Records the wait(2) status of a process that the watchdog has reaped.
    pub fn record_exit(&mut self, pid: Pid, status: i32) {
        if let Some(member) = self.members.get_mut(&pid) {
            member.status = Some(ExitStatus::from_raw(status));
        }
    }

    /// Whether all programs are known to have exited with 0, and no filter is known to have failed.
    pub fn is_complete(&self) -> bool {
        let mut filter_statuses = self.filters.iter().filter_map(|pid| self.members[pid].status);
        filter_statuses.all(|status| status.success()) && self.has_succeeded(self.main)
    }

    /// Whether a process has exited with 0, or is a terminated shell whose commands have all succeeded.
    fn has_succeeded(&self, pid: Pid) -> bool {
        let Some(member) = self.members.get(&pid) else { return false };
        if member.status.is_some_and(|status| status.success()) {
            return true;
        }
        if !member.is_shell || !member.status.is_none_or(is_sigterm) {
            return false;
        }

        // A shell without a command may have been writing itself.
        let mut commands = self.commands_of(pid).peekable();
        commands.peek().is_some() && commands.all(|command| self.has_succeeded(command))
    }

    fn commands_of(&self, shell: Pid) -> impl Iterator<Item = Pid> {
        let children = self.members.iter().filter(move |(_, member)| member.parent == shell);
        children.map(|(pid, _)| *pid).filter(|pid| !self.filters.contains(pid))
    }
}

impl Member {
    fn read(pid: Pid) -> Option<Self> {
        let stat = Stat::of(pid)?;
        let handles_sigterm = stat.handles(Signal::SIGTERM);
        Some(Self { parent: stat.parent()?, is_shell: is_shell(pid), handles_sigterm, status: None })
    }
}

/// The members that read another member's output from a pipe, and have no handler for SIGTERM. Empty unless a program
/// has a handler, because nothing else saves after the signal.
fn find_filters(members: &BTreeMap<Pid, Member>) -> BTreeSet<Pid> {
    if !members.values().any(|member| member.handles_sigterm && !member.is_shell) {
        return BTreeSet::new();
    }

    let output_pipes = |pid: &Pid| [STDOUT_FILENO, STDERR_FILENO].map(|fd| pipe(*pid, fd));
    let outputs: BTreeSet<PathBuf> = members.keys().flat_map(output_pipes).flatten().collect();
    let reads_an_output = |pid: &Pid| pipe(*pid, STDIN_FILENO).is_some_and(|input| outputs.contains(&input));

    let without_handler = members.iter().filter(|(_, member)| !member.handles_sigterm);
    without_handler.map(|(pid, _)| *pid).filter(reads_an_output).collect()
}

/// The kernel's name for the pipe behind a file descriptor. Both ends have the same name.
fn pipe(pid: Pid, fd: i32) -> Option<PathBuf> {
    let target = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    target.to_str()?.starts_with("pipe:").then_some(target)
}

/// Uses the executable, because the process name may be that of a script. The agent's wrapper of interactive jobs
/// counts too: it only passes on the status of its command.
fn is_shell(pid: Pid) -> bool {
    let Ok(executable) = fs::read_link(format!("/proc/{pid}/exe")) else { return false };
    if env::current_exe().is_ok_and(|own| own == executable) {
        return true;
    }

    let program = if executable.ends_with("busybox") { busybox_applet(pid) } else { executable };
    SHELLS.iter().any(|shell| program.ends_with(shell))
}

fn busybox_applet(pid: Pid) -> PathBuf {
    let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split('\0').map(PathBuf::from).find(|word| !word.ends_with("busybox")).unwrap_or_default()
}

/// A shell exits with 143 if its child has died of SIGTERM.
fn is_sigterm(status: ExitStatus) -> bool {
    status.signal() == Some(SIGTERM) || status.code() == Some(128 + SIGTERM)
}
