//! Recognizes attempts that were stopped with their machine.
//!
//! A batch system or a shutdown sends SIGTERM to every process, in any order. A watchdog that gets it hands its job back.
//! If the job is faster than its watchdog, the agent's own SIGTERM shows that the job has not failed by itself.

use std::{os::unix::process::ExitStatusExt as _, time::Duration};

use nix::libc::SIGTERM;
use tokio::time::{Instant, sleep};

use super::Executor;
use crate::{
    shutdown::SIGTERM_WINDOW,
    watchdog::wire::{Cause, End},
};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Executor {
    /// The cause to report for a job that has just ended. Only a job that has ended by SIGTERM, or is handed back, waits.
    pub(super) async fn final_cause(&self, end: End) -> Cause {
        let by_sigterm = end.status().signal() == Some(SIGTERM) || end.status().code() == Some(128 + SIGTERM);
        match end.cause {
            Cause::Itself if by_sigterm && self.shutdown.coincides().await => {}
            Cause::HandedBack => {}
            cause => return cause,
        }
        // Below feature level 4, the attempt costs no retry only if the cluster knows of the drain before the result.
        let until = Instant::now() + SIGTERM_WINDOW;
        while !self.roster.is_draining() && Instant::now() < until {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        Cause::HandedBack
    }
}
