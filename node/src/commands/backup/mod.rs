//! `backup …`: encrypted copies of the cluster's state, stored outside the cluster.

mod check;
mod keygen;
mod list;
mod now;
pub mod source;

use clap::Subcommand;
use hodei_api_types::json;
use hodei_cli::{
    Global,
    exit::{CommandFuture, CommandResult},
    output::{self, Format},
};

/// Manage backups.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  hodei-node backup keygen operator.key      once; keep the file outside the cluster\n  hodei-node backup now\n\ndocs/operate/backups.md explains how to configure backups and how to restore one."
)]
pub enum Command {
    /// Create a backup now
    Now(now::Args),
    /// List the backups
    List(list::Args),
    /// Decrypt and verify a backup without restoring it
    Check(check::Args),
    /// Generate a key that decrypts backups
    Keygen(keygen::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Now(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Check(args) => Box::pin(args.run()),
            Self::Keygen(args) => Box::pin(async move { args.run() }),
        }
    }
}

fn print(format: Format, backups: &[json::Backup]) -> CommandResult {
    let row = |backup: &json::Backup| {
        [backup.taken_at.clone().unwrap_or_default(), size(backup.bytes), backup.address.clone()]
    };
    output::print_list(format, backups, ["TAKEN", "SIZE", "ADDRESS"], row, |backup| &backup.address)
}

fn size(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes.div_ceil(1 << 10)) } else { format!("{} MiB", bytes >> 20) }
}
