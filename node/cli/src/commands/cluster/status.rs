//! `cluster status`.

use std::path::{Path, PathBuf};

use hodei_api_types::json::Cluster;
use hodei_api_types::upgrade::describe_blocking_nodes;
use hodei_client::pki::node_files::{NodeFiles, find_data_dir};
use hodei_proto::v1::{PendingUpgrade, StatusRequest, StatusResponse};
use hodei_state::access::Rights;
use serde::Serialize;

use super::{node_ids, nodes_table};
use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure, code},
    identity::Target,
    local_admin,
    output::{self, Output},
};

/// The command with which an administrator finalizes an upgrade.
const FINALIZE: &str = "`hodei-node cluster upgrade finalize`";

/// Show the nodes and their health; works even without a quorum.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster status --output json")]
pub struct Args {
    /// Ask as the node with this data directory [default: this machine's node, if you have no identity]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

struct ClusterStatus(StatusResponse);

impl Output for ClusterStatus {
    fn table(&self) -> String {
        let status = &self.0;
        let leader = status.leader.map_or_else(|| "none known".to_owned(), |leader| format!("node {leader}"));
        let is_default = status.rights == Rights::Private.as_str();
        let rights = if is_default { String::new() } else { format!("\nrights: {}", status.rights) };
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
    let PendingUpgrade { feature_level, begun, off, old, never, losses, due_in_ms } = upgrade;
    let blocker = describe_blocking_nodes(off, old);
    if *begun {
        let blocker = blocker.map_or_default(|blocker| format!(" It waits because {blocker}."));
        return format!("The upgrade to feature level {feature_level} is being finalized.{blocker}");
    }

    let next = match (blocker, due_in_ms) {
        (Some(blocker), _) => format!("Finalization waits because {blocker}."),
        (None, Some(ms)) => format!("It will be finalized in {}, or now by {FINALIZE}.", rounded_duration(*ms)),
        (None, None) if never.is_empty() => format!("Only {FINALIZE} finalizes it."),
        (None, None) => {
            let nodes: Vec<_> = never.iter().map(u64::to_string).collect();
            format!("Only {FINALIZE} finalizes it: `finalize_after` is `never` on node {}.", nodes.join(", "))
        }
    };
    let losses: Vec<_> = losses.iter().map(|loss| format!("\nAfter finalization, {loss}.")).collect();
    format!(
        "The upgrade to feature level {feature_level} is not finalized: nodes can return to the previous release.\n{next}{}",
        losses.concat()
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
        let status = match self.data_dir {
            Some(dir) => fetch_as_node(global, &dir).await?,
            None if Target::configured_identity(global)?.is_none()
                && let Some(dir) = find_data_dir() =>
            {
                fetch_as_node(global, &dir).await?
            }
            None => fetch(&global.client()?).await?,
        };

        output::warn(&status.warnings);
        output::print(global.output, &ClusterStatus(status))?;
        Ok(0)
    }
}

async fn fetch(client: &Client) -> Result<StatusResponse, Failure> {
    client.read_from_healthy_node(&StatusRequest {}, |status| status.quorum).await
}

/// Asks with the certificate of the node in `data_dir`. Acting as an administrator instead would need a quorum.
async fn fetch_as_node(global: &Global, data_dir: &Path) -> Result<StatusResponse, Failure> {
    let node = NodeFiles::read(data_dir)?;
    let tls = node.as_node()?;
    let client = |servers| Client::new(servers, tls.clone(), global.request_timeout);

    match fetch(&client(local_admin::servers(global, &node)?)).await {
        // Release 0.8.0 refuses nodes. One of its nodes answers during an upgrade, while this machine's node is starting.
        Err(refused) if refused.exit == code::NOT_ALLOWED => {
            let own_address = node.own_address().ok_or(refused)?;
            fetch(&client(vec![own_address])).await
        }
        result => result,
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
