//! Streams the log of one attempt, or of all attempts of a job, as server-sent events.
//!
//! Each line has the id `ATTEMPT.SEQUENCE`, from which a reader resumes on any node. The last event is `done`, with the
//! id `ATTEMPT.end`. Events `gap` (lost lines) and `job` (the job has changed) have no id.
//!
//! If nodes that store a part of the output are unreachable, `done` has no id, so a client that reconnects asks for the
//! missing lines again. If no output at all can be read, the request fails.

use std::{collections::VecDeque, time::Duration};

use hodei_api_types::{clock, error, log_entries::entries_with_times};
use hodei_logs::unreached::UnreachableOutput;
use hodei_proto::v1::{
    self, AttemptLogEnd, JobSelector, LogBatch, LogEvent, SubscribeLogsRequest, WatchJobsResponse, log_event::Kind,
};
use hodei_server::api::{Call, ResponseStream};
use hodei_web::error::HttpError;
use serde::Serialize;
use tokio::time::timeout;
use tonic::Status;
use utoipa::ToSchema;

use crate::{
    Api,
    jobs::job::{self, Execution, Job},
    logs::line::{Line, LogItem, log_item},
    wire::{
        ids::ExecutionId,
        sse::{Events, Source},
    },
};

const MAX_LINES_PER_EVENT: usize = 1_000;
/// How long the HTTP response waits for the first event of an existing log. That is long enough to find out whether the
/// nodes that store the log are reachable, and to respond with an error status if they are not.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(12);
/// How long after a job's end its last lines may still arrive.
const LATE_OUTPUT_WINDOW_MS: i64 = 60_000;

/// The position at which a reader resumes, from the header `Last-Event-ID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePosition {
    pub attempt: u32,
    /// The last line that the reader has; `None`: the whole attempt.
    pub sequence: Option<u64>,
}

impl ResumePosition {
    /// Parses the id of an event.
    pub fn parse(id: &str) -> Option<Self> {
        let (attempt, sequence) = id.split_once('.')?;
        let attempt = attempt.parse().ok().filter(|&attempt| attempt > 0)?;
        let sequence = if sequence == "end" { None } else { Some(sequence.parse().ok()?) };
        Some(Self { attempt, sequence })
    }
}

/// How to stream a log.
#[derive(Clone, Copy, Debug)]
pub struct StreamOptions {
    /// Whether to wait for new output.
    pub follow: bool,
    /// Start with this many lines from the end of the existing output; 0 means all lines.
    pub tail: u64,
    /// Whether to send many lines in one event.
    pub batch: bool,
    pub timestamps: bool,
}

/// The last event of a log.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Done)]
pub struct LogEnd {
    /// The status, with the same values as for a job.
    status: &'static str,
    /// The exit code of the process, if it exited.
    exit_code: Option<i32>,
    /// Lines of output, once the attempt has ended.
    lines: Option<u64>,
    /// Lines of output that were lost.
    lost: u64,
    /// Whether the node has all output that was not lost.
    complete: bool,
    /// The nodes that hold more output and do not answer; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_nodes: Vec<String>,
}

/// Reads the log and writes the events.
pub struct LogStream {
    api: Api,
    call: Call,
    execution: ExecutionId,
    options: StreamOptions,
    log_events: ResponseStream<LogEvent>,
    /// The stream of changes to the job. Only set with the option `follow`.
    changes: Option<ResponseStream<WatchJobsResponse>>,
    /// Without the option `follow`, the attempts whose logs are read after the current one.
    remaining_attempts: VecDeque<u32>,
    attempt: u32,
    end: Option<AttemptLogEnd>,
    /// Whether the log of the attempt has ended.
    is_attempt_finished: bool,
    unreached: UnreachableOutput,
    /// The first event, if it was received before the response started.
    first: Option<LogEvent>,
    is_finished: bool,
}

