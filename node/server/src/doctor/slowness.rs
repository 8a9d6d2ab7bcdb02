//! Findings about unhealthy nodes, and about long round trips and slow disks, which delay every write.

use std::time::Duration;

use hodei_proto::v1::Finding;
use hodei_raft::Unhealthy;
use hodei_state::ids::NodeId;

use super::{
    Severity::{Critical, Notice, Warning},
    finding,
};
use crate::members::peers::warnings::CUT_OFF;

const LONG_ROUND_TRIP: Duration = Duration::from_millis(100);
/// A round trip up to this length is only a notice, because the nodes may be far apart on purpose.
const TESTED_ROUND_TRIP: Duration = Duration::from_millis(350);
const SLOW_WRITE: Duration = Duration::from_millis(100);
const DISK_COMMAND: &str = "iostat -x 1";
const STATUS_COMMAND: &str = "hodei-node cluster status";

pub fn examine(me: NodeId, farthest: Option<(NodeId, Duration)>, write_time: Duration) -> Vec<Finding> {
    let about = || format!("node/{me}");
    let far = farthest.filter(|(_, time)| *time >= LONG_ROUND_TRIP).map(|(node, time)| {
        let message = format!(
            "the round trip from node {me} to node {node} takes {} ms, which slows writes and elections",
            time.as_millis()
        );
        let severity = if time > TESTED_ROUND_TRIP { Warning } else { Notice };
        finding("long_round_trip", severity, about(), message, STATUS_COMMAND)
    });

    let slow = (write_time >= SLOW_WRITE).then(|| {
        let message = format!(
            "node {me} takes {} ms to sync a write: give its data directory a faster disk",
            write_time.as_millis()
        );
        finding("slow_disk", Warning, about(), message, DISK_COMMAND)
    });

    far.into_iter().chain(slow).collect()
}

/// What may keep a node from reaching the leader.
#[derive(Clone, Debug)]
pub enum Suspect {
    /// The node runs, but others cannot connect to it. Holds its address and the error.
    Address(String),
    /// The cluster has had several CAs, and the node may not trust the leader's.
    CaRotation,
    Unknown,
}

/// Reports an unhealthy node. Every node derives this finding from the unhealthy node's Hello, because that node's own
/// checks may be blocked on its disk. `node_with_leader` is any node that reaches a leader.
pub fn unhealthy(
    node: NodeId,
    reason: Unhealthy,
    node_with_leader: Option<NodeId>,
    suspect: Suspect,
) -> Option<Finding> {
    let about = format!("node/{node}");
    let message = format!("node {node} is not healthy: {reason}");
    if reason == Unhealthy::DiskHangs {
        return Some(finding("disk_hangs", Critical, about, message, DISK_COMMAND));
    }

    let node_with_leader = node_with_leader?;
    let transfer = format!("hodei-node cluster transfer-leader {node_with_leader}");
    let (advice, command) = match suspect {
        Suspect::Address(error) => {
            (format!("it cannot be reached at {error}. Open its port, or set its --advertise"), STATUS_COMMAND)
        }
        Suspect::CaRotation => {
            let advice = "If it has missed a rotation of the CA, transfer leadership to a node that it trusts";
            (format!("its log says why. {advice}"), transfer.as_str())
        }
        Suspect::Unknown => ("its log says why".to_owned(), transfer.as_str()),
    };
    Some(finding(CUT_OFF, Warning, about, format!("{message}, unlike node {node_with_leader}; {advice}"), command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_is_a_notice_as_far_as_it_is_tested_and_a_slow_disk_a_warning() {
        let found = |round_trip, write| -> Vec<String> {
            let found = examine(1, Some((2, Duration::from_millis(round_trip))), Duration::from_millis(write));
            found.into_iter().map(|finding| format!("{} {}", finding.severity, finding.code)).collect()
        };
        assert_eq!(found(40, 20), [""; 0]);
        assert_eq!(found(305, 150), ["notice long_round_trip", "warning slow_disk"]);
        assert_eq!(found(600, 0), ["warning long_round_trip"]);
    }

    #[test]
    fn a_node_is_cut_off_only_while_another_one_reaches_a_leader() {
        let command = |node_with_leader| {
            unhealthy(3, Unhealthy::NoLeader, node_with_leader, Suspect::CaRotation).map(|finding| finding.command)
        };
        assert_eq!([command(Some(2)), command(None)], [Some("hodei-node cluster transfer-leader 2".to_owned()), None]);
    }

    #[test]
    fn a_rotation_of_the_ca_is_suggested_only_if_it_can_be_the_cause() {
        let message = |suspect| unhealthy(3, Unhealthy::NoLeader, Some(2), suspect).unwrap().message;
        assert!(message(Suspect::CaRotation).contains("rotation"));
        assert!(!message(Suspect::Unknown).contains("rotation"));

        let unreachable = message(Suspect::Address("a:1: timed out".to_owned()));
        assert!(unreachable.contains("a:1: timed out") && !unreachable.contains("rotation"), "{unreachable}");
    }
}
