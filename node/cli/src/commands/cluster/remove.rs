//! `cluster remove ID`.

use hodei_proto::v1::RemoveRequest;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Format},
};

/// Remove a node permanently. It transfers leadership first; its id is never reused.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The output of a job is on the node that its agent was connected to. If this node has the only copy of some output, or if\nno majority of the remaining voters answers, the command changes nothing and exits with 1.\n\nExample:\n  hodei-node cluster remove 3"
)]
pub struct Args {
    /// The node's id, as `cluster status` shows it
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// Remove the node even if it has the only copy of some jobs' output, which is then lost
    #[arg(long)]
    lose_logs: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RemoveRequest { node_id: self.id, lose_logs: self.lose_logs }).await?;
        output::warn(&answer.warnings);
        if global.output != Format::Quiet {
            output::note(format_args!("node {} is removed", self.id));
        }
        Ok(0)
    }
}
