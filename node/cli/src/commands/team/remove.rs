//! `team remove NAME`.

use hodei_api_types::json::Removed;
use hodei_proto::v1::RemoveTeamRequest;

use crate::{Global, exit::CommandResult, output};

/// Remove a team.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The team loses its limit and its secrets. Jobs, schedules, templates and workers keep its name, so a later team of\nthis name gets them.\n\nExample:\n  hodei-node team remove web"
)]
pub struct Args {
    /// The team's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RemoveTeamRequest { name: self.name.clone() }).await?;
        let removed = Removed { name: self.name, warnings: answer.warnings };
        output::warn(&removed.warnings);
        output::print_value(global.output, &format!("team {} is removed", removed.name), &removed, &removed.name)
    }
}
