//! Reports that the output of some jobs may be stored on only one node. Every situation that can leave a log with one
//! copy must lead to this finding, because operators rely on it before they wipe a node.
//!
//! The state does not track second copies. Instead, each node reports the time up to which it has sent and fetched all
//! copies that it is responsible for. That time must be later than the last event that may have left a log with one
//! copy: a membership change, or a node giving up on sending a copy. Later output is safe, because its agent keeps it
//! until two nodes have it.

use std::collections::BTreeMap;

use hodei_logs::copies::members_changed_at;
use hodei_proto::v1::{Finding, Warnings};
use hodei_state::{State, ids::NodeId};

use super::{Severity::Warning, finding, nodes::node_list};

pub fn examine(state: &State, reports: &BTreeMap<NodeId, Warnings>) -> Option<Finding> {
    let is_alone = state.members().filter(|member| member.removed_at.is_none()).count() < 2;
    if is_alone || (state.all_live_attempts().next().is_none() && state.ended_logs().next().is_none()) {
        return None;
    }
    let message = describe(members_changed_at(state).0, reports)?;
    Some(finding("logs_one_copy", Warning, String::new(), message, "hodei-node cluster status"))
}

fn describe(members_changed_at: u64, reports: &BTreeMap<NodeId, Warnings>) -> Option<String> {
    let unsafe_until = reports.values().map(|report| report.gave_up_at_ms).fold(members_changed_at, u64::max);
    let behind: BTreeMap<_, _> = reports.iter().filter(|(_, report)| copied_before(report) <= unsafe_until).collect();
    let nodes: Vec<_> = behind.keys().map(|node| **node).collect();
    if nodes.is_empty() {
        return None;
    }

    let missing = behind.values().map(|report| report.logs_to_send + report.logs_to_copy.values().sum::<u64>());
    let problem = match missing.sum::<u64>() {
        0 => "the output of some jobs may have only one copy; nodes are checking".to_owned(),
        1 => "the output of 1 attempt has only one copy; nodes are making the second one".to_owned(),
        count => format!("the output of {count} attempts has only one copy; nodes are making the second one"),
    };
    Some(format!("{problem} ({}). Wipe no node until they are done", node_list(&nodes)))
}

/// The time before which the reporting node has completed all its log copies. Earlier releases do not report this time,
/// so it is derived from their last scan for missing logs.
fn copied_before(report: &Warnings) -> u64 {
    let of_earlier_release = if report.logs_to_copy.is_empty() { report.looked_at_ms + 1 } else { 0 };
    report.copied_before_ms.unwrap_or(of_earlier_release)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is said if the members changed at 100, node 1 has all copies before 200, and node 2 reports this.
    fn said(report: Warnings) -> String {
        let complete = Warnings { copied_before_ms: Some(200), ..Warnings::default() };
        describe(100, &[(1, complete), (2, report)].into()).unwrap_or_default()
    }

    fn copied(before: u64, missing: u64) -> Warnings {
        let logs_to_copy = (missing > 0).then_some((1, missing)).into_iter().collect();
        Warnings { copied_before_ms: Some(before), logs_to_copy, ..Warnings::default() }
    }

    #[test]
    fn every_node_must_have_its_copies_since_the_members_changed() {
        assert_eq!(said(copied(101, 0)), "");
        assert!(said(copied(100, 0)).contains("nodes are checking (node 2)"));
        assert!(said(copied(90, 3)).starts_with("the output of 3 attempts has only one copy"));
        assert!(said(Warnings { logs_to_send: 1, ..copied(0, 0) }).starts_with("the output of 1 attempt has"));
    }

    #[test]
    fn a_log_on_its_way_is_no_finding_unless_its_sender_gave_up() {
        assert_eq!(said(copied(150, 1)), "");
        assert!(said(Warnings { gave_up_at_ms: 250, ..copied(300, 0) }).contains("(node 1)"));
    }

    #[test]
    fn a_node_of_an_earlier_release_counts_by_its_last_look() {
        let earlier = |looked_at_ms, missing| Warnings { copied_before_ms: None, looked_at_ms, ..copied(0, missing) };
        let is_found = [earlier(100, 0), earlier(99, 0), earlier(100, 1)].map(|report| !said(report).is_empty());
        assert_eq!(is_found, [false, true, true]);
    }
}
