//! Signals the sessions of a job's processes, and decides which ones get SIGTERM when the job is stopped.
//!
//! SIGTERM goes to the session of the main process, which includes process groups such as that of `timeout`. A process
//! in another session is left to its parent, and a daemon to the main process, which may still need it. Once the main
//! process has exited, each such process without a parent in the job is a *stray*, and its session gets SIGTERM. No
//! session gets it twice, because many programs give up their checkpoint at the second one.

use std::{collections::BTreeSet, fs, time::Duration};

use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::{Pid, getpgid, getsid},
};

use crate::host::procfs::processes;

/// How often a session is scanned and killed at most. A process may fork during a scan.
const MAX_KILL_ROUNDS: usize = 10;
/// How often to check a stopped job for strays: processes in other sessions whose parent has exited. No signal reports
/// that a process has become one.
pub const STRAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends SIGTERM to each process group of a session. Groups that a signal handler creates are spared.
pub fn terminate_session(session: Pid) {
    let members = processes().filter(|pid| getsid(Some(*pid)) == Ok(session));
    let others: BTreeSet<Pid> = members.flat_map(|pid| getpgid(Some(pid))).filter(|group| *group != session).collect();

    // Signal the leader first: a shell whose child dies would start its next command.
    for group in [session].into_iter().chain(others) {
        let _ = killpg(group, Signal::SIGTERM);
        // A stopped process cannot handle SIGTERM until it continues.
        let _ = killpg(group, Signal::SIGCONT);
    }
}

pub struct Strays {
    signalled: Vec<Pid>,
}

impl Strays {
    /// Ignores `sessions`, which the caller signals in another way.
    pub fn excluding(sessions: &[Pid]) -> Self {
        Self { signalled: sessions.to_vec() }
    }

    /// Sends SIGTERM once to the session of each of the watchdog's `children`. These sessions have only processes of
    /// the job.
    pub fn terminate(&mut self, children: &[Pid]) {
        for session in children.iter().flat_map(|child| getsid(Some(*child))) {
            if !self.signalled.contains(&session) {
                self.signalled.push(session);
                terminate_session(session);
            }
        }
    }
}

/// Kills all processes in the session of `leader`, except the calling one. Blocking.
pub fn kill_session(leader: i32) {
    for _ in 0..MAX_KILL_ROUNDS {
        let members: Vec<i32> = members(leader).filter(|pid| *pid != Pid::this().as_raw()).collect();
        if members.is_empty() {
            return;
        }

        // Stop all processes first, so that none mistakes the death of another for the end of its input.
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            for pid in &members {
                let _ = kill(Pid::from_raw(*pid), signal);
            }
        }
    }
}

/// Asks the session of `leader` to exit. An interactive shell ignores SIGTERM, so it also gets SIGHUP.
pub fn terminate(leader: Pid) {
    terminate_session(leader);
    if has_job_control(leader) {
        let _ = killpg(leader, Signal::SIGHUP);
    }
}

pub fn is_empty(leader: Pid) -> bool {
    members(leader.as_raw()).next().is_none()
}

/// Whether a process uses job control, as an interactive shell does. Such a process has to ignore SIGTTOU.
fn has_job_control(pid: Pid) -> bool {
    hodei_common::hangup::ignores(&pid.to_string(), Signal::SIGTTOU as u32)
}

fn members(leader: i32) -> impl Iterator<Item = i32> {
    processes().map(Pid::as_raw).filter(move |pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        is_in_session(&stat, leader)
    })
}

/// Whether a `/proc/PID/stat` line describes a live process in the session of `leader`. The command name in the line
/// may contain spaces and parentheses.
fn is_in_session(stat: &str, leader: i32) -> bool {
    let Some((_, rest)) = stat.rsplit_once(") ") else { return false };
    let mut fields = rest.split(' ');
    let state = fields.next();
    state != Some("Z") && fields.nth(2).and_then(|session| session.parse().ok()) == Some(leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_by_its_session() {
        assert!(is_in_session("12 (a) b (c) S 1 12 7 0 -1", 7));
        assert!(
            !is_in_session("12 (a) S 7 7 12 0 -1", 7)
                && !is_in_session("12 (a) Z 1 12 7 0 -1", 7)
                && !is_in_session("", 7)
        );
    }
}
