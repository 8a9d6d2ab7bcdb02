//! `cluster members`.

use hodei_api_types::json::Node;
use hodei_proto::v1::MembersRequest;

use super::{node_ids, nodes_table};
use crate::{Global, exit::CommandResult, output};

/// List the members, as confirmed by a quorum.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster members --stale")]
pub struct Args {
    /// Accept an answer that may be out of date; works even if most nodes are down
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let members = global.client()?.read(&MembersRequest { stale: self.stale }).await?;
        let json: Vec<_> = members.nodes.iter().map(Node::from).collect();
        output::print_value(global.output, &nodes_table(&members.nodes, None), json, &node_ids(&members.nodes))
    }
}
