//! `limit …`: concurrency limits and fair-share weights.

mod list;
mod put;
mod remove;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage concurrency limits and fair-share weights.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A job names its limits with --limit. A limit that is not configured allows one job at a time.\nqueue:NAME, team:NAME and user:ID limit all jobs of a queue, a team or a user; only administrators set these.\n\nExample:\n  hodei-node job submit --limit deploy -- ./deploy.sh\n  hodei-node limit put deploy --running 3"
)]
pub enum Command {
    /// Create or update a limit; running jobs are not affected
    Put(put::Args),
    /// List the configured limits
    List(list::Args),
    /// Remove a limit's settings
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

/// The help of every argument that names a limit.
macro_rules! limit_help {
    () => {
        "The name that jobs pass to --limit, or queue:NAME, team:NAME, or user:NAME with a user's name or id"
    };
}
use limit_help;
