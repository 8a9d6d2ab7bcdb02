//! Executions and their output. An execution is one attempt of a job, or the job's run over all of its attempts.

use std::time::{Duration, Instant};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::stream;
use hodei_api_types::{
    error,
    log_entries::{self, Entry, GAP, STDERR, entries_with_times},
};
use hodei_logs::{filter::Filter, output::Output};
use hodei_proto::v1::{self, JobSelector, LogBatch, SubscribeLogsRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    jobs::{find, job::Execution},
    logs::{
        follow::{self, ResumePosition, StreamOptions},
        line::{Line, LogItem, Redraws, log_item},
    },
    wire::{
        ids::{self, ExecutionId},
        input::Params,
        reply::{Page, page_size},
        sse,
    },
};

/// The maximum count of line numbers in one response.
const MAX_LINE_NUMBERS: usize = 100_000;
/// After this time, a search returns the line numbers found so far, because clients and proxies drop idle requests.
const SEARCH_SLICE: Duration = Duration::from_secs(3);

/// How to stream a log.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogStreamQuery {
    /// Whether to stream new output until the execution ends; true by default.
    follow: Option<bool>,
    /// Start with the last N lines of the existing output.
    tail: Option<u64>,
    /// Whether lines have timestamps; true by default.
    timestamps: Option<bool>,
    /// Send up to 1,000 lines in one event, as a list.
    #[serde(default)]
    batch: bool,
}

/// Which lines to show.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LinesQuery {
    /// The number of the first line; 1 by default.
    from: Option<u64>,
    /// Instead of `from`: the `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Instead of `from`: only the last N lines of the existing output.
    tail: Option<u64>,
    /// The maximum number of lines: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
}

/// What to search for.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SearchQuery {
    /// The text to search for.
    q: String,
    /// Whether the text is a regular expression.
    #[serde(default)]
    regex: bool,
    /// The number of the line at which to begin; 1 by default.
    from: Option<u64>,
    /// Instead of `from`: the `next_cursor` of the previous page.
    cursor: Option<String>,
    /// The maximum number of lines: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
}

/// Which line numbers to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LineNumbersQuery {
    /// The text to search for. By default, all lines match.
    #[serde(default)]
    q: String,
    /// Whether the text is a regular expression.
    #[serde(default)]
    regex: bool,
    /// `stdout` or `stderr`; both by default.
    #[param(example = "stderr")]
    stream: Option<String>,
    /// The number of the line at which to begin; 1 by default.
    from: Option<u64>,
    /// Instead of `q`: the lines that a terminal would show, and gaps. A partial line is omitted if a later line of the
    /// same response overwrites it, as in a progress bar.
    #[serde(default)]
    visible: bool,
}

/// Line numbers.
#[derive(Debug, Serialize, ToSchema)]
pub struct Numbers {
    /// The numbers, ascending; at most 100,000.
    items: Vec<u64>,
    /// For the parameter `from` of the next request; null on the last page.
    next_from: Option<u64>,
}

/// What to download.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DownloadQuery {
    /// `stdout` or `stderr`; both by default, in the order in which they were read.
    #[param(example = "stdout")]
    stream: Option<String>,
}

/// An execution that a path names, and its job.
struct ResolvedExecution {
    id: ExecutionId,
    job: v1::Job,
}

impl ResolvedExecution {
    async fn new(api: &Api, call: Call, text: &str) -> Result<Self, HttpError> {
        let unknown = || HttpError::not_found("execution", text);
        let id = ids::parse_execution(text).ok_or_else(unknown)?;
        let job = find(api, call, id.job.to_string()).await?;
        match id.attempt {
            Some(attempt) if job.attempts.iter().all(|known| known.number != attempt) => Err(unknown()),
            _ => Ok(Self { id, job }),
        }
    }

    /// Rejects an array, which has no log of its own.
    fn require_log(&self) -> Result<(), HttpError> {
        if self.job.array.is_none() {
            return Ok(());
        }

        let job = ids::job(&self.job.id);
        let message = format!("{job} is an array: /api/v1/logs?job={job} has the output of its tasks");
        Err(HttpError::from(error::failed_precondition(message)).with_resource("job", job))
    }

    /// The attempt that the id names, or the newest attempt if the id names the whole job.
    fn attempt_number(&self) -> u32 {
        self.id.attempt.unwrap_or(self.job.attempt)
    }
}

