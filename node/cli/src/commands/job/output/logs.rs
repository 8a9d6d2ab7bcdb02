//! `job logs`.

use hodei_api_types::{clock, error, jobfile::units};
use hodei_proto::v1::{GetServiceLogsRequest, Job, MergeLogsRequest};

use super::{
    follow::{FollowEnd, Follower, OutputSelection},
    merged::MergedLogs,
    service,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            interactive::session::terminal::Window,
            job_help, selector,
            status::{
                ending::{exit_code, has_ended},
                get::{get, get_all, get_with_retries, is_unstarted_task},
                show,
            },
            task_of,
        },
        pipeline::run,
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format},
};

/// Show the output of a job's newest attempt, or with -f of all attempts until the job ends.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "With several jobs, each line is prefixed with its job's name. With -f, the exit code is that of the first job that fails.\n--output json prints one object per line: job_id, name, attempt, timestamp, stream, line.\n\nExample:\n  hodei-node job logs last -f --tail 100\n  hodei-node job logs last --attempt 1\n  hodei-node job logs last --service db\n  hodei-node job logs -f build test lint\n  hodei-node job logs --pipeline nightly --since 1d --grep 'error.*disk'"
)]
pub struct Args {
    #[arg(value_name = "ID", help = job_help!(), required_unless_present_any = ["label", "pipeline"])]
    jobs: Vec<String>,
    /// Show all jobs with this label (NAME or NAME=VALUE); with -f, also later ones
    #[arg(long, value_name = "LABEL")]
    label: Option<String>,
    /// All jobs of this pipeline
    #[arg(long, value_name = "PIPELINE")]
    pipeline: Option<String>,
    /// Only lines that match this regular expression; for a line over 512 KiB, only the matching parts are shown
    #[arg(long, value_name = "REGEX")]
    grep: Option<String>,
    /// Only this stream
    #[arg(long, value_name = "STREAM", value_parser = ["stdout", "stderr"])]
    stream: Option<String>,
    /// Show the time of each line
    #[arg(long)]
    timestamps: bool,
    /// Only this task of an array, by its number. By default, all tasks are shown, each line prefixed with the task's number
    #[arg(long, value_name = "N")]
    task: Option<u32>,
    /// Follow the output until the job ends, and exit with its exit code
    #[arg(short, long)]
    follow: bool,
    /// Show this attempt (1, 2, 3 …) of one job; with -f, also the later ones
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempt: Option<u32>,
    /// Start with the last N lines of each job; with --grep or --stream, the last N matching lines
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    tail: Option<u64>,
    /// Only lines since this time: a duration ago (10m) or a date (RFC 3339)
    #[arg(long, value_name = "T", value_parser = past_time)]
    since: Option<i64>,
    /// Show the last output of this service of the job instead
    #[arg(long, value_name = "NAME", conflicts_with_all = ["label", "pipeline", "grep", "stream", "timestamps", "follow", "since"])]
    service: Option<String>,
}

