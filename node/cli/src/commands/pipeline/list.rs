//! `pipeline list`.

use hodei_api_types::json::{self, Pipeline};
use hodei_proto::v1::{ListPipelinesRequest, PipelineState};

use super::{
    PAGE_SIZE, check_flags,
    get::{job_counts, labels_text},
};
use crate::{
    Global,
    commands::{job::submission::options::Pair, repeats::RepeatFlags},
    exit::CommandResult,
    output::{self, LimitFlag, ListForms, ListPrinter, Table},
    pages::Pages,
};

/// List pipelines, newest first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline list --state failed --label branch=main --limit 20")]
pub struct Args {
    /// Only pipelines with this name, in which * stands for any characters
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Only pipelines in this state: created, active, succeeded, failed or cancelled; may be repeated
    #[arg(long, value_name = "STATE", value_delimiter = ',', value_parser = state)]
    state: Vec<PipelineState>,
    /// Only pipelines with this label; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<Pair>,
    /// Only pipelines of this user
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Only pipelines of this team
    #[arg(long, value_name = "TEAM")]
    team: Option<String>,
    #[command(flatten)]
    repeats: RepeatFlags,
    #[command(flatten)]
    limit: LimitFlag,
}

fn state(text: &str) -> Result<PipelineState, &'static str> {
    let state = PipelineState::from_str_name(&format!("PIPELINE_STATE_{}", text.to_ascii_uppercase()));
    state
        .filter(|state| *state != PipelineState::Unspecified)
        .ok_or("expected created, active, succeeded, failed or cancelled")
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let mut message = ListPipelinesRequest {
            name: self.name.unwrap_or_default(),
            states: self.state.into_iter().map(Into::into).collect(),
            labels: Pair::map(self.label),
            owner: self.owner.unwrap_or_default(),
            team: self.team.unwrap_or_default(),
            ..ListPipelinesRequest::default()
        };
        check_flags(&client, &[("a filter", message != ListPipelinesRequest::default())]).await?;
        message.hide_repeats = self.repeats.should_hide(&client, global.output).await?;

        let forms =
            ListForms { plural: "pipelines", table: &table, json: |it| json::value(it), id: |it| it.id.clone() };
        let mut list = ListPrinter::new(global.output, self.limit, forms);
        message.limit = list.cutoff.page_size(PAGE_SIZE);

        let mut pages = Pages::new(&client, message);
        let mut has_hidden_repeats = false;
        while list.wants_more()
            && let Some(page) = pages.next().await?
        {
            has_hidden_repeats |= page.has_hidden_repeats;
            list.push(page.pipelines.iter().map(Pipeline::from).collect())?;
        }

        list.finish()?;
        if has_hidden_repeats {
            self.repeats.note_hidden();
        }
        Ok(0)
    }
}

fn table(pipelines: &[Pipeline]) -> Table<'static> {
    let owner = output::owner_title(pipelines.iter().map(|pipeline| pipeline.created_by_name.as_deref()));
    #[rustfmt::skip]
    let header = [
        "ID", "NAME", "STATE", "JOBS", "~ENDED", "-FAILED", "+FAILED", "~+DURATION", "UPDATED", owner, "TEAM?",
        "+LABELS?",
    ];
    Table::new(header, pipelines.iter().map(row))
}

fn row(pipeline: &Pipeline) -> [String; 12] {
    [
        output::short(&pipeline.id),
        pipeline.name.clone(),
        pipeline.state.to_owned(),
        pipeline.job_count.to_string(),
        pipeline.jobs_ended.to_string(),
        // Scripts expect the number of all jobs without success.
        pipeline.jobs_failed.to_string(),
        job_counts(pipeline).failed.to_string(),
        output::duration_between(pipeline.started_at.as_ref(), pipeline.finished_at.as_ref()),
        output::shown_time(pipeline.updated_at.as_ref()),
        output::owner_cell(pipeline.created_by_name.as_deref(), pipeline.created_by.as_deref()),
        pipeline.team.clone().unwrap_or_default(),
        labels_text(pipeline),
    ]
}
