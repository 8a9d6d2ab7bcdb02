//! `token …`: enrollment tokens for nodes, agents and users.

mod create;
mod list;
mod revoke;

use clap::Subcommand;

pub use self::create::create_token;
use crate::{Global, exit::CommandFuture};

/// Manage enrollment tokens for nodes, agents and users.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node token create --role agent --ttl 24h")]
pub enum Command {
    /// Create a token
    Create(create::Args),
    /// List tokens, without their secrets
    List(list::Args),
    /// Revoke a token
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
