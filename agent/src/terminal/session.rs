//! The processes of a program's session.

use std::fs;

use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};

use crate::watchdog::{strays::terminate_session, tree::processes};

/// A process may fork while the list is read.
const ROUNDS: usize = 10;

/// Kills all processes of the session that `leader` has begun, except this one. Blocking.
pub fn end(leader: i32) {
    for _ in 0..ROUNDS {
        let members: Vec<i32> = members(leader).filter(|pid| *pid != Pid::this().as_raw()).collect();
        if members.is_empty() {
            return;
        }
        // All stop first, so that none takes the death of another one for the end of its input.
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            for pid in &members {
                let _ = kill(Pid::from_raw(*pid), signal);
            }
        }
    }
}

/// Asks a program that leads a session to end. An interactive shell ignores SIGTERM, and ends when its terminal is hung up.
pub fn terminate(leader: Pid) {
    terminate_session(leader);
    if has_job_control(leader) {
        let _ = killpg(leader, Signal::SIGHUP);
    }
}

pub fn is_empty(leader: Pid) -> bool {
    members(leader.as_raw()).next().is_none()
}

/// Whether a process controls jobs, as an interactive shell does. It has to ignore SIGTTOU for that.
fn has_job_control(pid: Pid) -> bool {
    hodei_common::hangup::ignores(&pid.to_string(), Signal::SIGTTOU as u32)
}

fn members(leader: i32) -> impl Iterator<Item = i32> {
    processes().map(Pid::as_raw).filter(move |pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        is_in(&stat, leader)
    })
}

/// Whether a line of `/proc/PID/stat` is of a living process in this session. The name may have blanks and parentheses.
fn is_in(stat: &str, leader: i32) -> bool {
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
        assert!(is_in("12 (a) b (c) S 1 12 7 0 -1", 7));
        assert!(!is_in("12 (a) S 7 7 12 0 -1", 7) && !is_in("12 (a) Z 1 12 7 0 -1", 7) && !is_in("", 7));
    }
}
