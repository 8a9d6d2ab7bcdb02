//! `limit …`: concurrency limits and fair-share weights.

mod list;
mod put;
mod remove;

use clap::Subcommand;
use hodei_proto::v1;
use hodei_state::limit::Measure;

use crate::{Global, exit::CommandFuture};

/// Manage concurrency limits, quotas and fair-share weights.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A job names its limits with --limit. A limit that is not configured allows one job at a time.\nqueue:NAME, team:NAME and user:ID limit all jobs of a queue, a team or a user; only administrators set these.\n\nExample:\n  hodei-node job submit --limit deploy -- ./deploy.sh\n  hodei-node limit put deploy --running 3"
)]
pub enum Command {
    /// Create or update a limit; running jobs are not affected
    Put(put::Args),
    /// List the configured limits
    List(list::Args),
    /// Remove a limit's settings
    Remove(remove::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Put(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
        }
    }
}

/// Formats the usage of cores, memory and GPUs, such as `3 of 4 GPUs`. A resource without a quota is an empty string.
fn resources(limit: &v1::Limit) -> [String; 3] {
    let bounds = [
        (Measure::Cpu, limit.cpu_millis_now, limit.cpu_millis),
        (Measure::Memory, limit.memory_mb_now, limit.memory_mb),
        (Measure::Gpus, limit.gpus_now, limit.gpus),
    ];
    bounds.map(|(measure, used, quota)| {
        let Some(quota) = quota else { return String::new() };
        let used = measure.format(used);
        // Only memory repeats its unit, because usage and quota may have different units.
        let used = if measure == Measure::Memory { &used } else { used.split(' ').next().unwrap_or_default() };
        format!("{used} of {}", measure.format(quota))
    })
}

/// The help of every argument that names a limit.
macro_rules! limit_help {
    () => {
        "The name that jobs pass to --limit, or queue:NAME, team:NAME, user:NAME with a user's name or id, or 'user:*' for each user without a limit"
    };
}
use limit_help;
