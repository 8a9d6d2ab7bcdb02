//! `pipeline cancel`.

use hodei_proto::v1::{CancelPipelineRequest, CancelPipelineResponse, GetPipelineRequest};

use super::pipeline_help;
use crate::{
    Global,
    commands::confirm,
    exit::CommandResult,
    output::{self, Format},
};

/// Cancel a pipeline and its unfinished jobs. No jobs can be added afterwards.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline cancel release --reason 'wrong branch'")]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    /// Reason to record with the jobs
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Also cancel cleanup jobs, which have `if = "always"`, and the rollback of a failed or unfinished deployment
    #[arg(long)]
    all: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let mut name = String::new();
        if confirm::can_prompt() {
            let request = GetPipelineRequest { pipeline: self.pipeline.clone(), ..Default::default() };
            let found = client.read(&request).await?.pipeline.unwrap_or_default();
            name = found.name;
            if name == self.pipeline {
                confirm::cancel(global, &format!("pipeline {name}"), found.created_by.as_ref()).await?;
            }
        }

        let message = CancelPipelineRequest { pipeline: self.pipeline, reason: self.reason, all: self.all };
        let answer = client.write(&message).await?;
        if global.output != Format::Quiet {
            let outcome = if answer.had_ended { "has already ended; nothing was cancelled" } else { "is cancelled" };
            output::note(format_args!("pipeline {} {outcome}", output::subject(&name, &answer.id)));
            note_rollbacks(&answer);
        }
        Ok(0)
    }
}

pub(super) fn note_rollbacks(answer: &CancelPipelineResponse) {
    if !answer.rollbacks.is_empty() {
        output::note(format_args!(
            "hodei: the rollback still runs: {}; `hodei-node pipeline cancel {} --all` stops it",
            answer.rollbacks.join(", "),
            answer.id
        ));
    }
}
