//! `team …`: named sets of users. [`flag`] has the option `--team` of the commands that submit work.

pub mod flag;
mod list;
pub mod own;
mod put;
mod remove;

use clap::Subcommand;
use hodei_objects::json::Team;

use crate::{Global, exit::CommandFuture, output};

/// Manage teams.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Members may read, cancel and retry the jobs and pipelines of their team.\n\nExample:\n  hodei-node team put web --member ana --member ci\n  hodei-node job run --team web -- make"
)]
pub enum Command {
    /// Create a team, or replace its members
    Put(put::Args),
    /// List teams and their members
    List(list::Args),
    /// Remove a team
    Remove(remove::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Put(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
        }
    }
}

fn members_text(team: &Team) -> String {
    let names = team.members.iter().map(|member| member.name.clone().unwrap_or_else(|| output::short(&member.id)));
    if team.members.is_empty() { "nobody".to_owned() } else { names.collect::<Vec<_>>().join(", ") }
}