/// Parses a time to Unix milliseconds. A day means its start in UTC.
pub fn past_time(text: &str) -> Result<i64, String> {
    let expected =
        || "expected a time ago such as 10m, or a date such as 2026-01-31 or 2026-01-31T12:00:00Z".to_owned();
    if let Ok(ms) = units::duration_ms(text) {
        let ago = i64::try_from(ms).map_err(|_| expected())?;
        return Ok((clock::unix_seconds() * 1_000).saturating_sub(ago).max(1));
    }

    let text = if text.contains(':') { text.to_owned() } else { format!("{text}T00:00:00Z") };
    let at =
        time::OffsetDateTime::parse(&text, &time::format_description::well_known::Rfc3339).map_err(|_| expected())?;
    i64::try_from(at.unix_timestamp_nanos() / 1_000_000).map_err(|_| expected())
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        tokio::select! {
            result = self.show(global) => result,
            // If the pipe is closed, exit at once instead of waiting for the next line.
            () = output::reader_gone() => Ok(0),
        }
    }

    /// Prints the unfiltered output of a single job byte for byte. All other cases go to [`Self::show_merged`].
    async fn show(self, global: &Global) -> CommandResult {
        if let Some(service) = &self.service {
            return self.show_service(global, service).await;
        }

        let client = global.client()?;
        let is_json = global.output == Format::Json;
        let is_plain = self.grep.is_none() && self.stream.is_none() && !self.timestamps && !is_json;
        let [job_argument] = &self.jobs[..] else { return self.show_merged(&client, is_json).await };
        if !is_plain || self.label.is_some() || self.pipeline.is_some() {
            return self.show_merged(&client, is_json).await;
        }

        // Resolve the job only once: after a reconnect, `last` or a name may refer to another job.
        let name = task_of(job_argument, self.task);
        let job =
            if self.follow { get_with_retries(&client, &name).await? } else { get(&client, &name, false).await? };
        if job.array.is_some() {
            return self.show_merged(&client, is_json).await;
        }
        if is_unstarted_task(&job) {
            output::note(format_args!("hodei: {}", attempt_note(&job, None).unwrap_or_else(|| "cancelled".to_owned())));
            return Ok(if self.follow { exit_code(&job) } else { 0 });
        }
        if self.follow && has_ended(&job) && self.attempt > Some(job.attempt) {
            return Err(no_such_attempt(&job, self.attempt.unwrap_or_default()));
        }

        let wanted = OutputSelection {
            job: job.id.clone(),
            attempt: self.attempt.unwrap_or_default(),
            follow: self.follow,
            tail: self.tail.unwrap_or_default(),
            since_ms: self.since.unwrap_or_default(),
        };
        let strips_queries = true;
        let window = Window::begin(strips_queries);
        let followed = Follower::new(&client, wanted).run().await?;
        drop(window);

        let note = match &followed {
            FollowEnd::Ended(ended_job) if self.follow => show::end_note(ended_job.reason.as_ref()),
            _ => attempt_note(&job, self.attempt),
        };
        if let Some(note) = note {
            output::note(format_args!("hodei: {note}"));
        }
        if self.attempt.is_none() {
            let newest = if let FollowEnd::Ended(ended_job) = &followed { ended_job } else { &job };
            service::note_exits(&client, newest).await;
        }

        match followed {
            FollowEnd::Ended(ended_job) if self.follow => Ok(exit_code(&ended_job)),
            FollowEnd::Ended(_) | FollowEnd::Printed => Ok(0),
            FollowEnd::PartlyUnreachable => Ok(code::UNREACHABLE),
        }
    }

    async fn show_service(&self, global: &Global, service: &str) -> CommandResult {
        let [job] = &self.jobs[..] else {
            return Err(Failure::bad_input("service: expected one job or task").with_field("service"));
        };
        let request = GetServiceLogsRequest {
            job: selector(&task_of(job, self.task)),
            service: service.to_owned(),
            attempt: self.attempt.unwrap_or_default(),
        };
        service::show(global, request, self.tail).await
    }

    /// Shows output through the merged stream, which supports several jobs, filters and timestamps.
    async fn show_merged(&self, client: &Client, is_json: bool) -> CommandResult {
        let jobs = get_all(client, self.jobs.iter().map(|named| task_of(named, self.task))).await?;

        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let wanted = MergeLogsRequest {
            jobs: jobs.iter().filter_map(|job| selector(&job.id)).collect(),
            follow: self.follow,
            since_ms: self.since.unwrap_or_default(),
            label: text(&self.label),
            pipeline: text(&self.pipeline),
            grep: text(&self.grep),
            stream: self.stream.as_ref().map_or(0, |stream| if stream == "stdout" { 1 } else { 2 }),
            tail: self.tail.unwrap_or_default(),
            attempt: self.attempt.unwrap_or_default(),
            ..MergeLogsRequest::default()
        };

        // The lines of a single job need no prefix, and only a single job accepts --attempt.
        let is_bare =
            matches!(&jobs[..], [job] if job.array.is_none()) && wanted.label.is_empty() && wanted.pipeline.is_empty();
        if let Some(attempt) = self.attempt {
            if !is_bare {
                return Err(Failure::bad_input("attempt: expected one job or task").with_field("attempt"));
            }

            let job = &jobs[0];
            let can_wait_for_attempt = self.follow && !has_ended(job);
            if attempt > job.attempt && !can_wait_for_attempt {
                return Err(no_such_attempt(job, attempt));
            }
        }

        let logs = MergedLogs { request: wanted, is_bare, timestamps: self.timestamps, is_json };
        let is_complete = logs.run(client).await?;
        if !is_complete {
            return Ok(code::UNREACHABLE);
        }
        if let Some(pipeline) = &self.pipeline {
            service::note_exits_in_pipeline(client, &run::all_jobs(client, pipeline).await.unwrap_or_default()).await;
        }
        if !self.follow {
            return Ok(0);
        }

        self.first_failure_code(client, &jobs).await
    }

    /// The exit code of the job that failed first, among `jobs` and those of `--pipeline`. 0 if none has failed.
    async fn first_failure_code(&self, client: &Client, jobs: &[Job]) -> CommandResult {
        let mut ended = get_all(client, jobs.iter().map(|job| &job.id)).await?;
        if let Some(pipeline) = &self.pipeline {
            ended.extend(run::first_failure(client, pipeline).await?);
        }

        ended.sort_by_key(|job| job.finished_at_ms);
        Ok(ended.iter().map(exit_code).find(|code| *code != 0).unwrap_or(0))
    }
}

