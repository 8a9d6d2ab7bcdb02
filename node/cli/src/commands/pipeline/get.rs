//! `pipeline get`.

use std::collections::BTreeSet;

use hodei_api_types::json::{Pipeline, PipelineAndJobs, PipelineJob};
use hodei_api_types::summary::state_label;
use hodei_proto::v1::{GetPipelineRequest, GetPipelineResponse};
use serde::Serialize;

use super::{PAGE_SIZE, pipeline_help};
use crate::{
    Global,
    client::Client,
    commands::{job::output::service, progress::JobCounts},
    exit::{CommandResult, Failure},
    output::{self, Cutoff, Format, LimitFlag, Output},
    pages::Pages,
};

/// Show a pipeline with its jobs, each after its dependencies.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline get release")]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    #[command(flatten)]
    limit: LimitFlag,
}

impl Output for PipelineAndJobs {
    fn table(&self) -> String {
        let pipeline = &self.pipeline;
        let result = pipeline.result.clone().filter(|result| !result.eq_ignore_ascii_case(pipeline.state));
        let params: Vec<_> = pipeline.params.iter().map(|(name, value)| format!("{name}={value:?}")).collect();

        let fields = [
            ("id", pipeline.id.clone()),
            ("name", pipeline.name.clone()),
            ("about", pipeline.description.clone().unwrap_or_default()),
            ("state", pipeline.state.to_owned()),
            ("result", result.unwrap_or_default()),
            ("labels", labels_text(pipeline)),
            ("replaces", pipeline.replace.clone().unwrap_or_default()),
            ("notify", pipeline.notify.clone().unwrap_or_default()),
            (if pipeline.waits_for_limits { "waits for" } else { "limits" }, pipeline.limits.join(", ")),
            ("jobs", jobs_text(pipeline)),
            ("content", if pipeline.redacted { output::private_text(pipeline.team.as_deref()) } else { String::new() }),
            ("template", pipeline.template.clone().unwrap_or_default()),
            ("schedule", pipeline.schedule.clone().unwrap_or_default()),
            ("params", params.join(" ")),
            ("uploads", pipeline.bundles.iter().map(|digest| output::short(digest)).collect::<Vec<_>>().join(", ")),
            ("changed", if pipeline.changed { "by a retry with other files" } else { "" }.to_owned()),
            ("owner", pipeline.created_by_name.clone().or(pipeline.created_by.clone()).unwrap_or_default()),
            ("team", pipeline.team.clone().unwrap_or_default()),
            ("created", output::shown_time(pipeline.created_at.as_ref())),
            ("updated", output::shown_time(pipeline.updated_at.as_ref())),
            ("+duration", output::duration_between(pipeline.started_at.as_ref(), pipeline.finished_at.as_ref())),
        ];

        let mut lines = vec![output::fields(11, fields)];
        lines.extend(pipeline.warnings.iter().map(|warning| output::wrapped_field(11, "warning", warning)));

        let mut sections = vec![lines.join("\n")];
        if !self.jobs.is_empty() {
            let header = ["JOB", "NAME", "-STATE", "+STATE", "+DURATION", "-REASON", "AFTER", "~SUBMITTED", "+REASON?"];
            // A pipe keeps the order that scripts expect, newest first, unless the jobs form a graph.
            let is_graph = self.jobs.iter().any(|job| !job.depends_on.is_empty());
            let jobs =
                if is_graph || output::is_terminal() { in_run_order(&self.jobs) } else { self.jobs.iter().collect() };
            sections.push(output::table(header, jobs.into_iter().map(job_row)));
        }
        sections.join("\n\n")
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.pipeline.id.clone()
    }
}

/// Counts a pipeline's ended jobs by result. In a pipeline that is too large for that, all without success count as failed.
pub(super) fn job_counts(pipeline: &Pipeline) -> JobCounts {
    let [skipped, cancelled] = [pipeline.jobs_skipped, pipeline.jobs_cancelled].map(Option::unwrap_or_default);
    let failed = pipeline.jobs_failed.saturating_sub(skipped + cancelled);
    JobCounts { total: pipeline.job_count, ended: pipeline.jobs_ended, running: 0, failed, skipped, cancelled }
}

fn jobs_text(pipeline: &Pipeline) -> String {
    let unsuccessful = if pipeline.jobs_skipped.is_none() && pipeline.jobs_failed > 0 {
        format!("{} failed, skipped or cancelled", pipeline.jobs_failed)
    } else {
        job_counts(pipeline).unsuccessful_text()
    };
    format!("{}, {} ended, {unsuccessful}", pipeline.job_count, pipeline.jobs_ended)
}

