//! `pipeline retry`.

use hodei_api_types::json::StartedPipeline;
use hodei_proto::v1::RetryPipelineRequest;
use uuid::Uuid;

use super::{
    check_flags, pipeline_help,
    run::{SUBMIT_TIMEOUT, get_summary, run},
};
use crate::{
    Global,
    commands::{resume::ResumeFlag, transfer::fetch::Fetch},
    exit::{CommandResult, Failure},
    output,
};

/// Rerun the unsuccessful jobs of a pipeline, as a new pipeline, and follow it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Their downstream jobs run again, too, and so does what was rolled back.\nIf an earlier retry is running or has succeeded, it is shown instead.\n\nExample:\n  hodei-node pipeline retry release"
)]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    /// Also rerun the jobs that have succeeded
    #[arg(long)]
    all: bool,
    /// Retry although a later run of its --replace group, or of its schedule with --overlap replace, exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    resume: ResumeFlag,
    /// Print the new pipeline's id and do not wait
    #[arg(long, conflicts_with = "fetch")]
    detach: bool,
    #[command(flatten)]
    fetch: Fetch,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        self.fetch.check(true)?;
        let client = global.client()?.with_min_timeout(SUBMIT_TIMEOUT);
        check_flags(&client, &[("--all", self.all)]).await?;
        let resume = self.resume.resolve(&client).await?.into();

        // Resolve the name to an id first. If the request is sent twice, the name may by then mean the new pipeline.
        let old = get_summary(&client, &self.pipeline).await?.pipeline.unwrap_or_default().id;
        let id = Uuid::now_v7().to_string();
        let message = RetryPipelineRequest { id: id.clone(), pipeline: old, all: self.all, force: self.force, resume };
        let starting = async {
            let answer = client.write(&message).await?;
            if answer.existing && answer.id != id {
                output::note(format_args!("hodei: pipeline {} is an earlier retry; nothing new is started", answer.id));
            }
            output::warn(&answer.warnings);
            Ok::<_, Failure>(answer)
        };

        if self.detach {
            output::print(global.output, &StartedPipeline::from(&starting.await?))?;
            return Ok(0);
        }
        run(global, &client, &id, starting, &self.fetch).await
    }
}
