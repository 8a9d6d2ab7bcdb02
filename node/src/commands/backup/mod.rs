//! `backup …`: copies of the cluster's state in a place outside of the cluster.

mod check;
mod keygen;
mod list;
mod now;
pub mod source;

use clap::Subcommand;
use hodei_cli::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};
use hodei_objects::json;
use serde::Serialize;

/// See the module.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  hodei-node backup keygen operator.key      once; keep the file outside of the cluster\n  hodei-node backup now\n\ndocs/restore.md says how to set backups up, and how to come back from one."
)]
pub enum Command {
    /// Make a backup now
    Now(now::Args),
    /// List the backups
    List(list::Args),
    /// Open a backup and read all of it, as a drill
    Check(check::Args),
    /// Make a key that opens backups
    Keygen(keygen::Args),
}

impl Command {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Self::Now(args) => args.run(global).await,
            Self::List(args) => args.run(global).await,
            Self::Check(args) => args.run().await,
            Self::Keygen(args) => args.run(),
        }
    }
}

/// Backups as a table.
struct Listed(Vec<json::Backup>);

impl Output for Listed {
    fn table(&self) -> String {
        let rows = self
            .0
            .iter()
            .map(|backup| [backup.taken_at.clone().unwrap_or_default(), size(backup.bytes), backup.address.clone()]);
        output::table(["TAKEN", "SIZE", "ADDRESS"], rows)
    }

    fn json(&self) -> impl Serialize {
        &self.0
    }

    fn quiet(&self) -> String {
        self.0.iter().map(|backup| backup.address.as_str()).collect::<Vec<_>>().join("\n")
    }
}

fn size(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes.div_ceil(1 << 10)) } else { format!("{} MiB", bytes >> 20) }
}
