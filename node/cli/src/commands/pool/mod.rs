//! `pool …`: worker pools.

mod get;
mod list;
mod pull;
mod remove;
mod set;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage worker pools.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node pool set builders --provider docker --max 5")]
pub enum Command {
    /// Create a pool or change its settings
    Set(Box<set::Args>),
    /// List pools
    List(list::Args),
    /// Show a pool with its settings
    Get(get::Args),
    /// Remove a pool; its workers are removed once they are idle
    Remove(remove::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Set(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
        }
    }
}
