//! `debug …`: diagnostics.

mod bundle;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Collect diagnostics.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node debug bundle")]
pub enum Command {
    /// Write diagnostics to a tar file, without secrets
    Bundle(bundle::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Bundle(args) => Box::pin(args.run(global)),
        }
    }
}
