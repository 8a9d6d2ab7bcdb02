//! `team list`.

use hodei_api_types::json::Team;
use hodei_proto::v1::ListTeamsRequest;

use super::members_text;
use crate::{Global, exit::CommandResult, output};

/// List teams and their members.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node team list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListTeamsRequest {}).await?;
        let teams: Vec<_> = answer.teams.iter().map(Team::from).collect();
        let row = |team: &Team| [team.name.clone(), members_text(team)];
        output::print_list(global.output, &teams, ["NAME", "MEMBERS"], row, |team| &team.name)
    }
}
