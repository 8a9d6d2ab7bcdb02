//! `user …`: users and administrators.

mod list;
mod rename;
mod revoke;
mod set;
mod transfer;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage users and administrators.
#[derive(Debug, Subcommand)]
#[command(after_help = "A new user enrolls with a token:\n  hodei-node token create --role user --name ana")]
pub enum Command {
    /// List users and administrators
    List(list::Args),
    /// Give a user or an administrator a name
    Rename(rename::Args),
    /// Set a user's Unix account, default team or email address
    Set(set::Args),
    /// Transfer a user's jobs, schedules and templates to another user
    Transfer(transfer::Args),
    /// Permanently revoke a user or an administrator
    Revoke(revoke::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::List(args) => Box::pin(args.run(global)),
            Self::Rename(args) => Box::pin(args.run(global)),
            Self::Set(args) => Box::pin(args.run(global)),
            Self::Transfer(args) => Box::pin(args.run(global)),
            Self::Revoke(args) => Box::pin(args.run(global)),
        }
    }
}
