//! `template remove`.

use hodei_proto::v1::RemoveTemplateRequest;

use crate::{Global, exit::CommandResult, output};

/// Remove a template with all of its versions. Pipelines that were started from it stay.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node template remove release")]
pub struct Args {
    /// The template's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RemoveTemplateRequest { name: self.name.clone() }).await?;
        output::warn(&answer.warnings);
        output::print_done(global.output, &self.name, "is removed")
    }
}