/// Opens the log. Returns `None` if a resuming reader already has all of it.
///
/// # Errors
/// There is no such attempt; no quorum; nodes that hold the output do not answer.
pub async fn open(
    api: Api,
    call: Call,
    execution: ExecutionId,
    job: &v1::Job,
    options: StreamOptions,
    resume: Option<ResumePosition>,
) -> Result<Option<LogStream>, HttpError> {
    let has_job_ended = job.finished_at_ms > 0;
    let last_attempt = execution.attempt.unwrap_or(job.attempt);
    let Some((first_attempt, first_line)) = start_position(execution, job, options, resume) else { return Ok(None) };
    if execution.attempt.is_some_and(|attempt| attempt != first_attempt) {
        return Err(HttpError::invalid("Last-Event-ID", "an id of this execution's events"));
    }

    // A job that ended long ago gets no more output, so there is nothing to follow.
    let is_output_final =
        has_job_ended && job.finished_at_ms.saturating_add(LATE_OUTPUT_WINDOW_MS) < clock::unix_seconds() * 1_000;
    let options = StreamOptions {
        tail: if resume.is_some() { 0 } else { options.tail },
        follow: options.follow && !is_output_final,
        ..options
    };

    let changes = if options.follow { watch_job(&api, call, execution, job).await? } else { None };

    let is_empty = job.attempt == 0 && !options.follow;
    let mut log_events = if is_empty {
        empty_stream()
    } else {
        subscribe(&api, call, execution, options, first_attempt, first_line).await?
    };

    // If the output should exist already, wait for its first event. Then the request can still fail with an HTTP error
    // if the nodes that store the log are unreachable.
    let expects_output = has_job_ended || !options.follow;
    let event = if expects_output && !is_empty {
        tokio::select! {
            event = first_event(&mut log_events, last_attempt) => event?,
            status = api.logs.wait_until_unreachable(execution.job, last_attempt), if first_attempt == last_attempt => {
                return Err(status.into());
            }
        }
    } else {
        None
    };

    // Without `follow`, a subscription covers one attempt, so the later attempts are read one by one.
    let remaining_attempts = if options.follow || execution.attempt.is_some() {
        VecDeque::new()
    } else {
        (first_attempt.saturating_add(1)..last_attempt + 1).collect()
    };
    Ok(Some(LogStream {
        api,
        call,
        execution,
        options,
        log_events,
        changes,
        remaining_attempts,
        attempt: first_attempt,
        end: None,
        is_attempt_finished: false,
        unreached: UnreachableOutput::default(),
        first: event,
        is_finished: false,
    }))
}

/// The attempt and the line at which a stream starts. `None` if a resuming reader already has the whole log.
fn start_position(
    execution: ExecutionId,
    job: &v1::Job,
    options: StreamOptions,
    resume: Option<ResumePosition>,
) -> Option<(u32, u64)> {
    let last_attempt = execution.attempt.unwrap_or(job.attempt);
    let Some(ResumePosition { attempt, sequence }) = resume else {
        // A new reader starts at the first attempt, or at the newest attempt if it wants only the last lines.
        let attempt = if options.tail > 0 { last_attempt.max(1) } else { execution.attempt.unwrap_or(1) };
        return Some((attempt, 1));
    };
    if let Some(last_line) = sequence {
        return Some((attempt, last_line.saturating_add(1)));
    }

    // The reader has all of `attempt`, so continue with the next attempt if there can be one.
    let is_last_attempt_final = job.finished_at_ms > 0 || execution.attempt.is_some();
    if attempt >= last_attempt && is_last_attempt_final {
        return None;
    }
    Some((attempt.saturating_add(1), 1))
}

/// Subscribes to a job's changes. Returns `None` if only the archive has the job.
async fn watch_job(
    api: &Api,
    call: Call,
    execution: ExecutionId,
    job: &v1::Job,
) -> Result<Option<ResponseStream<WatchJobsResponse>>, Status> {
    let request = v1::WatchJobsRequest { jobs: vec![selector(execution)] };
    match api.jobs.watch_jobs(call, request).await {
        Err(status) if job.finished_at_ms > 0 && status.code() == tonic::Code::NotFound => Ok(None),
        changes => changes.map(Some),
    }
}

