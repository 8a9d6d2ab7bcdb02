//! Passes SIGTERM on to the processes of a stopped job that nobody else would tell.
//!
//! SIGTERM goes to the process group of the main process. A process in another group, as under `timeout` or `setsid`, is
//! left to its parent, and a daemon to the main process, which may still need it. Once the main process has exited, each
//! process without a parent in the job is a *stray*, and its group gets SIGTERM. No group gets it twice, because many
//! programs give up their checkpoint at the second one.

use std::time::Duration;

use nix::{
    sys::signal::{Signal, killpg},
    unistd::{Pid, getpgid},
};

/// No signal announces a new stray.
pub const STRAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Strays {
    signalled: Vec<Pid>,
}

impl Strays {
    /// `groups` get SIGTERM in another way.
    #[must_use]
    pub fn outside(groups: &[Pid]) -> Self {
        Self { signalled: groups.to_vec() }
    }

    /// `children` are the watchdog's. The job has sessions of its own, so their groups have no other processes.
    pub fn terminate(&mut self, children: &[Pid]) {
        for group in children.iter().flat_map(|child| getpgid(Some(*child))) {
            if !self.signalled.contains(&group) {
                self.signalled.push(group);
                let _ = killpg(group, Signal::SIGTERM);
            }
        }
    }
}
