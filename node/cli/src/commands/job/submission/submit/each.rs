//! `job submit --each`: submits a job for each line of a file, or for each object of a JSON array.
//!
//! ```text
//! lines ─ check ─ Submitter, many at once ─ Report: ids in the order of the lines
//! ```
//!
//! An invalid line does not keep the others from being submitted. If the cluster accepts no jobs, the command stops
//! reading. In both cases it prints the jobs that were submitted. A JSON array is one document: if any of its jobs is
//! invalid, none is submitted.

use std::{collections::BTreeSet, path::Path};

use futures::{StreamExt as _, future, stream};
use hodei_api_types::{
    convert::submissions::features,
    error::code::CLUSTER_FULL,
    jobfile::{self, JobFileError},
    json::{self, RefusedLine, SubmittedJob, SubmittedLine},
};
use hodei_client::submitter::{MAX_IN_FLIGHT, Submitter};
use hodei_proto::v1::{QueueJobRequest, QueueJobResponse, SubmitJobRequest};
use tokio::sync::Mutex;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::{
    lines::{self, InputItem, Line},
    submit_quietly,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::submission::{
            file::{LocalJob, bad_file},
            options::{Options, attach_uploads},
        },
        transfer::send::Uploads,
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format, Output as _},
};

const MAX_WARNINGS: usize = 20;

/// Submits the jobs of a file; `-` is stdin. The options apply to all of them.
///
/// # Errors
/// Some lines were not submitted, or the file cannot be read.
pub async fn run(global: &Global, path: &Path, options: Options) -> CommandResult {
    let client = global.client()?;
    let mut items = lines::read(path)?;

    // The first item shows whether the file is one document or a stream of lines.
    let requests = match items.recv().await {
        None => return Ok(0),
        Some(InputItem::Document(jobs)) => stream::iter(parse_all(jobs?, path, &options, global.output)?).boxed(),
        Some(first) => {
            let items = stream::iter([first]).chain(ReceiverStream::new(items));
            let lines = items
                .filter_map(|item| future::ready(if let InputItem::Line(line) = item { Some(line) } else { None }));
            lines.map(|line| parse_line(line, path, &options)).boxed()
        }
    };

    let uploader = &Uploader::start(&client, &options.uploads, global.output).await?;
    let (submitter, work) = Submitter::new(&client);
    let client = &client;
    let submitting = async move {
        let stop = CancellationToken::new();
        let submit_one = |(number, job): Request| {
            let submitter = submitter.clone();
            async move { (number, submit_request(client, &submitter, uploader.attach(job).await).await) }
        };

        let answers = requests.take_until(stop.clone().cancelled_owned()).map(submit_one).buffered(MAX_IN_FLIGHT);
        let mut answers = std::pin::pin!(answers);

        let mut report = Report::new(global.output);
        while let Some((number, answer)) = answers.next().await {
            report.add(number, answer)?;
            if report.stopped.is_some() {
                stop.cancel();
            }
        }
        report.end()
    };

    // `work` sends the submitter's requests, so it must run alongside.
    let ((), result) = future::join(work, submitting).await;
    result
}

/// Submits the job of one line, or passes on the error of an invalid line.
async fn submit_request(
    client: &Client,
    submitter: &Submitter,
    request: Result<QueueJobRequest, Failure>,
) -> Result<QueueJobResponse, Failure> {
    let job = request?;
    let newer_features = job.spec.as_ref().map_or_default(features);
    if newer_features.is_empty() {
        return submitter.submit(job).await;
    }

    // An older node would silently ignore these features on the submitter's stream. `submit_quietly` uses a request
    // type that such a node rejects.
    submit_quietly(client, SubmitJobRequest { job: Some(job), ..SubmitJobRequest::default() }).await
}

/// A job's request, and the files that it still needs.
type Job = (QueueJobRequest, Uploads);

/// A job's line number, and the job or the reason why it is invalid.
type Request = (u64, Result<Job, Failure>);

/// Uploads the files of the flags once, and those of a line's own keys unless the last such line had the same ones.
struct Uploader<'a> {
    client: &'a Client,
    format: Format,
    common: (Uploads, Vec<String>),
    last: Mutex<(Uploads, Vec<String>)>,
}

impl<'a> Uploader<'a> {
    async fn start(client: &'a Client, flags: &Uploads, format: Format) -> Result<Self, Failure> {
        let common = (flags.clone(), flags.upload(client, None, format).await?);
        Ok(Self { client, format, common, last: Mutex::default() })
    }

    /// Adds a job's files to its request, or passes on the error of an invalid line.
    async fn attach(&self, job: Result<Job, Failure>) -> Result<QueueJobRequest, Failure> {
        let (mut request, uploads) = job?;
        if uploads == self.common.0 {
            attach_uploads(&mut request, &self.common.1);
            return Ok(request);
        }

        let mut last = self.last.lock().await;
        if last.0 != uploads {
            let digests = uploads.upload(self.client, None, self.format).await?;
            *last = (uploads, digests);
        }
        attach_uploads(&mut request, &last.1);
        Ok(request)
    }
}

fn parse_line(Line { number, text }: Line, path: &Path, options: &Options) -> Request {
    (number, text.and_then(|text| parse_job(&text, path, options.clone())))
}

