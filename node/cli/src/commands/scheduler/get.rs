//! `scheduler get`.

use hodei_proto::v1::GetSchedulerConfigRequest;

use super::Config;
use crate::{Global, exit::CommandResult, output};

/// Show the scoring weights, backfill, the half-life of fair share, and when unstable workers are set aside.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node scheduler get --output json")]
pub struct Args {
    /// Allow a stale read from one node, without a quorum
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = GetSchedulerConfigRequest { stale: self.stale };
        let answer = global.client()?.read(&message).await?;
        output::print(global.output, &Config(answer.into()))?;
        Ok(0)
    }
}
