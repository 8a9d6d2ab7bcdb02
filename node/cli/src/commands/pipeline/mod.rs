//! `pipeline …`: jobs that belong together.

mod cancel;
mod create;
mod get;
mod holds;
mod list;
mod remove;
mod retry;
pub mod run;
mod wait;

use clap::Subcommand;
use hodei_proto::v1::StatusRequest;
use hodei_state::pipeline::SCHEDULED_PIPELINES_LEVEL;

use crate::{
    Global,
    client::Client,
    exit::{CommandFuture, Failure},
};

const PAGE_SIZE: u32 = 1_000;

/// Run and manage pipelines.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node pipeline run -f release.toml")]
pub enum Command {
    /// Run a pipeline file and show its output until it ends; Ctrl-C cancels it
    Run(run::Run),
    /// Submit a pipeline file without waiting for it to finish
    Submit(run::Args),
    /// Wait until a pipeline has ended, and exit with the code of the first job that failed
    Wait(wait::Args),
    /// Validate a pipeline file
    Check(run::Check),
    /// Rerun the unsuccessful jobs of a pipeline
    Retry(retry::Args),
    /// Create an empty pipeline
    Create(create::Args),
    /// List pipelines, newest first
    List(list::Args),
    /// Show a pipeline with its jobs
    Get(get::Args),
    /// Cancel a pipeline and its unfinished jobs
    Cancel(cancel::Args),
    /// Remove an ended pipeline with its jobs, output and files
    Remove(remove::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Run(args) => Box::pin(args.run(global)),
            Self::Submit(args) => Box::pin(args.submit(global)),
            Self::Wait(args) => Box::pin(args.run(global)),
            Self::Check(args) => Box::pin(async move { args.run() }),
            Self::Retry(args) => Box::pin(args.run(global)),
            Self::Create(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Cancel(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
        }
    }
}

/// Fails if one of the flags is used while the cluster may have old nodes, which would silently ignore it. Each pair
/// holds a flag's name, and whether the user gave that flag.
async fn check_flags(client: &Client, flags: &[(&str, bool)]) -> Result<(), Failure> {
    let Some((flag, _)) = flags.iter().find(|(_, is_used)| *is_used) else { return Ok(()) };
    if client.read(&StatusRequest {}).await?.feature_level < SCHEDULED_PIPELINES_LEVEL {
        return Err(Failure::other(format!("{flag} needs a cluster whose upgrade to release 0.5.0 is finalized")));
    }
    Ok(())
}

/// The help of every argument that names a pipeline.
macro_rules! pipeline_help {
    () => {
        "A pipeline's name or id, four or more of the id's last digits, or `last` for the pipeline that you submitted last"
    };
}
pub(super) use pipeline_help;