/// Waits for the first event of a log, up to a timeout. Fails if the newest attempt's log cannot be read at all.
async fn first_event(log_events: &mut ResponseStream<LogEvent>, newest: u32) -> Result<Option<LogEvent>, HttpError> {
    let Ok(Some(event)) = timeout(FIRST_EVENT_TIMEOUT, log_events.recv()).await else { return Ok(None) };
    let event = event?;
    match &event.kind {
        Some(Kind::AttemptEnd(end)) if end.attempt.as_ref().is_some_and(|attempt| attempt.attempt == newest) => {
            let mut unreached = UnreachableOutput::default();
            unreached.record(end);
            unreached.error(newest).map_or(Ok(Some(event)), |status| Err(status.into()))
        }
        Some(Kind::Notice(notice)) => Err(error::output_unreachable(notice.text.as_str()).into()),
        _ => Ok(Some(event)),
    }
}

fn selector(execution: ExecutionId) -> JobSelector {
    JobSelector { text: execution.job.to_string() }
}

fn empty_stream() -> ResponseStream<LogEvent> {
    tokio::sync::mpsc::channel(1).1
}

async fn subscribe(
    api: &Api,
    call: Call,
    execution: ExecutionId,
    options: StreamOptions,
    attempt: u32,
    from: u64,
) -> Result<ResponseStream<LogEvent>, HttpError> {
    let request = SubscribeLogsRequest {
        job: Some(selector(execution)),
        attempt,
        follow: options.follow,
        from_sequence: from,
        tail: options.tail,
        since_ms: 0,
    };
    Ok(api.logs.subscribe_logs(call, request).await?)
}

/// An item of the log's stream, or of the stream of job changes.
enum NextRead {
    Log(Option<Result<Box<LogEvent>, Status>>),
    /// `None` if the stream of changes has ended.
    Job(Option<Box<Job>>),
}

impl Source for LogStream {
    async fn next(&mut self) -> Option<Events> {
        while !self.is_finished {
            let next = match self.first.take() {
                Some(event) => NextRead::Log(Some(Ok(Box::new(event)))),
                None => tokio::select! {
                    biased;
                    event = self.log_events.recv() => NextRead::Log(event.map(|event| event.map(Box::new))),
                    change = next_job_change(&mut self.changes) => NextRead::Job(change),
                },
            };

            let mut events = Events::default();
            match next {
                NextRead::Log(Some(Ok(event))) => self.add(*event, &mut events).await,
                // The attempt's end event has already reported this error.
                NextRead::Log(Some(Err(_))) if self.is_attempt_finished && !self.options.follow => {
                    self.advance_attempt(&mut events).await;
                }
                // End the stream without `done`. The client then reconnects, to any node, with `Last-Event-ID`.
                NextRead::Log(Some(Err(status))) => {
                    tracing::debug!(%status, "log stream ended early");
                    self.is_finished = true;
                }
                NextRead::Log(None) => self.advance_attempt(&mut events).await,
                NextRead::Job(Some(job)) => events.add("job", None, &job),
                NextRead::Job(None) => self.changes = None,
            }

            if !events.is_empty() {
                return Some(events);
            }
        }
        None
    }
}

async fn next_job_change(changes: &mut Option<ResponseStream<WatchJobsResponse>>) -> Option<Box<Job>> {
    match changes {
        Some(changes) => Some(Box::new(Job::from(&changes.recv().await?.ok()?.job?))),
        None => std::future::pending().await,
    }
}

impl LogStream {
    async fn add(&mut self, event: LogEvent, events: &mut Events) {
        match event.kind {
            Some(Kind::Batch(batch)) => self.add_lines(&batch, events),
            Some(Kind::AttemptEnd(end)) => {
                self.attempt = end.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
                self.unreached.record(&end);
                self.end = Some(end);
                self.is_attempt_finished = true;
                if self.execution.attempt.is_some() {
                    self.done(events).await;
                }
            }
            // Without `follow`, each attempt's stream ends with `JobEnd`, so only the last one counts.
            Some(Kind::JobEnd(_)) if self.remaining_attempts.is_empty() => self.done(events).await,
            Some(Kind::JobEnd(_) | Kind::Notice(_)) | None => {}
        }
    }

