//! `job submit`.

mod each;
mod lines;

use std::path::PathBuf;

use hodei_api_types::{
    convert::{files::upstream_jobs, submissions::features},
    json::SubmittedJob,
};
use hodei_proto::v1::{
    CheckJobRequest, GetSchedulingDecisionRequest, JobSubmission, QueueJobResponse, StatusRequest, SubmitJobRequest,
};
use hodei_state::ids::JobId;
use hodei_state::retention::SPACE_LEVEL;
use serde::Serialize;

use super::{
    array::{send_entries, split_entries},
    file::LocalJob,
    file_hint::Verb,
    options::{Options, Stdin, attach_uploads},
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::status::{explain::SchedulingDecision, get::get_all},
        slurm::sbatch::script::ignored_directives_warning,
        transfer::send::print_selections,
    },
    exit::{CommandResult, Failure},
    output::{self, Format, Output},
};

/// The error for a submission without a command. clap's own error would mention `-- CMD`, but not job files.
const NO_COMMAND: &str = "command: expected one after --, or a job file with -f, or many jobs with --each
usage: hodei-node job submit [OPTIONS] -- <CMD>... | hodei-node job submit [OPTIONS] -f <FILE> (more with --help)";

const EXAMPLES: &str = r#"Example:
  hodei-node job submit --name nightly --cpu 2 --timeout 1h -- /srv/build.sh
  hodei-node job submit -f job.toml --output quiet
  hodei-node job submit -f job.yaml --dry-run
  hodei-node job submit --hold --name deploy -- /srv/deploy.sh
  hodei-node job submit --each jobs.jsonl --timeout 1h
  hodei-node job submit --name scan --array 1-1000 --max-parallel 50 -- sh -c './scan "$HODEI_TASK_ID"'
  hodei-node job submit --name sweep --input-file data.csv --array 1-500 --output-file result.json -- fit data.csv
  hodei-node job submit --depends-on nightly --if failure -- ./notify

A line of jobs.jsonl is a job file in JSON. With an idempotency_key, the command can be run again after it was interrupted:
  {"idempotency_key": "scan-17", "command": {"shell": {"cmd": "/srv/scan.sh", "args": ["17"]}}}"#;

/// Submit a job, or many jobs at once.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A job file in TOML, YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Submit a job for each line of this file, each a job file in JSON; `-` reads stdin. The ids are printed
    /// in the order of the lines, and the options below apply to all jobs
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "dry_run", "hold", "pipeline", "idempotency_key", "command"])]
    each: Option<PathBuf>,
    /// Validate the job and show where it would run, without submitting it
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: only list which files would be sent and which left out; needs no cluster
    #[arg(long, requires = "dry_run")]
    list_files: bool,
    /// Hold the job until `job release`; the default with --pipeline, unless --hold=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    hold: Option<bool>,
    /// The pipeline that the job belongs to: its id, name or last digits
    #[arg(long, value_name = "ID")]
    pipeline: Option<String>,
    #[command(flatten)]
    options: Options,
    /// The command and its arguments. No shell is involved; for pipes or variables, use sh -c '…'
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

impl Output for SubmittedJob {
    fn table(&self) -> String {
        let again = if self.existing { " (submitted before)" } else { "" };
        format!("job {}{again}", self.id)
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.id.clone()
    }
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        output::warn(ignored_directives_warning(&self.command).as_slice());
        let verb = if self.dry_run { Verb::Check } else { Verb::Submit };
        let mut job = self.file.as_deref().map(|path| LocalJob::read(path, verb)).transpose()?.unwrap_or_default();
        self.hold = self.hold.or(job.keys.hold);
        self.pipeline = self.pipeline.or(job.keys.pipeline.take());
        let file = self.options.adopt(job)?;

        self.options.read_env_files()?;
        self.options.inherit(global).await?;
        let reads_jobs_from_stdin = self.file.iter().chain(&self.each).any(|file| file.as_os_str() == "-");
        if !reads_jobs_from_stdin {
            self.options.stdin = Stdin::Unsendable;
        }

