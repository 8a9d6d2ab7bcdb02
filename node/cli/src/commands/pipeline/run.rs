//! `pipeline run`, `pipeline submit` and `pipeline check`: pipelines from files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::join_all;
use hodei_api_types::{
    convert::notifications,
    json::{self, StartedPipeline},
    pipelinefile::{self, Plan},
};
use hodei_proto::v1::{
    CancelPipelineRequest, GetPipelineRequest, GetPipelineResponse, Job, JobState, Pipeline, PipelineJob,
    PipelineState, RunPipelineRequest, RunPipelineResponse,
};
use hodei_providers::check_image;
use serde::Serialize;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    PAGE_SIZE,
    cancel::note_rollbacks,
    check_flags,
    get::{job_counts, reason_cell},
    holds,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            output::{merged::MergedLogs, service},
            status::{
                ending::{self, exit_code},
                failed_tasks,
                get::get,
                show::{is_skipped, reason_text},
                wait::{MAX_WATCHED_JOBS, watch},
            },
            submission::{
                file::{check_pipeline_level, read_text, rejection},
                file_hint::{Content, Verb},
                options::Pair,
                run::cancel_interrupted_submission,
            },
        },
        notify::{self, NotifyFlag},
        progress::{self, JobCounts, job_count_text},
        signals::Signals,
        team::flag::TeamFlag,
        transfer::{
            Owner,
            fetch::{Fetch, has_outputs},
            send::Uploads,
        },
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format, Output},
    pages::Pages,
};

pub const SUBMIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The output of pipelines with more jobs than this is not shown.
const MAX_FOLLOWED_JOBS: u32 = 10_000;
/// How many failed jobs, and how many allowed failures, are listed by name at the end of a pipeline.
const MAX_NAMED_FAILURES: usize = 20;
/// How long a pipeline may be blocked by its concurrency limits before the user is told so.
const ADMISSION_DELAY: Duration = Duration::from_millis(300);

/// The file or the template of a pipeline, with its parameters.
#[derive(Debug, clap::Args)]
pub struct File {
    /// A pipeline file in TOML, YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE", required_unless_present = "template")]
    file: Option<PathBuf>,
    /// Use a template instead of a file: NAME or NAME@VERSION
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    template: Option<String>,
    /// The value of a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    param: Vec<Pair>,
}

const EXAMPLES: &str =
    "`run` prints the output of all jobs, prefixed with their names, and exits with the code of the first that fails.
`submit` prints the pipeline's id and does not wait. Every job gets the files of --send and --input-file.

Example:
  hodei-node pipeline run -f release.toml --param channel=beta
  hodei-node pipeline run -f ci.toml --send . --fetch out
  hodei-node pipeline submit -f ci.toml --send . --label branch=main --replace ci/main
  hodei-node pipeline run --template release@3";

/// Run the jobs of a pipeline file in dependency order, and wait for them.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Run {
    #[command(flatten)]
    start: Args,
    #[command(flatten)]
    fetch: Fetch,
}

/// Run the jobs of a pipeline file in dependency order.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    file: File,
    #[command(flatten)]
    uploads: Uploads,
    /// Makes the command safe to repeat: the same key and file return the first pipeline instead of a new one
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    idempotency_key: String,
    /// A label of the pipeline; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<Pair>,
    /// Cancel your earlier pipelines in this group, or those of --team, and start when they have ended
    #[arg(long, value_name = "GROUP", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    replace: Option<String>,
    #[command(flatten)]
    notify: NotifyFlag,
    #[command(flatten)]
    team: TeamFlag,
}

/// Validate a pipeline file, without a connection to a cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pipeline check -f release.toml")]
pub struct Check {
    /// A pipeline file in TOML, YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// The value of a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    param: Vec<Pair>,
}

impl Output for StartedPipeline {
    fn table(&self) -> String {
        let suffix = if self.existing { " (already started)" } else { "" };
        format!("pipeline {}, {} to run{suffix}", self.id, self.jobs)
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.id.clone()
    }
}

/// Reads and validates a pipeline file, and prints its warnings. Returns its content and its plan.
fn read_plan(path: &Path, params: &BTreeMap<String, String>, verb: Verb) -> Result<(String, Plan), Failure> {
    let (file, _name) = read_text(path, "pipeline")?;
    let plan =
        pipelinefile::parse(&file, params).map_err(|error| rejection(path, &file, error, Content::Pipeline, verb))?;
    output::warn(&plan.warnings);
    Ok((file, plan))
}

