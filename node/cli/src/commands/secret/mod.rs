//! `secret …`: secrets for jobs. No command reads their values back.

mod allow;
mod link;
mod list;
mod put;
mod remove;
mod rotate_key;
mod uses;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage secrets for jobs.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  printf %s \"$PASSWORD\" | hodei-node secret put db/password")]
pub enum Command {
    /// Set a secret's value from stdin or a file
    Put(put::Args),
    /// Link a secret to a secret source, such as Vault
    Link(link::Args),
    /// List secrets; their values are never shown
    List(list::Args),
    /// Allow users or teams to use a restricted secret
    Allow(allow::Allow),
    /// Deny users or teams the use of a restricted secret
    Deny(allow::Deny),
    /// Remove a secret
    Remove(remove::Args),
    /// List the attempts that received secrets, newest first
    Uses(uses::Args),
    /// Replace the key that encrypts secrets
    RotateKey(rotate_key::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Put(args) => Box::pin(args.run(global)),
            Self::Link(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Allow(args) => Box::pin(args.run(global)),
            Self::Deny(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
            Self::Uses(args) => Box::pin(args.run(global)),
            Self::RotateKey(args) => Box::pin(args.run(global)),
        }
    }
}
