//! `limit remove`.

use hodei_proto::v1::RemoveLimitRequest;

use super::limit_help;
use crate::{Global, exit::CommandResult, output};

/// Remove a limit's settings. Jobs that name it then run one at a time.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node limit remove licences")]
pub struct Args {
    #[arg(value_name = "NAME", help = limit_help!())]
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        global.client()?.write(&RemoveLimitRequest { name: self.name.clone() }).await?;
        output::print_done(global.output, &self.name, "is removed")
    }
}