pub(super) fn labels_text(pipeline: &Pipeline) -> String {
    pipeline.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

/// Sorts jobs into stages, so that each follows its dependencies. Within a stage, the oldest job comes first.
fn in_run_order(newest_first: &[PipelineJob]) -> Vec<&PipelineJob> {
    let mut sorted = Vec::new();
    let mut remaining: Vec<_> = newest_first.iter().rev().collect();
    loop {
        let unsorted: BTreeSet<_> = remaining.iter().filter_map(|job| job.name.as_deref()).collect();
        let is_ready = |job: &&PipelineJob| job.depends_on.iter().all(|name| !unsorted.contains(name.as_str()));
        let (stage, later): (Vec<_>, Vec<_>) = remaining.iter().copied().partition(is_ready);
        if stage.is_empty() {
            sorted.extend(later);
            return sorted;
        }

        sorted.extend(stage);
        remaining = later;
    }
}

/// Why a job did not succeed: in full on a terminal, and in the few words that scripts match in a pipe.
pub(super) fn reason_cell(job: &PipelineJob) -> Option<String> {
    let short = job.reason.clone()?;
    Some(job.reason_text.clone().filter(|_| output::is_terminal()).unwrap_or(short))
}

fn job_row(job: &PipelineJob) -> [String; 9] {
    let reason = reason_cell(job).unwrap_or_default();
    [
        output::short(&job.id),
        job.name.clone().unwrap_or_default(),
        if job.held { "held".to_owned() } else { job.state.to_owned() },
        state_label(job.state, job.held, job.reason.as_deref() == Some("skipped")).to_owned(),
        output::duration_between(job.started_at.as_ref(), job.finished_at.as_ref()),
        reason.clone(),
        job.depends_on.join(", "),
        output::shown_time(job.submitted_at.as_ref()),
        reason,
    ]
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let mut cutoff = self.limit.cutoff(global.output);
        let answer = fetch(&client, self.pipeline, &mut cutoff).await?;

        output::print(global.output, &PipelineAndJobs::from(&answer))?;
        if global.output == Format::Table {
            service::note_exits_in_pipeline(&client, &answer.jobs).await;
        }
        cutoff.note("jobs");
        Ok(0)
    }
}

/// Fetches the pipeline with its newest jobs up to the cutoff. They are printed only at the end, sorted into stages.
async fn fetch(client: &Client, pipeline: String, cutoff: &mut Cutoff) -> Result<GetPipelineResponse, Failure> {
    let request = GetPipelineRequest { pipeline, limit: cutoff.page_size(PAGE_SIZE), page_token: String::new() };
    let mut pages = Pages::new(client, request);

    let mut answer = GetPipelineResponse::default();
    while cutoff.wants_more()
        && let Some(page) = pages.next().await?
    {
        answer.jobs.extend(cutoff.take(page.jobs));
        answer.pipeline = page.pipeline;
        // Continue by id, because the name may resolve to a newer pipeline by now.
        pages.request.pipeline = answer.pipeline.as_ref().map_or_default(|pipeline| pipeline.id.clone());
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1;

    use super::*;

    #[test]
    fn skipped_jobs_do_not_count_as_failed() {
        let text = |jobs_skipped, jobs_cancelled| {
            let counts = v1::Pipeline { jobs: 4, jobs_ended: 4, jobs_failed: 3, ..v1::Pipeline::default() };
            jobs_text(&Pipeline::from(&v1::Pipeline { jobs_skipped, jobs_cancelled, ..counts }))
        };

        assert_eq!(text(Some(2), Some(0)), "4, 4 ended, 1 failed, 2 skipped");
        assert_eq!(text(Some(0), Some(3)), "4, 4 ended, 0 failed, 3 cancelled");
        assert_eq!(text(None, None), "4, 4 ended, 3 failed, skipped or cancelled");
    }

    #[test]
    fn jobs_follow_their_dependencies() {
        let job = |name: &str, depends_on: &[&str]| {
            let depends_on = depends_on.iter().map(|&name| name.to_owned()).collect();
            PipelineJob::from(&v1::PipelineJob { name: name.to_owned(), depends_on, ..v1::PipelineJob::default() })
        };
        let newest_first =
            [job("test", &["build"]), job("lint", &["unlisted"]), job("deploy", &["test", "lint"]), job("build", &[])];

        let names: Vec<_> = in_run_order(&newest_first).iter().filter_map(|job| job.name.as_deref()).collect();
        assert_eq!(names, ["build", "lint", "test", "deploy"]);
    }
}
