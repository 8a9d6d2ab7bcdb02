//! `key …`: API keys for the HTTP API.

mod create;
mod list;
mod revoke;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage API keys for the HTTP API.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node key create --name prometheus --scope read --ttl 30d")]
pub enum Command {
    /// Create an API key
    Create(create::Args),
    /// List your API keys, without their secrets; administrators see all
    List(list::Args),
    /// Revoke an API key
    Revoke(revoke::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Create(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Revoke(args) => Box::pin(args.run(global)),
        }
    }
}
