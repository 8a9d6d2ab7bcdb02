//! `cluster status`.

use hodei_api_types::json::Cluster;
use hodei_api_types::upgrade::describe_blocking_nodes;
use hodei_proto::v1::{PendingUpgrade, StatusRequest, StatusResponse};
use hodei_state::access::Rights;
use serde::Serialize;

use super::{node_ids, nodes_table};
use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// The command with which an administrator finalizes an upgrade.
const FINALIZE: &str = "`hodei-node cluster upgrade finalize`";

/// Show the nodes and their health; works even without a quorum.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster status --output json")]
pub struct Args {}

struct ClusterStatus(StatusResponse);

impl Output for ClusterStatus {
    fn table(&self) -> String {
        let status = &self.0;
        let leader = status.leader.map_or_else(|| "none known".to_owned(), |leader| format!("node {leader}"));
        let is_shared = status.rights.is_empty() || status.rights == Rights::Shared.as_str();
        let rights = if is_shared { String::new() } else { format!("\nrights: {}", status.rights) };
        let nodes = nodes_table(&status.nodes, status.leader);
        let upgrade = status.upgrade.as_ref().map_or_default(|upgrade| format!("\n\n{}", upgrade_text(upgrade)));

        format!(
            "cluster {}, leader: {leader}, term {}, as node {} sees it{rights}\n\n{nodes}{upgrade}",
            status.cluster_id, status.term, status.answered_by,
        )
    }

    fn json(&self) -> impl Serialize {
        Cluster::from(&self.0)
    }

    fn quiet(&self) -> String {
        node_ids(&self.0.nodes)
    }
}

/// Describes a pending upgrade, and when it will be finalized.
fn upgrade_text(upgrade: &PendingUpgrade) -> String {
    let PendingUpgrade { feature_level, begun, off, old, never, due_in_ms } = upgrade;
    let blocker = describe_blocking_nodes(off, old);
    if *begun {
        let blocker = blocker.map_or_default(|blocker| format!(" It waits because {blocker}."));
        return format!("The upgrade to feature level {feature_level} is being finalized.{blocker}");
    }

    let next = match (blocker, due_in_ms) {
        (Some(blocker), _) => format!("Finalization waits because {blocker}."),
        (None, Some(ms)) => format!("It will be finalized in {}, or now by {FINALIZE}.", rounded_duration(*ms)),
        (None, None) => {
            let nodes: Vec<_> = never.iter().map(u64::to_string).collect();
            format!("Only {FINALIZE} finalizes it: `finalize_after` is `never` on node {}.", nodes.join(", "))
        }
    };
    format!(
        "The upgrade to feature level {feature_level} is not finalized: nodes can return to the previous release.\n{next}"
    )
}

/// Formats a duration in the largest unit that fits, rounded up.
fn rounded_duration(ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000)];
    let (unit, length) = units.into_iter().find(|(_, length)| ms >= *length).unwrap_or(("s", 1_000));
    format!("{} {unit}", ms.div_ceil(length))
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let status = global.client()?.read_from_healthy_node(&StatusRequest {}, |status| status.quorum).await?;
        output::warn(&status.warnings);
        output::print(global.output, &ClusterStatus(status))?;
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_says_what_it_waits_for() {
        let upgrade = PendingUpgrade { feature_level: 2, due_in_ms: Some(518_400_001), ..PendingUpgrade::default() };
        let begins =
            "The upgrade to feature level 2 is not finalized: nodes can return to the previous release.\n".to_owned();
        for (upgrade, expected) in [
            (upgrade.clone(), begins.clone() + "It will be finalized in 7 d, or now by " + FINALIZE + "."),
            (
                PendingUpgrade { off: vec![3], old: vec![1], due_in_ms: None, ..upgrade.clone() },
                begins.clone() + "Finalization waits because node 3 is off and node 1 runs an older release.",
            ),
            (
                PendingUpgrade { never: vec![1, 2], due_in_ms: None, ..upgrade.clone() },
                begins + "Only " + FINALIZE + " finalizes it: `finalize_after` is `never` on node 1, 2.",
            ),
            (
                PendingUpgrade { begun: true, off: vec![3], ..upgrade },
                "The upgrade to feature level 2 is being finalized. It waits because node 3 is off.".to_owned(),
            ),
        ] {
            assert_eq!(upgrade_text(&upgrade), expected);
        }
    }
}
