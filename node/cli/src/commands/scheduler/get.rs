//! `scheduler get`.

use hodei_proto::v1::GetSchedulerConfigRequest;

use super::Config;
use crate::{Global, exit::CommandResult, output};

/// Show the scoring weights, and when unstable workers are set aside.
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
        let (weights, set_aside) = (answer.weights.unwrap_or_default(), answer.set_aside.unwrap_or_default());
        output::print(global.output, &Config { weights, set_aside })?;
        Ok(0)
    }
}
