//! `pipeline list`.

use hodei_objects::json::Pipeline;
use hodei_proto::v1::ListPipelinesRequest;

use crate::{Global, exit::CommandResult, output};

/// List pipelines, newest first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline list --limit 20")]
pub struct Args {
    /// Show at most this many pipelines
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let limit = self.limit as usize;
        let (mut pipelines, mut message) = (Vec::new(), ListPipelinesRequest::default());
        let are_more = loop {
            message.limit = u32::try_from((limit - pipelines.len()).min(1_000)).unwrap_or(1_000);
            let page = client.read(&message).await?;
            pipelines.extend(page.pipelines.iter().map(Pipeline::from));
            if page.next_page_token.is_empty() || pipelines.len() >= limit {
                break !page.next_page_token.is_empty();
            }
            message.page_token = page.next_page_token;
        };
        let header = ["ID", "NAME", "STATE", "JOBS", "ENDED", "FAILED", "UPDATED", "OWNER?", "TEAM?"];
        output::print_list(global.output, &pipelines, header, row, |pipeline| &pipeline.id)?;
        if are_more {
            output::note_more(pipelines.len(), "pipelines");
        }
        Ok(0)
    }
}

fn row(pipeline: &Pipeline) -> [String; 9] {
    [
        output::short(&pipeline.id),
        pipeline.name.clone(),
        pipeline.state.to_owned(),
        pipeline.job_count.to_string(),
        pipeline.jobs_ended.to_string(),
        pipeline.jobs_failed.to_string(),
        pipeline.updated_at.clone().unwrap_or_default(),
        pipeline.created_by_name.clone().unwrap_or_default(),
        pipeline.team.clone().unwrap_or_default(),
    ]
}
