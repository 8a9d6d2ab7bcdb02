//! `cluster …`: membership, leadership and upgrades.

mod members;
mod remove;
mod retention;
mod set;
mod space;
mod status;
mod test_alert;
mod transfer_leader;
mod upgrade;

use clap::Subcommand;
use hodei_proto::v1::NodeStatus;

use crate::{Global, exit::CommandFuture, output};

/// Manage the nodes of the cluster.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node cluster status")]
pub enum Command {
    /// Show the nodes and their health; works even without a quorum
    Status(status::Args),
    /// List the members, as confirmed by a quorum
    Members(members::Args),
    /// Change the settings of the cluster
    Set(set::Args),
    /// Show or change how long ended jobs are kept
    Retention(retention::Args),
    /// Show who holds how much disk space
    Space(space::Args),
    /// Remove a node permanently
    Remove(remove::Args),
    /// Transfer leadership to another node
    TransferLeader(transfer_leader::Args),
    /// Send a test alert from every node
    TestAlert(test_alert::Args),
    /// Finalize an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Command),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Status(args) => Box::pin(args.run(global)),
            Self::Members(args) => Box::pin(args.run(global)),
            Self::Set(args) => Box::pin(args.run(global)),
            Self::Retention(args) => Box::pin(args.run(global)),
            Self::Space(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
            Self::TransferLeader(args) => Box::pin(args.run(global)),
            Self::TestAlert(args) => Box::pin(args.run(global)),
            Self::Upgrade(command) => command.run(global),
        }
    }
}

fn nodes_table(nodes: &[NodeStatus], leader: Option<u64>) -> String {
    let rows = nodes.iter().map(|node| {
        let role = if Some(node.id) == leader { "leader" } else { node.role.as_str() };
        let healthy = if node.healthy { "yes" } else { "no" };
        [
            node.id.to_string(),
            node.address.clone(),
            role.to_owned(),
            healthy.to_owned(),
            last_heard_text(node),
            node.applied_index.to_string(),
            node.version.clone(),
        ]
    });
    output::table(["ID", "ADDRESS", "ROLE", "HEALTHY", "LAST HEARD", "APPLIED", "VERSION"], rows)
}

fn last_heard_text(node: &NodeStatus) -> String {
    match node.heard_ms_ago {
        None => "never".to_owned(),
        Some(ms) if node.healthy || ms == 0 => "now".to_owned(),
        Some(ms @ ..60_000) => format!("{}.{} s ago", ms / 1_000, ms % 1_000 / 100),
        Some(ms) => format!("{} min ago", ms / 60_000),
    }
}

fn node_ids(nodes: &[NodeStatus]) -> String {
    nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join("\n")
}
