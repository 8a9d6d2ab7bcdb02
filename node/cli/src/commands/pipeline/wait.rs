//! `pipeline wait`.

use std::time::Duration;

use hodei_api_types::json::PipelineAndJobs;
use hodei_proto::v1::GetPipelineResponse;
use tokio::time::timeout;

use super::{
    holds, pipeline_help,
    run::{all_jobs, finish, get_summary, wait_for_end},
};
use crate::{
    Global,
    commands::{job::status::ending::TIMED_OUT, transfer::fetch::Fetch},
    exit::{CommandResult, Failure},
    output::{self, Format},
};

/// Wait until a pipeline has ended; exit with the code of the first job that failed, or with 130 if it was cancelled.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "If --timeout passes first, the exit code is 124. Ctrl-C ends only the wait.\nThe command keeps waiting while the cluster cannot be reached.\nWith --output json, it prints the ended pipeline as `pipeline get` does.\n\nExample:\n  hodei-node pipeline wait release --timeout 1h --fetch out"
)]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    /// Stop waiting after this time; the pipeline keeps running
    #[arg(long, value_name = "TIME", value_parser = crate::duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    fetch: Fetch,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        self.fetch.check(true)?;
        let client = global.client()?;

        let waiting = async {
            tokio::select! {
                ended = wait_for_end(&client, &self.pipeline) => ended,
                never = holds::report(&client, &self.pipeline), if global.output != Format::Quiet => match never {},
            }
        };
        let ended = timeout(self.timeout.unwrap_or(Duration::MAX), waiting).await;
        let timed_out = |_| Failure::new(TIMED_OUT, "timeout", format!("pipeline {} has not ended", self.pipeline));
        let id = ended.map_err(timed_out)??;

        if global.output == Format::Json {
            let answer =
                GetPipelineResponse { jobs: all_jobs(&client, &id).await?, ..get_summary(&client, &id).await? };
            output::print(global.output, &PipelineAndJobs::from(&answer))?;
        }
        finish(global, &client, &id, &self.fetch).await
    }
}
