//! Commits the time that the wall clocks of a majority of nodes have reached. The state needs it in three cases:
//!
//! - The timestamps of log entries have fallen behind the wall clock, and must jump forward ([`ClockWatch`]).
//! - The clock of [`hodei_state::usage`] has drifted from the wall clock.
//! - Attempts are running, but no other log entry advances their usage.

use std::time::Duration;

use hodei_raft::Handle;
use hodei_scheduler::ClockWatch;
use hodei_state::{State, command::Command, extensions::Extensions, usage::TICK_INTERVAL_MS};
use tokio::time::sleep;

const POLL_INTERVAL_MS: u64 = 10_000;
const POLL_INTERVAL_WHILE_BEHIND_MS: u64 = 1_000;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs for as long as the leadership of `term` lasts.
pub async fn run(handle: &Handle, term: u64) {
    let mut watch = ClockWatch::default();
    loop {
        if let Some(command) = due_command(handle, &mut watch).await
            && let Err(error) = handle.propose_in_term(term, vec![command], handle.deadline(PROPOSE_TIMEOUT)).await
        {
            tracing::debug!(%error, "cannot record the time yet");
        }

        let interval_ms = if watch.is_behind() { POLL_INTERVAL_WHILE_BEHIND_MS } else { POLL_INTERVAL_MS };
        sleep(Duration::from_millis(interval_ms)).await;
    }
}

async fn due_command(handle: &Handle, watch: &mut ClockWatch) -> Option<Command> {
    let clock = handle.inspect(|state| state.usage_clock().cloned())?;
    let now = handle.majority_clock().await?;
    let stamp = handle.next_stamp()?;

    if let Some(target) = watch.observe(handle.inspect(State::feature_level), stamp, now) {
        tracing::warn!(
            step_ms = target.0 - stamp.0,
            "the cluster's time is behind the nodes' clocks; stepping forward"
        );
        return Some(Command::ReachTime { now, extensions: Extensions::default().with(Command::STEP_TO, &target) });
    }

    let needs_tick = handle.inspect(|state| {
        state.counts().live_attempts > 0 && state.stamp().plus(TICK_INTERVAL_MS - POLL_INTERVAL_MS) <= stamp
    });
    (needs_tick || !clock.is_accurate(stamp, now))
        .then(|| Command::ReachTime { now, extensions: Extensions::default() })
}