/// Show an execution.
#[utoipa::path(get, path = "/executions/{id}", tag = "executions", params(("id" = String, Path)), responses((status = 200, body = Execution)))]
pub async fn get(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Execution>, HttpError> {
    let ResolvedExecution { id, job } = ResolvedExecution::new(&api, call, &id).await?;
    let attempt = job.attempts.iter().find(|attempt| Some(attempt.number) == id.attempt);
    Ok(Json(attempt.map_or_else(|| Execution::of_job(&job), |attempt| Execution::of_attempt(&job, attempt))))
}

/// Read the existing output as an event stream.
#[utoipa::path(
    get, path = "/executions/{id}/logs", tag = "logs", params(("id" = String, Path)),
    responses((status = 200, content_type = "text/event-stream", body = String), (status = 204, description = "There is nothing after `Last-Event-ID`"))
)]
pub async fn logs(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let execution = ResolvedExecution::new(&api, call, &id).await?;
    stream_log(api, call, execution, LogStreamQuery { follow: Some(false), ..LogStreamQuery::default() }, &headers)
        .await
}

/// Stream the existing output, then follow new output.
#[utoipa::path(
    get, path = "/executions/{id}/logs/stream", tag = "logs", params(("id" = String, Path), LogStreamQuery),
    responses((status = 200, content_type = "text/event-stream", body = String), (status = 204, description = "There is nothing after `Last-Event-ID`"))
)]
pub async fn stream(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(query): Params<LogStreamQuery>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let execution = ResolvedExecution::new(&api, call, &id).await?;
    stream_log(api, call, execution, query, &headers).await
}

/// Stream the output of all attempts of a job, then follow new output.
#[utoipa::path(
    get, path = "/jobs/{id}/logs/stream", tag = "logs", params(("id" = String, Path), LogStreamQuery),
    responses((status = 200, content_type = "text/event-stream", body = String), (status = 204, description = "There is nothing after `Last-Event-ID`"))
)]
pub async fn of_job(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(query): Params<LogStreamQuery>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let job = ids::parse_job(&id).ok_or_else(|| HttpError::not_found("job", &id))?;
    let execution =
        ResolvedExecution { id: ExecutionId { job, attempt: None }, job: find(&api, call, job.to_string()).await? };
    stream_log(api, call, execution, query, &headers).await
}