/// Checks that the images are valid container image names. Some providers accept other names for a job's own
/// image, and only the cluster knows its providers. So such a name is only a warning, unless it contains whitespace.
fn check_images(plan: &Plan) -> Result<(), Failure> {
    for job in &plan.jobs {
        for (name, service) in &job.spec.services {
            let field = format!("jobs.{}.services.{name}.image", job.name);
            let invalid = |expected| Failure::bad_input(format!("{field}: expected {expected}")).with_field(&field);
            check_image(&service.image).map_err(invalid)?;
        }
    }

    let mut seen = BTreeSet::from([""]);
    for job in plan.jobs.iter().filter(|job| seen.insert(&job.spec.image)) {
        let Err(expected) = check_image(&job.spec.image) else { continue };
        let field = format!("jobs.{}.image", job.name);
        if job.spec.image.contains(char::is_whitespace) {
            return Err(Failure::bad_input(format!("{field}: expected {expected}")).with_field(field));
        }
        output::note(format_args!(
            "warning: {field}: expected {expected}; only custom and Firecracker providers accept this name"
        ));
    }
    Ok(())
}

impl Check {
    pub fn run(self) -> CommandResult {
        let (_, plan) = read_plan(&self.file, &Pair::map(self.param), Verb::Check)?;
        check_images(&plan)?;
        output::line(&job_count_text(plan.jobs.len()))?;
        Ok(0)
    }
}

/// A validated request whose files have been uploaded.
struct PreparedRun {
    client: Client,
    request: RunPipelineRequest,
    /// The warnings of the local validation, which are not printed again if the node repeats them.
    printed_warnings: Vec<String>,
}

impl PreparedRun {
    async fn start(&self) -> Result<RunPipelineResponse, Failure> {
        let mut answer = self.client.write(&self.request).await?;
        answer.warnings.retain(|warning| !self.printed_warnings.contains(warning));
        output::warn(&answer.warnings);
        Ok(answer)
    }
}

impl Args {
    /// Validates the pipeline locally, resolves its team, and uploads its files.
    async fn prepare(self, global: &Global, fetch: &Fetch, verb: Verb) -> Result<PreparedRun, Failure> {
        let params = Pair::map(self.file.param);
        let (file, plan) = match &self.file.file {
            Some(path) => {
                let (content, plan) = read_plan(path, &params, verb)?;
                (content, Some(plan))
            }
            None => (String::new(), None),
        };
        let may_have_outputs = plan.as_ref().is_none_or(|plan| plan.jobs.iter().any(|job| has_outputs(&job.spec)));
        fetch.check(may_have_outputs)?;
        if let Some(plan) = &plan {
            self.uploads.check_plan(plan)?;
        }

        let client = global.client()?;
        check_flags(&client, &[("--label", !self.label.is_empty()), ("--replace", self.replace.is_some())]).await?;
        check_pipeline_level(&client, &file).await?;
        if self.notify.value().is_some() {
            notify::check_level(&client, "--notify").await?;
        }
        let mut team_flag = self.team;
        team_flag.inherit(global).await?;
        let team = match &self.file.template {
            Some(template) => team_flag.for_template(&client, template).await?,
            None => team_flag.resolve_existing(&client, None).await?,
        };

        let mut request = RunPipelineRequest {
            team,
            charged_team: team_flag.charged_team().unwrap_or_default(),
            id: Uuid::now_v7().to_string(),
            file,
            template: self.file.template.unwrap_or_default(),
            params,
            idempotency_key: self.idempotency_key,
            labels: Pair::map(self.label),
            replace: self.replace.unwrap_or_default(),
            notify: notifications::to_wire(self.notify.value()),
            ..RunPipelineRequest::default()
        };

        // A repeated run is answered with its first pipeline, whatever has changed since.
        let check = async {
            if request.idempotency_key.is_empty() {
                let id = Uuid::now_v7().to_string();
                client.write(&RunPipelineRequest { id, check_only: true, dry_run: true, ..request.clone() }).await?;
            }
            Ok(())
        };
        request.bundles = self.uploads.upload_after(check, &client, fetch.directory(), global.output).await?;

        let printed_warnings = plan.map_or_default(|plan| plan.warnings);
        Ok(PreparedRun { client: client.with_min_timeout(SUBMIT_TIMEOUT), request, printed_warnings })
    }

    /// Starts the pipeline and prints its id.
    pub async fn submit(self, global: &Global) -> CommandResult {
        let prepared = self.prepare(global, &Fetch::default(), Verb::Submit).await?;
        let answer = prepared.start().await?;
        output::print(global.output, &StartedPipeline::from(&answer))?;
        Ok(0)
    }
}

