//! `pipeline retry`.

use std::path::PathBuf;

use hodei_api_types::json::{RetryPlan, StartedPipeline};
use hodei_proto::v1::{RetryPipelineRequest, RunPipelineResponse};
use hodei_state::dependencies::REPAIR_LEVEL;
use uuid::Uuid;

use super::{
    check_flags, pipeline_help,
    run::{SUBMIT_TIMEOUT, get_summary, run},
};
use crate::{
    Global,
    client::Client,
    commands::{
        feature_level,
        job::submission::file::{check_pipeline_level, read_text},
        resume::ResumeFlag,
        transfer::{fetch::Fetch, send::Uploads},
    },
    exit::{CommandResult, Failure},
    output::{self, Format},
};

/// How many jobs a line names.
const MAX_NAMED_JOBS: usize = 50;

/// Rerun the unsuccessful jobs of a pipeline, as a new pipeline, and follow it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Their downstream jobs run again, too, and so does what was rolled back.\nIf an earlier retry is running or has succeeded, it is shown instead.\n--send and --input-file replace all earlier uploads.\n\nExample:\n  hodei-node pipeline retry release\n  hodei-node pipeline retry nightly --from model -f mended.yaml --dry-run"
)]
pub struct Args {
    #[arg(value_name = "ID", help = pipeline_help!())]
    pipeline: String,
    /// Also rerun the jobs that have succeeded
    #[arg(long)]
    all: bool,
    /// Also rerun this job and its downstream jobs, with all tasks; may be repeated
    #[arg(long, value_name = "JOB", conflicts_with = "all")]
    from: Vec<String>,
    /// Use this pipeline file, which must have the same jobs, dependencies and arrays; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    uploads: Uploads,
    /// Only print what the retry would keep and run
    #[arg(long, conflicts_with = "fetch")]
    dry_run: bool,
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
        let request = self.prepare(&client, global.output).await?;
        let starting = start(&client, &request, global.output);

        if self.dry_run {
            let plan = RetryPlan::from(&starting.await?);
            let text = format!("the retry would run {}", jobs_text(&plan.jobs, plan.job_count));
            return output::print_value(global.output, &text, &plan, &plan.jobs.join("\n"));
        }
        if self.detach {
            output::print(global.output, &StartedPipeline::from(&starting.await?))?;
            return Ok(0);
        }
        run(global, &client, &request.id, starting, &self.fetch).await
    }

    /// Checks that all nodes know the flags, reads the file, and uploads the files to send.
    async fn prepare(&self, client: &Client, format: Format) -> Result<RetryPipelineRequest, Failure> {
        let file = self.file.as_deref().map(|path| read_text(path, "pipeline")).transpose()?;

        check_flags(client, &[("--all", self.all)]).await?;
        let repair_flags = [
            ("--dry-run", self.dry_run),
            ("--from", !self.from.is_empty()),
            ("--file", file.is_some()),
            ("--send or --input-file", !self.uploads.placeholders().is_empty()),
        ];
        if let Some((flag, _)) = repair_flags.into_iter().find(|(_, is_used)| *is_used) {
            feature_level::require(client, REPAIR_LEVEL, flag).await?;
        }
        if let Some((text, _name)) = &file {
            check_pipeline_level(client, text).await?;
        }

        // Resolve the name to an id first. If the request is sent twice, the name may by then mean the new pipeline.
        let pipeline = get_summary(client, &self.pipeline).await?.pipeline.unwrap_or_default().id;
        Ok(RetryPipelineRequest {
            pipeline,
            all: self.all,
            force: self.force,
            resume: self.resume.resolve(client).await?.into(),
            from_jobs: self.from.clone(),
            file: file.map(|(text, _name)| text),
            bundles: self.uploads.upload(client, self.fetch.directory(), format).await?,
            dry_run: self.dry_run,
            id: Uuid::now_v7().to_string(),
        })
    }
}

/// Sends the request, and tells what the retry keeps.
async fn start(
    client: &Client,
    request: &RetryPipelineRequest,
    format: Format,
) -> Result<RunPipelineResponse, Failure> {
    let answer = client.write(request).await?;

    if answer.existing && answer.id != request.id {
        output::note(format_args!("hodei: pipeline {} is an earlier retry; nothing new is started", answer.id));
    } else if let Some(plan) = answer.retry.as_ref().filter(|_| format != Format::Quiet) {
        let jobs = jobs_text(&plan.kept_jobs, plan.kept_job_count);
        let tasks = match plan.kept_tasks {
            0 => String::new(),
            1 => "1 finished task, and ".to_owned(),
            tasks => format!("{tasks} finished tasks, and "),
        };
        output::note(format_args!("hodei: the retry keeps {tasks}{jobs}"));
    }
    output::warn(&answer.warnings);
    Ok(answer)
}

/// Such as `2 jobs: load, model`. `names` may lack some of the `count` jobs.
fn jobs_text(names: &[String], count: u32) -> String {
    let listed = names[..names.len().min(MAX_NAMED_JOBS)].join(", ");
    match count as usize {
        0 => "no job".to_owned(),
        1 => format!("1 job: {listed}"),
        2..=MAX_NAMED_JOBS => format!("{count} jobs: {listed}"),
        _ => format!("{count} jobs: {listed}, …"),
    }
}
