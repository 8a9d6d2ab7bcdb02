//! `pipeline remove`.

use hodei_proto::v1::{GetPipelineRequest, Pipeline, RemovePipelineRequest};

use super::pipeline_help;
use crate::{
    Global,
    commands::job::control::remove::{REMOVAL_TIMEOUT, check_archive},
    exit::CommandResult,
    output::{self, Format},
};

/// Remove a pipeline whose jobs have all ended, with their output and files. Only its owner and administrators may.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline remove release")]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    /// Also delete the records and the logs of its jobs in the archive
    #[arg(long)]
    from_archive: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let found = client.read(&GetPipelineRequest { pipeline: self.pipeline, ..Default::default() }).await?;
        let Pipeline { id, name, .. } = found.pipeline.unwrap_or_default();

        let client = client.with_min_timeout(REMOVAL_TIMEOUT);
        let answer = client.write(&RemovePipelineRequest { id: id.clone(), from_archive: self.from_archive }).await?;
        check_archive(self.from_archive, answer.from_archive, &format!("pipeline {id}"))?;
        if global.output != Format::Quiet {
            output::note(format_args!("pipeline {} is removed", output::subject(&name, &id)));
        }
        Ok(0)
    }
}