impl Run {
    /// Starts the pipeline and follows it to its end.
    pub async fn run(self, global: &Global) -> CommandResult {
        let prepared = self.start.prepare(global, &self.fetch, Verb::Run).await?;
        run(global, &prepared.client, &prepared.request.id, prepared.start(), &self.fetch).await
    }
}

/// Starts a pipeline with this id and follows it to its end. A signal cancels it.
pub async fn run(
    global: &Global,
    client: &Client,
    id: &str,
    starting: impl Future<Output = Result<RunPipelineResponse, Failure>>,
    fetch: &Fetch,
) -> CommandResult {
    let mut signals = Signals::listen()?;
    let answer = tokio::select! {
        answer = starting => answer?,
        _ = signals.next() => {
            cancel_interrupted_submission(&format!("pipeline {id}"), cancel(client, id), &mut signals).await;
            return Ok(ending::CANCELLED);
        }
    };
    follow(global, client, &answer, &mut signals, fetch).await
}

/// Shows the output and progress of a started pipeline until it ends, and returns its exit code.
async fn follow(
    global: &Global,
    client: &Client,
    started: &RunPipelineResponse,
    signals: &mut Signals,
    fetch: &Fetch,
) -> CommandResult {
    let id = &started.id;
    if global.output != Format::Quiet {
        output::note(format_args!("hodei: pipeline {id} ({} to run)", started.jobs));
    }

    let progress_text = || async { Some(format!("jobs: {}", counts(&get_summary(client, id).await.ok()?))) };
    let following = async {
        tokio::select! {
            result = follow_output(client, id, started.jobs) => result,
            never = progress::show(progress_text) => match never {},
            never = holds::report(client, id), if global.output != Format::Quiet => match never {},
            never = report_if_waiting(client, id), if global.output != Format::Quiet => match never {},
        }
    };
    tokio::pin!(following);

    // The first signal cancels the pipeline, and the second one stops waiting for it.
    tokio::select! {
        result = &mut following => result?,
        _ = signals.next() => {
            output::note("hodei: cancelling the pipeline; press Ctrl-C again to stop waiting");
            cancel(client, id).await?;
            tokio::select! {
                result = &mut following => result?,
                _ = signals.next() => return Ok(ending::CANCELLED),
            }
        }
    }

    output::clear_status();
    finish(global, client, id, fetch).await
}

/// After [`ADMISSION_DELAY`], prints why the pipeline has not been admitted, if it still waits. Never returns.
async fn report_if_waiting(client: &Client, id: &str) -> ! {
    tokio::time::sleep(ADMISSION_DELAY).await;
    match get_summary(client, id)
        .await
        .ok()
        .and_then(|current| current.pipeline)
        .filter(|current| current.waits_for_limits)
    {
        Some(current) if current.limits.is_empty() => {
            output::note("hodei: the pipeline waits for the one that it replaces");
        }
        Some(current) => {
            output::note(format_args!("hodei: the pipeline waits for its limits: {}", current.limits.join(", ")));
        }
        None => {}
    }
    std::future::pending().await
}

/// Reports the result of a finished pipeline, fetches its files, and returns the exit code.
pub(super) async fn finish(global: &Global, client: &Client, id: &str, fetch: &Fetch) -> CommandResult {
    let pipeline = get_summary(client, id).await?.pipeline.unwrap_or_default();
    if pipeline.jobs_failed > 0 && global.output != Format::Quiet {
        report_allowed_failures(client, id).await?;
    }

    let exit = report_result(client, &pipeline).await?;
    let owner = Owner::Pipeline(pipeline.id.clone());
    fetch.download_after_exit(client, &owner, exit, global.output).await
}

async fn report_allowed_failures(client: &Client, id: &str) -> Result<(), Failure> {
    let mut jobs = all_jobs(client, id).await?;
    jobs.retain(|job| job.allowed_failure);
    jobs.sort_by_key(|job| job.finished_at_ms);

    for job in jobs.iter().take(MAX_NAMED_FAILURES) {
        let reason = reason_cell(&json::PipelineJob::from(job)).map_or_default(|reason| format!(": {reason}"));
        output::note(format_args!("hodei: job {} has failed, which is allowed{reason}", job.name));
    }
    if jobs.len() > MAX_NAMED_FAILURES {
        output::note(format_args!("hodei: further allowed failures: {}", jobs.len() - MAX_NAMED_FAILURES));
    }
    Ok(())
}

