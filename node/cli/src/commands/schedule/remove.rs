//! `schedule remove`.

use hodei_proto::v1::RemoveScheduleRequest;

use crate::{Global, exit::CommandResult, output};

/// Remove a schedule. Its active runs continue.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule remove backup")]
pub struct Args {
    /// The schedule's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        global.client()?.write(&RemoveScheduleRequest { name: self.name.clone() }).await?;
        output::print_done(global.output, &self.name, "is removed")
    }
}
