//! `cluster transfer-leader [ID]`.

use hodei_api_types::json::Leadership;
use hodei_proto::v1::TransferLeaderRequest;

use crate::{Global, exit::CommandResult, output};

/// Transfer leadership to another node.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster transfer-leader 2")]
pub struct Args {
    /// The new leader [default: the reachable voter with the newest log]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let answer = client.write_once(&TransferLeaderRequest { to: self.id.unwrap_or(0) }).await?;
        let leadership = Leadership::from(&answer);
        let text = format!("node {} leads in term {}", leadership.leader, leadership.term);
        output::print_value(global.output, &text, &leadership, &leadership.leader.to_string())
    }
}
