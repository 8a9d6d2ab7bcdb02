//! Shows the progress of many jobs on stderr: in one updating line on a terminal, otherwise every ten seconds.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::output;

const TTY_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const LOG_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Pauses between two polls for an end that no stream reports. The pause is a tenth of the time since `started`, so
/// that a short wait ends promptly, and a long one sends few requests.
pub async fn poll_delay(started: Instant) {
    sleep((started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
}

/// Periodically calls `poll_status` and shows the status that it returns, if any. Never returns.
pub async fn show<Fut>(poll_status: impl Fn() -> Fut) -> !
where
    Fut: Future<Output = Option<String>>,
{
    let is_terminal = io::stderr().is_terminal();
    let mut last = String::new();
    loop {
        sleep(if is_terminal { TTY_UPDATE_INTERVAL } else { LOG_UPDATE_INTERVAL }).await;
        let Some(text) = poll_status().await else { continue };
        if is_terminal {
            output::status(&text);
        } else if text != last {
            output::note(format_args!("hodei: {text}"));
            last = text;
        }
    }
}

/// Formats a number of jobs: `1 job` or `3 jobs`.
pub fn job_count_text(count: usize) -> String {
    if count == 1 { "1 job".to_owned() } else { format!("{count} jobs") }
}

/// The number of jobs in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    pub total: u32,
    /// Jobs that have ended, with any result.
    pub ended: u32,
    /// Jobs that are assigned to a worker.
    pub running: u32,
    /// Jobs that have failed or timed out. Like skipped and cancelled jobs, they also count in `ended`.
    pub failed: u32,
    pub skipped: u32,
    pub cancelled: u32,
}

impl JobCounts {
    /// Counts the jobs without success, such as `1 failed, 2 skipped`.
    pub fn unsuccessful_text(self) -> String {
        let others = [(self.skipped, "skipped"), (self.cancelled, "cancelled")];
        let others = others.into_iter().filter(|(count, _)| *count > 0);
        let parts = [(self.failed, "failed")].into_iter().chain(others);
        parts.map(|(count, result)| format!("{count} {result}")).collect::<Vec<_>>().join(", ")
    }
}

impl std::fmt::Display for JobCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { total: all, ended, running, .. } = *self;
        let waiting = all.saturating_sub(ended).saturating_sub(running);
        write!(f, "{ended} of {all} ended, {running} running, {waiting} waiting, {}", self.unsuccessful_text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_neither_runs_nor_has_ended_waits() {
        let counts = JobCounts { total: 10, ended: 4, running: 2, failed: 1, ..JobCounts::default() };
        assert_eq!(counts.to_string(), "4 of 10 ended, 2 running, 4 waiting, 1 failed");
    }

    #[test]
    fn one_job_is_singular() {
        assert_eq!([0, 1, 2].map(job_count_text), ["0 jobs", "1 job", "2 jobs"]);
    }
}
