//! Checks whether this node can use the archive's store. The leader also reports the backlog and lost data.

use std::time::Duration;

use hodei_proto::v1::Finding;
use hodei_raft::Handle;
use hodei_state::{State, files::FILES_LEVEL, ids::Millis};

use super::{
    Severity::{Notice, Warning},
    finding,
};
use crate::{
    archive::{Archive, ArchiveStatus},
    describe::early_removal,
};

/// How long the archive may fail without a finding, unless jobs are being removed for lack of space.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(150);
/// How long a job may wait to be archived without a finding.
const WAIT_GRACE_PERIOD_MS: u64 = 900_000;
const MAX_COUNTED_JOBS: usize = 10_000;
const CHECK_COMMAND: &str = "hodei-node store check --config /etc/hodei/node.toml";

pub fn examine(archive: Option<&Archive>, handle: &Handle, is_leader: bool, is_full: bool) -> Vec<Finding> {
    let Some(status) = archive.map(Archive::status) else { return Vec::new() };
    let has_lost = handle.inspect(|state| early_removal(state, state.stamp()).is_some());
    let grace_period = if is_full || has_lost { Duration::ZERO } else { FAILURE_GRACE_PERIOD };
    let mut findings: Vec<_> = store(handle.node_id(), &status, grace_period).into_iter().collect();

    if let Some(now) = handle.next_stamp().filter(|_| is_leader) {
        let state = handle.view().state;
        let removed = state.archive_mark().map_or(0, |mark| mark.lost);
        findings.extend(waiting(&state, now, &status).into_iter().chain(lost(removed, status.incomplete)));
    }
    findings
}

fn store(node: u64, status: &ArchiveStatus, grace_period: Duration) -> Option<Finding> {
    let message = match (&status.failure, &status.delete_error) {
        (Some((reason, since)), _) if since.elapsed() >= grace_period => {
            format!("the archive fails on node {node}: {reason}")
        }
        (_, Some(reason)) => format!("node {node} cannot delete expired objects: {reason}"),
        _ => return None,
    };
    Some(finding("archive_store", Warning, format!("node/{node}"), message, CHECK_COMMAND))
}

fn waiting(state: &State, now: Millis, status: &ArchiveStatus) -> Option<Finding> {
    if state.feature_level() < FILES_LEVEL {
        let message = "nothing is archived until the upgrade is finalized".to_owned();
        return Some(finding("archive_waits", Warning, String::new(), message, "hodei-node cluster upgrade finalize"));
    }

    let mut jobs = state.ended_after(state.archive_mark()?.through);
    let oldest = jobs.next()?.finished_at.filter(|end| end.plus(WAIT_GRACE_PERIOD_MS) < now)?;
    let count = 1 + jobs.take(MAX_COUNTED_JOBS - 1).count();

    let reason = status.failure.as_ref().map_or("it is catching up", |(reason, _)| reason);
    let message = format!(
        "{}{count} ended jobs wait for the archive, the oldest for {} minutes: {reason}. They are not removed unless disks are full",
        if count == MAX_COUNTED_JOBS { "at least " } else { "" },
        (now.0 - oldest.0) / 60_000
    );
    let severity = if status.failure.is_some() || count == MAX_COUNTED_JOBS { Warning } else { Notice };
    Some(finding("archive_waits", severity, String::new(), message, CHECK_COMMAND))
}

/// Reports lost data. This is only a notice, because the data cannot be recovered and the causes have their own
/// findings.
fn lost(removed: u64, incomplete: u64) -> Option<Finding> {
    let parts = [
        (removed > 0).then(|| format!("{removed} jobs that were removed while disks were full")),
        (incomplete > 0).then(|| format!("all or a part of {incomplete} logs or bundles that no node could provide")),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    let message = format!("the archive lacks {}", parts.join(", and "));
    (!parts.is_empty()).then(|| finding("archive_lost", Notice, String::new(), message, ""))
}
