//! The attempts of a job, as the rows of a table.

use hodei_api_types::{
    json,
    reason::{next_text, result_text},
};
use hodei_proto::v1::{Attempt, CancelRequest, JobHold};

use super::{reason_text, time, worker_cell};
use crate::output;

/// One attempt as a row: where and when it ran, how it ended and what happened then.
pub fn row(attempt: &Attempt) -> [String; 10] {
    [
        attempt.number.to_string(),
        worker_cell(&attempt.hostname, &attempt.worker_id),
        output::short(&attempt.session_id),
        short_digest(&attempt.image_digest),
        time(attempt.assigned_at_ms),
        time(attempt.started_at_ms),
        time(attempt.finished_at_ms),
        output::duration_between(
            json::time(attempt.started_at_ms).as_ref(),
            json::time(attempt.finished_at_ms).as_ref(),
        ),
        result_text(attempt, reason_text).unwrap_or_default(),
        next_text(attempt, output::time_text).unwrap_or_default(),
    ]
}

/// The first twelve digits, as Docker shows them.
fn short_digest(digest: &str) -> String {
    digest.split_once(':').map_or(digest, |(_, digits)| digits).chars().take(12).collect()
}

pub fn pull_error_text(attempt: &Attempt) -> Option<String> {
    json::text(&attempt.pull_error).map(|error| format!("used the engine's copy of the image: {error}"))
}

/// Who asked to cancel the job, and why.
pub fn cancel_text(cancel: &CancelRequest) -> String {
    let reason = if cancel.reason.is_empty() { String::new() } else { format!(": {}", cancel.reason) };
    format!("requested by {}{reason}", if cancel.by_name.is_empty() { &cancel.by } else { &cancel.by_name })
}

/// Whether a job is held because the cluster was restored. Nodes hold jobs for no other reason.
pub fn is_restore_hold(hold: &JobHold) -> bool {
    hold.by.as_ref().is_some_and(|by| output::party(by).starts_with("node/"))
}

/// Describes who has held a job, since when, and how to release it.
pub fn hold_text(hold: &JobHold) -> String {
    let by = hold.by.as_ref().map_or_default(output::party);
    if is_restore_hold(hold) {
        return format!(
            "since the cluster was restored on {}: it may have run since the backup; `hodei-node job release` starts it",
            time(hold.since_ms)
        );
    }
    format!("by {by} since {}; `hodei-node job release` starts it", time(hold.since_ms))
}
