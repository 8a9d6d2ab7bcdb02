//! `pipeline create NAME`.

use hodei_api_types::json::CreatedPipeline;
use hodei_proto::v1::CreatePipelineRequest;
use uuid::Uuid;

use super::check_flags;
use crate::{
    Global,
    commands::{job::submission::options::Pair, team::flag::TeamFlag},
    exit::CommandResult,
    output,
};

/// Create an empty pipeline.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node pipeline create release --description 'all that a release needs'\n  hodei-node job submit --pipeline release -- make dist\n  hodei-node job release last"
)]
pub struct Args {
    /// The pipeline's name
    name: String,
    /// Description of the pipeline
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// Makes the command safe to repeat: the same key, name and description return the first pipeline
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    idempotency_key: String,
    /// A label of the pipeline; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<Pair>,
    #[command(flatten)]
    team: TeamFlag,
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        let client = global.client()?;
        check_flags(&client, &[("--label", !self.label.is_empty())]).await?;
        self.team.inherit(global).await?;

        let message = CreatePipelineRequest {
            labels: Pair::map(self.label),
            team: self.team.resolve_existing(&client, None).await?,
            charged_team: self.team.charged_team().unwrap_or_default(),
            id: Uuid::now_v7().to_string(),
            name: self.name,
            description: self.description,
            idempotency_key: self.idempotency_key,
        };
        let answer = client.write(&message).await?;

        let created = CreatedPipeline::from(&answer);
        let suffix = if created.existing { " (already exists)" } else { "" };
        output::print_value(global.output, &format!("pipeline {}{suffix}", created.id), &created, &created.id)
    }
}
