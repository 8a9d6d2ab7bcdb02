//! `template …`: pipeline files with a name and versions.

mod get;
mod list;
mod put;
mod remove;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage versioned pipeline templates.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  hodei-node template put release -f release.toml\n  hodei-node pipeline run --template release --param channel=stable"
)]
pub enum Command {
    /// Add a version of a template
    Put(put::Args),
    /// List the newest version of each template
    List(list::Args),
    /// Show a template with its parameters
    Get(get::Args),
    /// Remove a template with all of its versions
    Remove(remove::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Put(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
        }
    }
}
