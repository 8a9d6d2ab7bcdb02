//! Which processes of a stopped job get SIGTERM, and when.
//!
//! SIGTERM goes to the session of the main process, which includes process groups such as that of `timeout`. A process in another
//! session is left to its parent, and a daemon to the main process, which may still need it. Once the main process has exited, each
//! such process without a parent in the job is a *stray*, and its session gets SIGTERM. No session gets it twice, because many
//! programs give up their checkpoint at the second one.

use std::{collections::BTreeSet, time::Duration};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::{Pid, getpgid, getsid},
};

use super::tree::processes;

/// No signal announces a new stray.
pub const STRAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends SIGTERM to each process group of a session. Groups that a signal handler creates are spared.
pub fn terminate_session(session: Pid) {
    let members = processes().filter(|pid| getsid(Some(*pid)) == Ok(session));
    let others: BTreeSet<Pid> = members.flat_map(|pid| getpgid(Some(pid))).filter(|group| *group != session).collect();
    // The leader first: a shell that loses its child would start its next command.
    for group in [session].into_iter().chain(others) {
        let _ = killpg(group, Signal::SIGTERM);
    }
}

pub struct Strays {
    signalled: Vec<Pid>,
}

impl Strays {
    /// `sessions` get SIGTERM in another way.
    #[must_use]
    pub fn outside(sessions: &[Pid]) -> Self {
        Self { signalled: sessions.to_vec() }
    }

    /// `children` are the watchdog's. Their sessions have only processes of the job.
    pub fn terminate(&mut self, children: &[Pid]) {
        for session in children.iter().flat_map(|child| getsid(Some(*child))) {
            if !self.signalled.contains(&session) {
                self.signalled.push(session);
                terminate_session(session);
            }
        }
    }
}
