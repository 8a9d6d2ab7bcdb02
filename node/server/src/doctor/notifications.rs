//! Findings about notifications that do not arrive.

use std::collections::BTreeMap;

use hodei_proto::v1::{Finding, Warnings};
use hodei_state::ids::NodeId;

use super::{Severity::Warning, finding, nodes::node_list};

const SHOW_LOG: &str = "journalctl -u hodei-node --grep notif";

/// `dropped` is the number of notifications that were dropped lately.
pub(super) fn examine(reports: &BTreeMap<NodeId, Warnings>, dropped: u64) -> Vec<Finding> {
    let mut findings = Vec::from_iter(examine_settings(reports));

    for (node, report) in reports.iter().filter(|(_, report)| !report.notify_error.is_empty()) {
        let message = format!("notifications fail on node {node}: {}", report.notify_error);
        findings.push(finding("notify_fails", Warning, format!("node/{node}"), message, SHOW_LOG));
    }

    if dropped > 0 {
        let count =
            if dropped == 1 { "1 notification was".to_owned() } else { format!("{dropped} notifications were") };
        let message = format!("{count} dropped, because delivery failed for a day or more than 10,000 waited");
        findings.push(finding("notify_dropped", Warning, String::new(), message, SHOW_LOG));
    }
    findings
}

/// Reports nodes without `[notify]` if others have it, because deliveries must not depend on which node leads.
fn examine_settings(reports: &BTreeMap<NodeId, Warnings>) -> Option<Finding> {
    let is_wanted = reports.values().any(|report| report.has_notify == Some(true));
    let lacking = reports.iter().filter(|(_, report)| report.has_notify == Some(false));
    let lacking: Vec<_> = lacking.map(|(node, _)| *node).collect();
    if !is_wanted || lacking.is_empty() {
        return None;
    }

    let message = format!(
        "[notify] is missing on {}, and only the leader sends notifications: give all nodes the table, and restart them",
        node_list(&lacking)
    );
    Some(finding("notify_settings", Warning, String::new(), message, "systemctl restart hodei-node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(nodes: &[Option<bool>], dropped: u64) -> Vec<String> {
        let reports = nodes.iter().map(|has_notify| Warnings { has_notify: *has_notify, ..Warnings::default() });
        examine(&(1..).zip(reports).collect(), dropped).into_iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn all_nodes_need_the_command_or_none() {
        assert!(codes(&[Some(false), Some(false)], 0).is_empty());
        assert!(codes(&[Some(true), None], 0).is_empty(), "a node of an earlier release cannot have one");
        assert_eq!(codes(&[Some(true), Some(false)], 0), ["notify_settings"]);
    }

    #[test]
    fn dropped_notifications_are_reported() {
        assert_eq!(codes(&[Some(true)], 2), ["notify_dropped"]);
    }
}