/// The note to print after the output of an attempt, by default the newest: how it ended, or why it has no output.
fn attempt_note(job: &Job, attempt: Option<u32>) -> Option<String> {
    let number = attempt.unwrap_or(job.attempt);
    match job.attempts.iter().find(|attempt| attempt.number == number) {
        Some(attempt) => show::end_note(attempt.reason.as_ref()),
        None if has_ended(job) => show::end_note(job.reason.as_ref()),
        None => Some(format!("the job waits and has no output yet (`hodei-node job explain {}` says why)", job.id)),
    }
}

/// The error for an `--attempt` beyond the job's last one.
fn no_such_attempt(job: &Job, attempt: u32) -> Failure {
    let message = format!("job {} has no attempt {attempt}: its newest is {}", job.id, job.attempt);
    Failure::other(message).with_code(error::code::UNKNOWN_ATTEMPT)
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{Attempt, JobState, Reason};

    use super::*;

    fn reason(kind: &str, message: &str) -> Option<Reason> {
        Some(Reason { kind: kind.into(), message: message.into(), exit_code: Some(0), ..Reason::default() })
    }

    #[test]
    fn a_day_means_its_start_in_utc() {
        assert_eq!(past_time("1970-01-02"), Ok(86_400_000));
        assert!(past_time("1970-02-30").is_err());
    }

    #[test]
    fn an_empty_log_is_explained() {
        let attempt = |number, reason| Attempt { number, reason, ..Attempt::default() };
        let missing = reason("could_not_start", "no-such-program: command not found");
        let attempts = vec![attempt(1, missing), attempt(2, reason("exited", ""))];
        let job = Job { attempt: 2, attempts, state: JobState::Succeeded.into(), ..Job::default() };
        assert_eq!(attempt_note(&job, None), None, "the exit code says all");
        assert_eq!(attempt_note(&job, Some(1)).unwrap(), "could not start: no-such-program: command not found");
        let waiting = Job { id: "7".into(), state: JobState::Pending.into(), ..Job::default() };
        assert!(attempt_note(&waiting, None).unwrap().contains("no output yet"));
        let cancelled = Job { state: JobState::Cancelled.into(), reason: reason("cancelled", "enough"), ..waiting };
        assert!(attempt_note(&cancelled, None).unwrap().ends_with(": enough"));
    }
}
