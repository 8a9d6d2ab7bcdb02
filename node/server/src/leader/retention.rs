//! Removes finished jobs by age and number, and the oldest ones if there is no room for logs.

use std::time::Duration;

use hodei_raft::Handle;
use hodei_state::{Counts, Retention, State, ids::NodeId, outcome::Outcome, retention};
use tokio::time::{Instant, sleep};

use crate::members::peers::warnings::Warnings;

/// How often to look. All jobs that are due are then removed in batches, one after the other.
const RETENTION_INTERVAL: Duration = Duration::from_secs(60);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What to keep. If fewer than two members have room for logs, a hundredth of the ended jobs goes in each turn: logs need two
/// copies. Only then does retention not wait for the archive.
fn keep(state: &State, is_full: impl Fn(NodeId) -> bool) -> Retention {
    let members = || state.members().filter(|member| member.removed_at.is_none());
    let room = members().filter(|member| !is_full(member.id)).count();
    if room >= members().count().min(2) {
        return Retention { awaits_archive: state.archive_mark().is_some(), ..Retention::default() };
    }
    let Counts { succeeded, failed, cancelled, timeout, .. } = state.counts();
    let ended = succeeded + failed + cancelled + timeout;
    let count = ended.saturating_sub((ended / 100).max(1));
    tracing::warn!(ended, "too few nodes have disk space for logs: the oldest jobs are removed");
    Retention { count: count.min(Retention::default().count), ..Retention::default() }
}

fn is_progress(outcome: &Outcome) -> bool {
    !matches!(outcome, Outcome::Refused(_) | Outcome::Unchanged)
}

/// Runs for as long as the leadership of `term` lasts.
pub async fn run(handle: Handle, warnings: &Warnings, term: u64) {
    loop {
        sleep(RETENTION_INTERVAL).await;
        let keep = keep(&handle.view().state, |node| warnings.has_full_logs(handle.node_id(), node));
        loop {
            // A job's age is measured by the newest time stamp in the log. In an idle cluster that stamp stands still,
            // and old jobs are removed later.
            let state = handle.view().state;
            let Some(command) = retention(&state, state.stamp(), keep) else { break };
            match handle.propose_in_term(term, vec![command], Instant::now() + PROPOSE_TIMEOUT).await {
                Ok(outcomes) if outcomes.iter().any(is_progress) => {}
                // The next look comes later, so that no refusal makes this loop run hot.
                Ok(outcomes) => {
                    tracing::warn!(?outcomes, "the removal of expired records made no progress");
                    break;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot remove finished jobs yet");
                    break;
                }
            }
        }
    }
}
