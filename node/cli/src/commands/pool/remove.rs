//! `pool remove NAME`.

use hodei_proto::v1::RemovePoolRequest;

use crate::{Global, exit::CommandResult, output};

/// Remove a pool. Its workers are removed once they are idle.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool remove builders")]
pub struct Args {
    /// The pool's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RemovePoolRequest { name: self.name.clone() }).await?;
        output::warn(&answer.warnings);
        output::print_done(global.output, &self.name, "is removed")
    }
}