        if let Some(path) = self.each {
            return each::run(global, &path, self.options).await;
        }
        if self.list_files {
            let selection = self.options.uploads.select(None, global.output).await?;
            print_selections(&selection, self.list_files)?;
            return Ok(0);
        }

        if self.file.is_none() && self.command.is_empty() {
            return Err(Failure::bad_input(NO_COMMAND).with_code("usage").with_field("command"));
        }
        if self.pipeline.is_some() {
            self.options.team.ignore_variable(file.team.as_deref());
        }

        let uploads = self.options.uploads.clone();
        let request = self.options.submission(file, self.command)?;

        let client = global.client()?;
        if self.dry_run {
            print_selections(&uploads.select(None, global.output).await?, self.list_files)?;
            let query = GetSchedulingDecisionRequest { job: None, spec: request.spec };
            output::print(global.output, &SchedulingDecision(client.read(&query).await?))?;
            return Ok(0);
        }

        let hold = self.hold.unwrap_or(self.pipeline.is_some());
        let pipeline = self.pipeline.unwrap_or_default();
        let mut message = SubmitJobRequest { job: Some(request), pipeline, hold, ..SubmitJobRequest::default() };
        let digests = uploads.upload_after(check(&client, &message), &client, None, global.output).await?;
        attach_uploads(message.job.get_or_insert_default(), &digests);
        let answer = submit(&client, message).await?;

        output::print(global.output, &SubmittedJob::from(&answer))?;
        if hold && global.output == Format::Table {
            output::note(format_args!("it is held; `hodei-node job release {}` starts it", answer.id));
        }
        Ok(0)
    }
}

/// Submits a job, followed by its entries if it is a large array. Retries use the same job id, so only one job is
/// created, whichever servers they reach.
pub async fn submit(client: &Client, message: SubmitJobRequest) -> Result<QueueJobResponse, Failure> {
    let answer = submit_quietly(client, message).await?;
    output::warn(&answer.warnings);
    Ok(answer)
}

/// Fails as [`submit`] would, and submits nothing. Below feature level 9, everything passes.
pub async fn check(client: &Client, message: &SubmitJobRequest) -> Result<(), Failure> {
    let mut message = message.clone();
    prepare(client, &mut message).await?;

    if client.read(&StatusRequest {}).await?.feature_level >= SPACE_LEVEL {
        client.read(&CheckJobRequest { submission: Some(message) }).await?;
    }
    Ok(())
}

/// Replaces the names of upstream jobs with their ids. Returns the entries that do not fit into the message.
async fn prepare(client: &Client, message: &mut SubmitJobRequest) -> Result<Vec<String>, Failure> {
    let Some(spec) = message.job.as_mut().and_then(|job| job.spec.as_mut()) else { return Ok(Vec::new()) };
    let entries = split_entries(spec);

    let names: Vec<_> = upstream_jobs(spec).filter(|upstream| upstream.parse::<JobId>().is_err()).collect();
    let found = get_all(client, &names).await?;
    for (name, job) in names.into_iter().zip(found) {
        *name = job.id;
    }
    Ok(entries)
}

/// As [`submit`], but leaves the answer's warnings to the caller.
pub async fn submit_quietly(client: &Client, mut message: SubmitJobRequest) -> Result<QueueJobResponse, Failure> {
    let entries = prepare(client, &mut message).await?;
    let is_plain = message.pipeline.is_empty() && !message.hold && !message.after_same_name;
    let features = message.job.as_ref().and_then(|job| job.spec.as_ref()).map_or_default(features);
    let answer = match message {
        // A job that uses newer features is sent as `JobSubmission`, which an older node rejects. With the other two
        // request types, such a node would silently ignore the fields that it does not know.
        SubmitJobRequest { job, pipeline, description, hold, after_same_name } if !features.is_empty() => {
            client.write(&JobSubmission { job, pipeline, description, hold, features, after_same_name })
        }
        SubmitJobRequest { job: Some(job), .. } if is_plain => client.write(&job),
        _ => client.write(&message),
    };
    let answer = answer.await?;

    send_entries(client, &answer.id, &entries).await?;
    Ok(answer)
}
