//! `cluster upgrade …`: upgrades from one release to the next. See docs/operate/upgrade.md.

mod finalize;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Upgrades of the cluster.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node cluster upgrade finalize")]
pub enum Command {
    /// Enable the new release's features; a downgrade is impossible afterwards
    Finalize(finalize::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Finalize(args) => Box::pin(args.run(global)),
        }
    }
}
