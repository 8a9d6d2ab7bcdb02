//! `schedule …`: cron schedules for jobs and pipelines.

mod get;
mod kept;
mod list;
mod pause;
mod put;
mod remove;
mod run;
mod test;

use clap::Subcommand;

use crate::{Global, exit::CommandFuture};

/// Manage cron schedules for jobs and pipelines.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  hodei-node schedule put backup -f backup.toml --cron '30 2 * * *' --timezone Europe/Madrid"
)]
pub enum Command {
    /// Create or change a schedule
    Put(Box<put::Args>),
    /// List schedules
    List(list::Args),
    /// Show a schedule with its newest runs
    Get(get::Args),
    /// Start a run now
    Run(run::Args),
    /// Pause a schedule
    Pause(pause::Pause),
    /// Resume a paused schedule
    Resume(pause::Resume),
    /// Remove a schedule; its active runs continue
    Remove(remove::Args),
    /// Preview the run times of a cron expression
    Test(test::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Put(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Run(args) => Box::pin(args.run(global)),
            Self::Pause(args) => Box::pin(args.run(global)),
            Self::Resume(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
            Self::Test(args) => Box::pin(async move { args.run(global) }),
        }
    }

    /// Whether the command works without a cluster.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Test(_))
    }
}