/// Prints the output of all jobs until the pipeline has ended.
async fn follow_output(client: &Client, id: &str, jobs: u32) -> Result<(), Failure> {
    if jobs <= MAX_FOLLOWED_JOBS {
        let jobs = all_jobs(client, id).await?;
        return MergedLogs::following(jobs.into_iter().rev().map(|job| job.id)).run(client).await.map(drop);
    }

    output::note(
        "hodei: the output of more than 10,000 jobs is not shown; use `hodei-node job logs` for individual jobs",
    );
    wait_for_end(client, id).await.map(drop)
}

/// Waits for the end of a pipeline, also while the cluster cannot be reached. Returns its id.
pub(super) async fn wait_for_end(client: &Client, pipeline: &str) -> Result<String, Failure> {
    let mut pipeline = pipeline.to_owned();
    let mut polling_since = Instant::now();
    loop {
        match get_summary(client, &pipeline).await.map(|current| current.pipeline.unwrap_or_default()) {
            Ok(current)
                if current.jobs_ended == current.jobs
                    && !matches!(current.state(), PipelineState::Created | PipelineState::Active) =>
            {
                return Ok(current.id);
            }
            Ok(current) => {
                // Continue by id, because the name may soon resolve to a newer pipeline.
                pipeline = current.id;

                // Once one stream covers all unfinished jobs, their ends replace the polls.
                let unfinished = current.jobs.saturating_sub(current.jobs_ended) as usize;
                if (1..=MAX_WATCHED_JOBS).contains(&unfinished) && wait_for_jobs(client, &pipeline).await {
                    polling_since = Instant::now();
                    continue;
                }
            }
            Err(failure) if failure.exit != code::UNREACHABLE => return Err(failure),
            Err(_) => {}
        }
        progress::poll_delay(polling_since).await;
    }
}

/// Waits for the unfinished jobs of a pipeline. Returns false if there were none, or if a request has failed.
async fn wait_for_jobs(client: &Client, pipeline: &str) -> bool {
    let jobs = all_jobs(client, pipeline).await.unwrap_or_default();
    let unfinished: BTreeSet<_> =
        jobs.into_iter().filter(|job| !ending::is_final_state(job.state())).map(|job| job.id).collect();
    !unfinished.is_empty() && watch(client, unfinished, drop).await.is_ok()
}

/// The job of a pipeline that failed first. Ignores skipped jobs and allowed failures.
pub async fn first_failure(client: &Client, id: &str) -> Result<Option<Job>, Failure> {
    let jobs = all_jobs(client, id).await?;
    let Some(first) = failures(&jobs).first().copied() else { return Ok(None) };
    get(client, &first.id, false).await.map(Some)
}

/// The jobs that have ended without success, in the order of their ends. Ignores skipped jobs and allowed failures.
fn failures(jobs: &[PipelineJob]) -> Vec<&PipelineJob> {
    let is_failure = |job: &&PipelineJob| {
        matches!(job.state(), JobState::Failed | JobState::Timeout | JobState::Cancelled)
            && !is_skipped(job.reason.as_ref())
            && !job.allowed_failure
    };
    let mut failed: Vec<_> = jobs.iter().filter(is_failure).collect();

    // Prefer a job that has failed to one that was only cancelled, even if the failure came later.
    failed.sort_by_key(|job| (is_only_cancelled(job), job.finished_at_ms));
    failed
}

fn is_only_cancelled(job: &PipelineJob) -> bool {
    job.state() == JobState::Cancelled && job.array.is_none_or(|tasks| tasks.failed == 0)
}

/// Counts the jobs without success, such as `of 4 jobs, 3 failed, 1 skipped`.
fn result_counts_text(jobs: &[PipelineJob]) -> String {
    let mut counts = JobCounts::default();
    for job in failures(jobs) {
        if is_only_cancelled(job) {
            counts.cancelled += 1;
        } else {
            counts.failed += 1;
        }
    }

    let skipped = jobs.iter().filter(|job| is_skipped(job.reason.as_ref())).count();
    counts.skipped = u32::try_from(skipped).unwrap_or(u32::MAX);
    format!("of {}, {}", job_count_text(jobs.len()), counts.unsuccessful_text())
}

/// Names the first failed jobs on stderr, each with its reason and its failed tasks.
async fn report_failures(client: &Client, failed: &[&PipelineJob]) {
    let notes = failed.iter().take(MAX_NAMED_FAILURES).map(async |job| {
        // Ignore errors: the pipeline has ended, so an outage must not change the exit code.
        let details = get(client, &job.id, false).await.unwrap_or_default();
        let mut notes = failed_tasks::notes(client, &details, Some(job.name.as_str())).await;

        let reason = details.reason.as_ref().or(job.reason.as_ref());
        let reason = reason.map_or_else(|| "did not succeed".to_owned(), reason_text);
        notes.push(format!("hodei: job {}: {reason}", job.name));
        notes
    });

    for note in join_all(notes).await.concat() {
        output::note(note);
    }
    if failed.len() > MAX_NAMED_FAILURES {
        output::note(format_args!("hodei: further jobs without success: {}", failed.len() - MAX_NAMED_FAILURES));
    }
}

