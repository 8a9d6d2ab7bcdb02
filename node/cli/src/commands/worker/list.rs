//! `worker list`.

use hodei_proto::v1::GetAvailableWorkersRequest;

use super::show::WorkerList;
use crate::{Global, exit::CommandResult, output};

/// List workers.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node worker list --output json")]
pub struct Args {
    /// Also show workers that are gone
    #[arg(long)]
    all: bool,
    /// Allow a stale read from one node, without a quorum
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = GetAvailableWorkersRequest { stale: self.stale, all: self.all, ..Default::default() };
        let answer = global.client()?.read(&message).await?;
        output::print(global.output, &WorkerList(answer.workers))?;
        output::warn(&answer.warnings);
        Ok(0)
    }
}
