//! Findings about the quorum and the members.

use std::time::Duration;

use hodei_proto::v1::Finding;
use hodei_state::{ids::NodeId, registry::Member};

use super::{
    Severity::{Critical, Warning},
    finding,
    rules::Facts,
};

pub const NO_QUORUM: &str = "no_quorum";
pub const NO_LEADER: &str = "no_leader";
pub const NODE_DOWN: &str = "node_down";
pub const LEADERLESS_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// A node that is silent for this long counts as offline. No restart takes as long.
pub const NODE_OFFLINE_THRESHOLD: Duration = Duration::from_secs(3_600);
/// A node that was heard within this time is running.
const RECENTLY_HEARD: Duration = Duration::from_secs(5);
const START_COMMAND: &str = "systemctl start hodei-node";
const STATUS_COMMAND: &str = "hodei-node cluster status";

/// Reports a missing quorum or leader, an even number of voters, silent members, and unfinished membership changes.
pub fn examine(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = quorum(facts);
    if !facts.has_leader {
        let message = format!("no quorum: this is the local view of node {}", facts.me);
        findings.push(finding(NO_LEADER, Warning, format!("node/{}", facts.me), message, STATUS_COMMAND));
    }

    let members = || facts.state.members().filter(|member| member.removed_at.is_none());
    let voters = members().filter(|member| facts.voters.contains(&member.id)).count();
    if voters > 0 && voters % 2 == 0 {
        let command = "hodei-node token create --role node";
        findings.push(finding("even_voters", Warning, String::new(), even_count_warning("voters", voters), command));
    }

    findings.extend(members().filter_map(|member| down(facts, member)));
    findings.extend(members().filter_map(|member| offline(facts, member)));

    let change = |node: NodeId, message: String| {
        finding("members_change", Warning, format!("node/{node}"), message, STATUS_COMMAND)
    };

    // A new node is missing from its own state until it has replayed the log up to its enrollment.
    let unlisted_self = facts.state.member(facts.me).is_none().then_some(facts.me);
    for node in members().map(|member| member.id).chain(unlisted_self) {
        if !facts.voters.contains(&node) {
            findings.push(change(node, format!("node {node} has joined, but does not vote yet")));
        }
    }

    for &node in facts.voters {
        if !facts.state.is_member(node) {
            let advice = facts.blocked_removal.clone();
            let message = advice.unwrap_or_else(|| format!("node {node} is removed, but still has a vote"));
            findings.push(change(node, message));
        }
    }
    findings
}

pub fn even_count_warning(what: &str, count: usize) -> String {
    format!("an even number of {what}: {count} survive no more failures than {}", count - 1)
}

pub fn node_list(nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
}

/// Reports that the cluster has no quorum, or that one more failure would cost the quorum.
fn quorum(facts: &Facts<'_>) -> Vec<Finding> {
    let voters = facts.voters.len();
    let failed: Vec<_> = facts.voters.iter().copied().filter(|node| !(facts.healthy)(*node)).collect();
    let healthy_count = voters - failed.len();
    let needed = voters / 2 + 1;
    let except = if failed.is_empty() { String::new() } else { format!(" (not {})", node_list(&failed)) };
    let working = format!("{healthy_count} of {voters} nodes work{except}");

    let long_leaderless = facts.leaderless.filter(|duration| *duration >= LEADERLESS_GRACE_PERIOD);
    let no_quorum_reason = if facts.is_led_elsewhere {
        // Another node reaches a leader, so a quorum exists.
        None
    } else if let Some(duration) = long_leaderless {
        Some(format!("no node has led for {} minutes{}", duration.as_secs() / 60, silent(facts)))
    } else {
        (voters > 1 && healthy_count < needed).then(|| working.clone())
    };
    let no_quorum = no_quorum_reason.map(|reason| {
        let message = format!(
            "{reason}: nothing can be changed. Start the nodes that are off; if they are lost, see docs/operate/lost-majority.md"
        );
        finding(NO_QUORUM, Critical, String::new(), message, START_COMMAND)
    });

    // Exactly a majority is healthy.
    let no_spare = (voters > 1 && healthy_count == needed).then(|| {
        let message =
            format!("{working}: if one more fails, nothing can be changed. Start a node, or let another machine join");
        finding("no_spare", Warning, String::new(), message, START_COMMAND)
    });
    no_quorum.into_iter().chain(no_spare).collect()
}

/// A clause for the `no_quorum` message that names the voters that do not answer. It does not go by health, because
/// without a leader every node is unhealthy.
fn silent(facts: &Facts<'_>) -> String {
    let silent: Vec<_> = facts.voters.iter().copied().filter(|node| !(facts.answers)(*node)).collect();
    if silent.is_empty() { String::new() } else { format!(", and there is no answer from {}", node_list(&silent)) }
}

fn down(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let node = member.id;
    let (message, command) = match (facts.unreachable)(node) {
        // A member that contacts this node but cannot be reached advertises a wrong address.
        Some(reason) if (facts.silent)(node) < RECENTLY_HEARD => {
            (format!("node {node} cannot be reached at {reason}"), STATUS_COMMAND)
        }
        _ if (facts.answers)(node) => return None,
        _ => (format!("node {node} at {} does not answer", member.address), START_COMMAND),
    };
    Some(finding(NODE_DOWN, Warning, format!("node/{node}"), message, command))
}

fn offline(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let node = member.id;
    let silent = (facts.silent)(node);
    (silent >= NODE_OFFLINE_THRESHOLD).then(|| {
        let message =
            format!("node {node} at {} has been silent for {} hours", member.address, silent.as_secs() / 3_600);
        finding("node_off", Warning, format!("node/{node}"), message, &format!("hodei-node cluster remove {node}"))
    })
}
