//! The commands that run a node or work on its data directory.

mod backup;
mod bootstrap;
mod init;
mod join;
mod recover;
mod restore;
mod run;
mod serve;
mod store;

use clap::Subcommand;
use hodei_cli::{Global, exit::CommandFuture};

/// The commands that run a node or work on its data directory.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a cluster with this node as its first member, and run the node
    Init(init::Args),
    /// Join a cluster, and run the node
    Join(join::Args),
    /// Generate the files that let nodes start at the same time and form one cluster
    Bootstrap(bootstrap::Args),
    /// Run a node whose data directory `init` or `join` has prepared
    Run(run::Args),
    /// Recover the cluster from this node after a permanent loss of quorum
    Recover(recover::Args),
    /// Restore a cluster from a backup, after all nodes were lost
    Restore(restore::Args),
    /// Manage backups
    #[command(subcommand)]
    Backup(backup::Command),
    /// Check the stores for the archive and for backups
    #[command(subcommand)]
    Store(store::Command),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Init(args) => Box::pin(args.run(global)),
            Self::Join(args) => Box::pin(args.run(global)),
            Self::Bootstrap(args) => Box::pin(async move { args.run() }),
            Self::Run(args) => Box::pin(args.run(global)),
            Self::Recover(args) => Box::pin(args.run(global)),
            Self::Restore(args) => Box::pin(args.run(global)),
            Self::Backup(command) => command.run(global),
            Self::Store(command) => command.run(),
        }
    }
}