/// Reports why the pipeline did not succeed, and returns the exit code of the first job that failed.
async fn report_result(client: &Client, pipeline: &Pipeline) -> CommandResult {
    let id = &pipeline.id;
    let state = pipeline.state();
    if state == PipelineState::Succeeded {
        return Ok(0);
    }
    if pipeline.result == "cancelled" {
        output::note(format_args!("hodei: pipeline {} was cancelled or replaced", output::subject(&pipeline.name, id)));
        return Ok(ending::CANCELLED);
    }

    let jobs = all_jobs(client, id).await?;
    let failed = failures(&jobs);
    let Some(first) = failed.first() else {
        return Ok(if state == PipelineState::Cancelled { ending::CANCELLED } else { code::FAILURE });
    };
    let job = get(client, &first.id, false).await?;

    let suffix = if state == PipelineState::Failed {
        format!("; `hodei-node pipeline retry {id}` reruns the unsuccessful jobs")
    } else {
        String::new()
    };
    service::note_exits_in_pipeline(client, &jobs).await;
    report_failures(client, &failed).await;
    output::note(format_args!("hodei: {}{suffix}", result_counts_text(&jobs)));

    // A cancelled pipeline can still have the result `failed`. Then exit as for a failure, even if the reported job was
    // only cancelled. Otherwise use the job's exit code, but at least 1, because the pipeline has not succeeded.
    let is_cancelled = state == PipelineState::Cancelled && job.state() == JobState::Cancelled;
    Ok(if is_cancelled && pipeline.result == "failed" { code::FAILURE } else { exit_code(&job).max(1) })
}

async fn cancel(client: &Client, pipeline: &str) -> Result<(), Failure> {
    let message = CancelPipelineRequest { pipeline: pipeline.to_owned(), reason: "interrupted".to_owned(), all: false };
    note_rollbacks(&client.write(&message).await?);
    Ok(())
}

/// Fetches a pipeline with at most one of its jobs.
pub async fn get_summary(client: &Client, pipeline: &str) -> Result<GetPipelineResponse, Failure> {
    page(client, pipeline, 1, String::new()).await
}

/// All jobs of a pipeline, newest first.
pub async fn all_jobs(client: &Client, pipeline: &str) -> Result<Vec<PipelineJob>, Failure> {
    let request = GetPipelineRequest { pipeline: pipeline.to_owned(), limit: PAGE_SIZE, page_token: String::new() };
    Pages::new(client, request).all().await
}

async fn page(client: &Client, pipeline: &str, limit: u32, page_token: String) -> Result<GetPipelineResponse, Failure> {
    let message = GetPipelineRequest { pipeline: pipeline.to_owned(), limit, page_token };
    client.read(&message).await
}

fn counts(answer: &GetPipelineResponse) -> JobCounts {
    let current = answer.pipeline.clone().unwrap_or_default();
    JobCounts { running: current.jobs_running, ..job_counts(&json::Pipeline::from(&current)) }
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::Reason;

    use super::*;

    #[test]
    fn all_failures_are_named_and_counted() {
        let job = |name: &str, state: JobState, kind: &str, finished_at_ms| PipelineJob {
            name: name.to_owned(),
            state: state.into(),
            reason: Some(Reason { kind: kind.to_owned(), ..Reason::default() }),
            finished_at_ms,
            ..PipelineJob::default()
        };
        let jobs = [
            job("stopped", JobState::Cancelled, "cancelled", 1),
            job("slow", JobState::Timeout, "timeout", 3),
            job("broken", JobState::Failed, "exited", 2),
            job("later", JobState::Cancelled, "skipped", 2),
            job("good", JobState::Succeeded, "exited", 1),
            PipelineJob { allowed_failure: true, ..job("flaky", JobState::Failed, "exited", 1) },
        ];

        let names: Vec<_> = failures(&jobs).into_iter().map(|job| job.name.as_str()).collect();
        assert_eq!(names, ["broken", "slow", "stopped"]);
        assert_eq!(result_counts_text(&jobs), "of 6 jobs, 2 failed, 1 skipped, 1 cancelled");
    }
}
