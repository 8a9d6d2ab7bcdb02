//! Recognizes attempts that were stopped with their machine.
//!
//! A batch system or a shutdown sends SIGTERM to every process, in any order. A watchdog that gets it hands its job back.
//! If the job is faster than its watchdog, the agent's own SIGTERM shows that the job has not failed by itself.
//! If the agent gets none, the machine stays. The job itself may have signalled its watchdog, so the attempt is lost and uses a retry.

use std::{os::unix::process::ExitStatusExt as _, time::Duration};

use hodei_proto::v1::Reason;
use nix::libc::SIGTERM;
use tokio::time::{Instant, sleep};

use super::{Executor, outcome};
use crate::{
    shutdown::SIGTERM_WINDOW,
    watchdog::wire::{Cause, End},
};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Executor {
    /// The reason to report for a job that has just ended. Only a job that has ended by SIGTERM, or is handed back, waits.
    /// An adopted job may have been handed back by the previous agent.
    pub(super) async fn final_reason(&self, end: End, is_adopted: bool) -> Reason {
        let (status, out_of_memory) = (end.status(), end.out_of_memory);
        let by_sigterm = status.signal() == Some(SIGTERM) || status.code() == Some(128 + SIGTERM);
        match end.cause {
            Cause::Itself if by_sigterm && self.shutdown.coincides(end.outlived_by.unwrap_or_default()).await => {}
            Cause::HandedBack => {}
            cause => return outcome::reason(cause, status, out_of_memory),
        }
        // Below feature level 4, the attempt costs no retry only if the cluster knows of the drain before the result.
        let until = Instant::now() + SIGTERM_WINDOW;
        while !self.roster.is_draining() && Instant::now() < until {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        if is_adopted || self.roster.is_draining() || self.shutdown.is_requested() {
            return outcome::reason(Cause::HandedBack, status, out_of_memory);
        }
        Reason { exit_code: status.code(), signal: status.signal(), ..outcome::lost("its watchdog got SIGTERM") }
    }
}