    /// Continues with the next attempt, or ends the event stream if none is left.
    async fn advance_attempt(&mut self, events: &mut Events) {
        let Some(next) = self.remaining_attempts.pop_front() else { return self.done(events).await };
        self.attempt = next;
        self.is_attempt_finished = false;
        match subscribe(&self.api, self.call.with_new_deadline(), self.execution, self.options, next, 1).await {
            Ok(log_events) => self.log_events = log_events,
            Err(_) => self.is_finished = true,
        }
    }

    /// Converts a batch of log entries to events: one for each line or, with the option `batch`, one for many lines.
    fn add_lines(&mut self, batch: &LogBatch, events: &mut Events) {
        self.is_attempt_finished = false;
        self.attempt = batch.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
        let attempt = self.attempt;
        let mut lines: Vec<Line> = Vec::new();
        let flush = |lines: &mut Vec<Line>, events: &mut Events| {
            if let Some(last) = lines.last() {
                events.add("", Some(&format!("{attempt}.{}", last.sequence)), lines);
                lines.clear();
            }
        };

        for (at, entry) in entries_with_times(batch) {
            match log_item(if self.options.timestamps { at } else { 0 }, entry) {
                LogItem::Line(line) if self.options.batch => {
                    lines.push(line);
                    if lines.len() == MAX_LINES_PER_EVENT {
                        flush(&mut lines, events);
                    }
                }
                LogItem::Line(line) => events.add("", Some(&format!("{attempt}.{}", line.sequence)), &line),
                LogItem::Gap(gap) => {
                    flush(&mut lines, events);
                    events.add("gap", None, &gap);
                }
            }
        }
        flush(&mut lines, events);
    }

    /// Adds the event `done`. It has an id only if the log is final and complete. Otherwise a reconnecting reader
    /// resumes after its last line, and so gets the missing output.
    async fn done(&mut self, events: &mut Events) {
        self.is_finished = true;
        let id = self.execution.job.to_string();
        let Ok(job) = crate::jobs::find(&self.api, self.call.with_new_deadline(), id).await else { return };

        let attempt = job.attempts.iter().find(|attempt| Some(attempt.number) == self.execution.attempt);
        let execution = attempt.map_or_else(|| Execution::of_job(&job), |attempt| Execution::of_attempt(&job, attempt));
        let is_at_last_attempt = attempt.is_some() || job.attempt.max(1) == self.attempt;
        let is_log_final = execution.completed_at.is_some() && is_at_last_attempt;

        let end = self.end.take().unwrap_or_default();
        let missing_nodes = self.unreached.nodes(self.attempt);
        let done = LogEnd {
            status: if attempt.is_some() { execution.status } else { job::status(job.state()) },
            exit_code: execution.exit_code,
            lines: end.log.map(|log| log.lines),
            lost: end.lost + end.log.map_or(0, |log| log.dropped),
            complete: end.complete && missing_nodes.is_empty(),
            missing_nodes,
        };

        let has_sent_everything = is_log_final && done.missing_nodes.is_empty();
        let id = has_sent_everything.then(|| format!("{}.end", self.attempt));
        events.add("done", id.as_deref(), &done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_an_event_says_where_to_go_on() {
        assert_eq!(ResumePosition::parse("2.17"), Some(ResumePosition { attempt: 2, sequence: Some(17) }));
        assert_eq!(ResumePosition::parse("1.end"), Some(ResumePosition { attempt: 1, sequence: None }));
        for bad in ["", "1", "0.1", "1.", "a.1", "1.-1", "1.x"] {
            assert_eq!(ResumePosition::parse(bad), None, "{bad}");
        }
    }
}
