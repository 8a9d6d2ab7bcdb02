//! Refuses the removal of a node that has the only copy of a log or a bundle.
//!
//! For bundles, the state records which nodes store them. For logs, each node periodically reports the copies that it
//! should have but lacks ([`RepairReport`]), which shows that most logs have a second copy. For the remaining logs,
//! every node is asked how long its copy is ([`log_census`]).

use std::collections::{BTreeMap, BTreeSet};

use hodei_logs::{copies, frame::LogKey};
use hodei_proto::v1;
use hodei_state::{
    State,
    ids::{Millis, NodeId},
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Cluster;
use crate::{
    api::storage::log_census::{self, SETTLE_POLL_INTERVAL, SETTLE_TIMEOUT, final_sequence},
    error,
};

/// The logs that a node should store but lacked at its last scan.
struct RepairReport {
    scanned_at: Millis,
    counts_by_holder: BTreeMap<NodeId, u64>,
    /// Empty if the node has reported only counts.
    missing: BTreeSet<LogKey>,
}

impl RepairReport {
    fn new(report: v1::Warnings) -> Self {
        let missing = report.missing_logs.iter().filter_map(|attempt| log_census::log_key(attempt).ok()).collect();
        Self { scanned_at: Millis(report.looked_at_ms), counts_by_holder: report.logs_to_copy, missing }
    }

    fn may_lack(&self, key: LogKey, last_holder: NodeId, ended_at: Option<Millis>) -> bool {
        let may_be_counted = self.missing.is_empty() || self.missing.contains(&key);
        ended_at > Some(self.scanned_at) || (may_be_counted && self.counts_by_holder.contains_key(&last_holder))
    }
}

/// A log of which the leaving node may have the only copy.
struct Candidate {
    key: LogKey,
    /// Whether to assume that the leaving node has the log, if that node does not answer.
    is_presumed_here: bool,
    /// Whether to assume that the log has a second copy, if a node is older than 0.7.0 and cannot be asked. True for a
    /// running attempt whose log is not reported as missing.
    is_presumed_copied: bool,
}

impl Cluster {
    /// Fails unless other members have all logs and bundles of `node`. The error lists what `--lose-logs` would lose.
    pub(super) async fn check_sole_copies(&self, state: &State, node: NodeId) -> Result<(), Status> {
        let logs = self.sole_logs(state, node).await;
        let mut losses = Vec::new();
        if !logs.is_empty() {
            losses.push(format!("the output of {}", log_census::describe(&logs)));
        }
        match self.count_sole_bundles(&self.handle.view().state, node) {
            0 => {}
            1 => losses.push("1 bundle of files".to_owned()),
            count => losses.push(format!("{count} bundles of files")),
        }
        if losses.is_empty() {
            return Ok(());
        }

        let (holds, advice) = if self.peers.is_alive(node) {
            ("holds", "keep it running and try again soon, or see `hodei-node doctor` if no node makes the copies")
        } else {
            ("does not answer, and may hold", "start it, so that other nodes can copy what they lack")
        };
        Err(error::failed_precondition(format!(
            "node {node} {holds} the only copy of {}; {advice}; --lose-logs removes it anyway",
            losses.join(" and of ")
        )))
    }

    /// Counts the bundles that only `node` stores.
    ///
    /// While `node` answers, only copies on members that answer count. If `node` is down, a copy on another silent
    /// member counts too, unless that member has been silent for so long that it is considered gone.
    fn count_sole_bundles(&self, state: &State, node: NodeId) -> usize {
        let is_readable = self.peers.is_alive(node);
        let mut other_holders = log_census::member_ids(state);
        other_holders
            .retain(|&other| other != node && (self.peers.is_alive(other) || !(is_readable || self.is_gone(other))));

        state.count_bundles_held(|holders| {
            holders.contains(&node) && !holders.iter().any(|id| other_holders.contains(id))
        })
    }

    /// The logs that would lose lines with `node`, because its copy is longer than that of any other member. If `node`
    /// does not answer, the logs for which that may be so. Newest first.
    async fn sole_logs(&self, state: &State, node: NodeId) -> Vec<LogKey> {
        let candidates = self.candidates(state, node);
        let keys: Vec<_> = candidates.iter().map(|candidate| candidate.key).collect();
        let own_copies = self.parts.census.longest_copies(&[node], &keys).await;

        // Pair each log with its target: the sequence number that another member's copy must reach. The target is fixed
        // now, because the copy of a growing log always lags behind the original.
        let mut pending = Vec::new();
        for (candidate, last_sequence) in candidates.into_iter().zip(own_copies.last_sequences) {
            if own_copies.has_all_answers {
                pending.push((candidate, last_sequence));
            } else if candidate.is_presumed_here {
                let target = final_sequence(state, candidate.key).unwrap_or(u64::MAX);
                pending.push((candidate, target));
            }
        }

        // Wait briefly for the other members to reach the targets.
        let mut others = log_census::member_ids(state);
        others.retain(|other| *other != node);
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let keys: Vec<_> = pending.iter().map(|(candidate, _)| candidate.key).collect();
            let other_copies = self.parts.census.longest_copies(&others, &keys).await;
            let has_old_node = own_copies.has_old_node || other_copies.has_old_node;

            // Keep waiting only for the logs whose longest copy has not reached the target.
            let mut copied_sequences = other_copies.last_sequences.into_iter();
            pending.retain(|(_, target)| copied_sequences.next().is_none_or(|sequence| sequence < *target));
            if has_old_node {
                // A node of an old release cannot be asked, so a presumed copy has to be enough.
                pending.retain(|(candidate, _)| !candidate.is_presumed_copied);
            }
            if !own_copies.has_all_answers {
                // The leaving node does not answer, but a log is safe if its agent resends it to another node.
                pending.retain(|(candidate, _)| !self.is_delivered_elsewhere(candidate.key, node));
            }

            if pending.is_empty() || Instant::now() >= deadline {
                return pending.into_iter().map(|(candidate, _)| candidate.key).collect();
            }
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// The logs that no other member is known to have, newest first.
    fn candidates(&self, state: &State, node: NodeId) -> Vec<Candidate> {
        let (_count, held_attempts) = state.logs_held_only_by(node, usize::MAX);
        let held_logs: BTreeSet<_> = held_attempts.into_iter().map(|(job, attempt)| LogKey { job, attempt }).collect();
        let reports = self.repair_reports(state);

        let mut candidates = Vec::new();
        for attempt in state.ended_logs().map(|(attempt, _)| attempt).chain(state.all_live_attempts()) {
            let key = LogKey { job: attempt.id.job, attempt: attempt.id.attempt };
            let Some(last_holder) = state.log_location(key.job, key.attempt).last else { continue };

            // Skip the log if its last holder is another node that is alive. If the last holder is down or removed, the
            // leaving node may have the only remaining copy.
            let is_presumed_here = held_logs.contains(&key) || !state.is_member(last_holder);
            if !is_presumed_here && self.peers.is_alive(last_holder) {
                continue;
            }

            // Another node should store a copy. Its repair report can confirm the copy, but only if the log has ended.
            let ended_at = attempt.end.as_ref().map(|end| end.at);
            let expected_holders = copies::expected_holders(state, last_holder, |other| self.is_gone(other));
            let other_holder = expected_holders.iter().find(|holder| **holder != node);
            let report = other_holder.and_then(|holder| reports.get(holder));
            let is_presumed_copied = report.is_some_and(|report| !report.may_lack(key, last_holder, ended_at));
            let is_copy_confirmed = is_presumed_copied && ended_at.is_some();
            if !is_copy_confirmed {
                candidates.push(Candidate { key, is_presumed_here, is_presumed_copied });
            }
        }

        candidates.sort_by_key(|candidate| std::cmp::Reverse(candidate.key));
        candidates
    }

    /// The reports of responsive members about the logs that they lack. Reports from before the last membership change
    /// are ignored, because the membership decides which nodes should store each log.
    fn repair_reports(&self, state: &State) -> BTreeMap<NodeId, RepairReport> {
        let changed_at = copies::members_changed_at(state).0.max(1);
        let mut reports = self.peers.warnings.reports(self.myself.node);
        reports.retain(|node, report| self.peers.is_alive(*node) && report.looked_at_ms >= changed_at);
        reports.into_iter().map(|(node, report)| (node, RepairReport::new(report))).collect()
    }

    /// Whether an attempt is running and its agent is connected to another live node. The agent resends whatever output
    /// its new gateway lacks.
    fn is_delivered_elsewhere(&self, key: LogKey, node: NodeId) -> bool {
        let gateway = self.handle.inspect(|state| {
            state.attempt(key.job, key.attempt).filter(|attempt| attempt.end.is_none())?;
            state.log_location(key.job, key.attempt).gateway
        });
        gateway.is_some_and(|gateway| gateway != node && self.peers.is_alive(gateway))
    }

    fn is_gone(&self, node: NodeId) -> bool {
        !self.peers.is_alive(node) && self.peers.silent_since(node).elapsed() > copies::MEMBER_SILENCE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::JobId;

    use super::*;

    #[test]
    fn a_report_clears_the_earlier_logs_that_it_does_not_name() {
        let [missing, other] = [1, 2].map(|job| LogKey { job: JobId(job), attempt: 1 });
        let counted = v1::Warnings { looked_at_ms: 100, logs_to_copy: [(3, 1)].into(), ..Default::default() };
        let earlier = Some(Millis(50));

        let report = RepairReport::new(v1::Warnings { missing_logs: vec![missing.into()], ..counted.clone() });
        assert!(report.may_lack(missing, 3, earlier));
        assert!(!report.may_lack(other, 3, earlier));
        assert!(report.may_lack(other, 3, Some(Millis(101))));

        let report = RepairReport::new(counted);
        assert!(report.may_lack(other, 3, earlier));
        assert!(!report.may_lack(other, 2, earlier));
    }
}