async fn stream_log(
    api: Api,
    call: Call,
    execution: ResolvedExecution,
    query: LogStreamQuery,
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    execution.require_log()?;
    let resume = match headers.get("last-event-id").map(|id| id.to_str().ok().and_then(ResumePosition::parse)) {
        Some(None) => {
            return Err(HttpError::invalid("Last-Event-ID", "the id of an event of this stream, such as 1.17"));
        }
        resume => resume.flatten(),
    };

    let options = StreamOptions {
        follow: query.follow.unwrap_or(true),
        tail: query.tail.unwrap_or(0),
        batch: query.batch,
        timestamps: query.timestamps.unwrap_or(true),
    };
    match follow::open(api, call, execution.id, &execution.job, options, resume).await? {
        Some(follow) => Ok(sse::response(follow)),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

/// Reads the existing output of one attempt.
struct LogReader(Output);

impl LogReader {
    /// Starts at line `from`, or at the last `tail` lines if `tail` is not 0.
    async fn open(
        api: &Api,
        call: Call,
        execution: &ResolvedExecution,
        from: u64,
        tail: u64,
    ) -> Result<Self, HttpError> {
        Self::search(api, call, execution, from, tail, Filter::default()).await
    }

    /// Like [`Self::open`], but reads only gaps and the lines that pass `filter`.
    async fn search(
        api: &Api,
        call: Call,
        execution: &ResolvedExecution,
        from: u64,
        tail: u64,
        filter: Filter,
    ) -> Result<Self, HttpError> {
        execution.require_log()?;
        if execution.job.attempt == 0 {
            return Ok(Self(Output::none()));
        }

        let job = Some(JobSelector { text: execution.id.job.to_string() });
        let attempt = execution.attempt_number();
        let request = SubscribeLogsRequest { job, attempt, from_sequence: from, tail, ..Default::default() };
        Ok(Self(api.logs.read(call, request, filter).await?))
    }

    /// Reads the next lines. If the caller already has a partial result, an error becomes [`LogRead::InterruptedAt`]:
    /// the client then gets that result with a cursor, and sees the error on its next request.
    async fn next(&mut self, has_result: bool) -> Result<LogRead, HttpError> {
        match self.0.next().await {
            Ok(Some(batch)) => Ok(LogRead::Lines(batch)),
            Ok(None) => Ok(LogRead::End),
            Err(_) if has_result => Ok(LogRead::InterruptedAt(self.0.position())),
            Err(status) => Err(status.into()),
        }
    }
}

/// The result of one read from a log.
enum LogRead {
    Lines(LogBatch),
    /// The log continues at this line, but cannot be read now.
    InterruptedAt(u64),
    /// The end of the log.
    End,
}

/// Read a page of an attempt's output.
#[utoipa::path(get, path = "/executions/{id}/logs/lines", tag = "logs", params(("id" = String, Path), LinesQuery), responses((status = 200, body = Page<Line>)))]
pub async fn lines(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(LinesQuery { from, cursor, tail, limit }): Params<LinesQuery>,
) -> Result<Json<Page<Line>>, HttpError> {
    let limit = page_size(limit)?;
    // For later pages, clients repeat their first request and add the cursor, so the cursor overrides `tail`.
    let tail = tail.filter(|_| cursor.is_none());
    let from = first_line(from, cursor)?;
    if from.is_some() && tail.is_some() {
        return Err(HttpError::invalid("tail", "either `from` or `tail`"));
    }

    let execution = ResolvedExecution::new(&api, call, &id).await?;
    let log = LogReader::open(&api, call, &execution, from.unwrap_or(1), tail.unwrap_or(0)).await?;
    collect_page(log, limit).await.map(Json)
}

/// Search an attempt's output.
#[utoipa::path(get, path = "/executions/{id}/logs/search", tag = "logs", params(("id" = String, Path), SearchQuery), responses((status = 200, body = Page<Line>)))]
pub async fn search(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(SearchQuery { q, regex, from, cursor, limit }): Params<SearchQuery>,
) -> Result<Json<Page<Line>>, HttpError> {
    let from = first_line(from, cursor)?;
    let filter = filter(q, regex, None).await?;
    let limit = page_size(limit)?;

    let execution = ResolvedExecution::new(&api, call, &id).await?;
    let log = LogReader::search(&api, call, &execution, from.unwrap_or(1), 0, filter).await?;
    collect_page(log, limit).await.map(Json)
}

/// Search an attempt's output by text or stream, and return only the line numbers.
#[utoipa::path(get, path = "/executions/{id}/logs/numbers", tag = "logs", params(("id" = String, Path), LineNumbersQuery), responses((status = 200, body = Numbers)))]
pub async fn numbers(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(LineNumbersQuery { q, regex, stream, from, visible }): Params<LineNumbersQuery>,
) -> Result<Json<Numbers>, HttpError> {
    if visible && !q.is_empty() {
        return Err(HttpError::invalid("visible", "either `q` or `visible`"));
    }
    let kind = parse_stream(stream.as_deref())?;
    let filter = filter(q, regex, kind).await?;

    let execution = ResolvedExecution::new(&api, call, &id).await?;
    let mut log = LogReader::search(&api, call, &execution, from.unwrap_or(1), 0, filter).await?;

    let mut items = Vec::new();
    let mut redraws = Redraws::default();
    let started_at = Instant::now();
    loop {
        if !items.is_empty() && started_at.elapsed() > SEARCH_SLICE {
            return Ok(Json(Numbers { items, next_from: Some(log.0.position()) }));
        }

        let batch = match log.next(!items.is_empty()).await? {
            LogRead::Lines(batch) => batch,
            LogRead::InterruptedAt(next) => return Ok(Json(Numbers { items, next_from: Some(next) })),
            LogRead::End => return Ok(Json(Numbers { items, next_from: None })),
        };
        for entry in log_entries::entries(&batch) {
            let matches_text = visible || entry.kind != GAP;
            let matches_stream = kind.is_none_or(|kind| kind == entry.kind);
            if !matches_text || !matches_stream {
                continue;
            }

            if items.len() == MAX_LINE_NUMBERS {
                return Ok(Json(Numbers { items, next_from: Some(entry.sequence) }));
            }
            items.push(entry.sequence);
            // Drop the earlier entries that this one overwrites on a terminal, such as old states of a progress bar.
            if visible && entry.kind != GAP {
                remove_hidden(&mut items, &redraws.hidden_by(&entry));
            }
        }
    }
}

/// Removes the line numbers in `hidden` from `numbers`. Both lists are sorted, so only the tail of `numbers` is read.
fn remove_hidden(numbers: &mut Vec<u64>, hidden: &[u64]) {
    let Some(first_hidden) = hidden.first() else { return };
    let tail = numbers.split_off(numbers.partition_point(|number| number < first_hidden));
    numbers.extend(tail.into_iter().filter(|number| hidden.binary_search(number).is_err()));
}

/// The line at which a page begins. The cursor overrides `from`.
fn first_line(from: Option<u64>, cursor: Option<String>) -> Result<Option<u64>, HttpError> {
    let parse =
        |cursor: String| cursor.parse().map_err(|_| HttpError::invalid("cursor", "the `next_cursor` of a page"));
    Ok(cursor.map(parse).transpose()?.or(from))
}

/// The filter for the parameters `q`, `regex` and `stream`.
async fn filter(text: String, is_regex: bool, kind: Option<u32>) -> Result<Filter, HttpError> {
    let pattern = if is_regex { text } else { regex::escape(&text) };
    Filter::new(&pattern, kind.unwrap_or(0)).await.map_err(|status| match error::detail(&status) {
        Some(detail) if detail.field == "grep" => HttpError::invalid("q", detail.expected),
        _ => status.into(),
    })
}

/// Parses the parameter `stream` into a kind of log entry.
pub fn parse_stream(stream: Option<&str>) -> Result<Option<u32>, HttpError> {
    match stream {
        None => Ok(None),
        Some("stdout") => Ok(Some(log_entries::STDOUT)),
        Some("stderr") => Ok(Some(STDERR)),
        Some(_) => Err(HttpError::invalid("stream", "stdout or stderr")),
    }
}

/// Collects up to `limit` lines. The cursor is the number of the line at which to continue.
async fn collect_page(mut log: LogReader, limit: usize) -> Result<Page<Line>, HttpError> {
    let mut items = Vec::new();
    loop {
        let batch = match log.next(!items.is_empty()).await? {
            LogRead::Lines(batch) => batch,
            LogRead::InterruptedAt(next) => return Ok(Page { items, next_cursor: Some(next.to_string()) }),
            LogRead::End => return Ok(Page { items, next_cursor: None }),
        };

        for (at, entry) in entries_with_times(&batch) {
            if entry.kind == GAP {
                continue;
            }
            if items.len() == limit {
                return Ok(Page { items, next_cursor: Some(entry.sequence.to_string()) });
            }
            if let LogItem::Line(line) = log_item(at, entry) {
                items.push(line);
            }
        }
    }
}

/// Download the existing output of an attempt, byte for byte.
#[utoipa::path(
    post, path = "/executions/{id}/logs/download", tag = "logs", params(("id" = String, Path), DownloadQuery),
    responses((status = 200, content_type = "application/octet-stream", body = Vec<u8>))
)]
pub async fn download(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(DownloadQuery { stream: stream_name }): Params<DownloadQuery>,
) -> Result<Response, HttpError> {
    let kind = parse_stream(stream_name.as_deref())?;
    let execution = ResolvedExecution::new(&api, call, &id).await?;
    let mut log = LogReader::open(&api, call, &execution, 1, 0).await?;

    // Read one batch before responding, so that an early error gets an HTTP status. Later ones break the connection.
    let first = log.0.next().await?;
    let bytes = stream::try_unfold((log, first), move |(mut log, first)| async move {
        let batch = match first {
            Some(batch) => Some(batch),
            None => log.0.next().await.map_err(|status| status.message().to_owned())?,
        };
        let Some(batch) = batch else { return Ok(None) };

        let is_whole = kind.is_none() && !batch.kinds.contains(&GAP);
        let bytes = if is_whole { batch.data } else { Bytes::from(output(&batch, kind)) };
        Ok::<_, axum::BoxError>(Some((bytes, (log, None))))
    });

    let name = format!(
        "attachment; filename=\"{}.log\"",
        ids::execution(&execution.id.job.to_string(), Some(execution.attempt_number()))
    );
    let headers = [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_DISPOSITION, name)];
    Ok((headers, Body::from_stream(bytes)).into_response())
}

/// The output in a batch, of one stream or of both.
fn output(batch: &LogBatch, kind: Option<u32>) -> Vec<u8> {
    let is_selected = |entry: &Entry<'_>| entry.kind != GAP && kind.is_none_or(|kind| kind == entry.kind);
    log_entries::entries(batch).filter(is_selected).flat_map(|entry| entry.data).copied().collect()
}