/// Checks all jobs of a document before the first one is submitted.
fn parse_all(jobs: Vec<Line>, path: &Path, options: &Options, format: Format) -> Result<Vec<Request>, Failure> {
    let total = jobs.len();
    let requests: Vec<Request> = jobs.into_iter().map(|line| parse_line(line, path, options)).collect();

    let invalid: Vec<_> =
        requests.iter().filter_map(|(line, request)| Some((*line, request.as_ref().err()?))).collect();
    if invalid.is_empty() {
        return Ok(requests);
    }

    for (line, failure) in &invalid {
        print_rejection(format, *line, (*failure).clone());
    }
    Err(Failure::bad_input(format!("{} of {total} jobs are invalid, so none was submitted", invalid.len())))
}

/// Prints why a line was not submitted.
fn print_rejection(format: Format, line: u64, Failure { code, message, field, .. }: Failure) {
    match format {
        Format::Json => output::note(json::value(RefusedLine { line, code, message, field })),
        Format::Table | Format::Quiet | Format::Csv => output::note(format_args!("error: line {line}: {message}")),
    }
}

fn parse_job(line: &str, path: &Path, mut options: Options) -> Result<Job, Failure> {
    // An invisible character, such as a byte order mark, may precede the brace.
    if !line.trim_start_matches(|c: char| !c.is_ascii()).starts_with('{') {
        return Err(Failure::bad_input(
            "expected a job as a JSON object, such as {\"command\": {\"shell\": {\"cmd\": \"true\"}}}",
        ));
    }

    // Drop the parser's "line 1": the caller adds the line number within the file.
    let invalid = |bad: JobFileError| bad_file(&bad, bad.to_string().replace(" line 1 column ", " column "));
    let (file, keys) = jobfile::parse_local(line).map_err(|bad| invalid(bad.with_suggestion()))?;

    let unsupported = [
        ("hold", keys.hold == Some(true), "cannot be combined with --each"),
        ("pipeline", keys.pipeline.is_some(), "cannot be combined with --each"),
        ("here", keys.here && !options.here, "with --each, use --here, which applies to all jobs"),
    ];
    if let Some((key, _, problem)) = unsupported.into_iter().find(|(_, is_given, _)| *is_given) {
        return Err(Failure::bad_input(format!("{key}: {problem}")).with_field(key));
    }

    let file = options.adopt(LocalJob::resolve(file, keys, path)?)?;
    let uploads = options.uploads.clone();
    Ok((options.submission(file, Vec::new())?, uploads))
}

/// Prints the result of each line, and derives the exit code.
struct Report {
    format: Format,
    submitted: u64,
    /// The number of invalid lines.
    rejected: u64,
    /// The exit code for the first invalid line.
    exit: u8,
    /// The first line that failed because of the cluster, and not because it is invalid. Reading stops there.
    stopped: Option<(u64, Failure)>,
    /// How many lines failed because the cluster did not answer or denied access.
    unanswered: u64,
    /// The warnings printed so far. A warning is printed only for the first job that causes it.
    warned: BTreeSet<String>,
}

impl Report {
    fn new(format: Format) -> Self {
        Self {
            format,
            submitted: 0,
            rejected: 0,
            exit: code::FAILURE,
            stopped: None,
            unanswered: 0,
            warned: BTreeSet::new(),
        }
    }

    fn add(&mut self, line: u64, answer: Result<QueueJobResponse, Failure>) -> Result<(), Failure> {
        match answer {
            Ok(answer) => {
                self.submitted += 1;
                self.warn(line, &answer.warnings);

                let job = SubmittedJob::from(&answer);
                output::line(&match self.format {
                    Format::Table | Format::Csv => job.table(),
                    Format::Quiet => job.quiet(),
                    Format::Json => json::value(SubmittedLine { line, job }).to_string(),
                })
            }
            Err(failure) if failure.code == CLUSTER_FULL => {
                self.stopped.get_or_insert((line, failure));
                Ok(())
            }
            Err(failure) if matches!(failure.exit, code::UNREACHABLE | code::UNKNOWN | code::NOT_ALLOWED) => {
                self.unanswered += 1;
                self.stopped.get_or_insert((line, failure));
                Ok(())
            }
            Err(failure) => {
                if self.rejected == 0 {
                    self.exit = failure.exit;
                }
                self.rejected += 1;
                print_rejection(self.format, line, failure);
                Ok(())
            }
        }
    }

    fn warn(&mut self, line: u64, warnings: &[String]) {
        for warning in warnings {
            if self.warned.len() < MAX_WARNINGS && self.warned.insert(warning.clone()) {
                output::note(format_args!("warning: line {line}: {warning}"));
            }
        }
    }

    fn end(self) -> CommandResult {
        let Self { submitted, rejected, exit, stopped, unanswered, .. } = self;
        if let Some((line, failure)) = stopped {
            let rest = match unanswered {
                0 => "only the lines whose ids were printed are among them".to_owned(),
                _ => format!("{unanswered} lines that were read have no answer"),
            };
            let message = format!(
                "line {line}: {failure}\n{submitted} jobs were submitted. From line {line} on, {rest}. \
                 The same command may be run again: a line with an idempotency_key creates no second job"
            );
            return Err(Failure { message, ..failure });
        }

        if rejected > 0 {
            // The exit code for bad input promises that nothing has changed, so use it only if no job was submitted.
            let exit = if submitted == 0 { exit } else { code::FAILURE };
            let message = format!("{rejected} of {} lines were not submitted", rejected + submitted);
            return Err(Failure::new(exit, "failed", message));
        }
        Ok(0)
    }
}
