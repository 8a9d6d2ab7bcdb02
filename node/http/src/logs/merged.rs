//! Reads and searches the merged output of several jobs.

use std::{collections::VecDeque, time::Duration};

use axum::{Json, extract::State};
use hodei_api_types::log_entries::{GAP, entries_with_times};
use hodei_proto::v1::{JobSelector, MergeLogsRequest, log_event::Kind};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    logs::{
        executions::parse_stream,
        line::{Line, LogItem, log_item},
    },
    wire::{
        ids,
        input::{Params, parse_time},
        reply::page_size,
    },
};

const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects jobs, and lines of their output.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MergedLogQuery {
    /// Jobs by name or id, separated by commas.
    #[serde(default)]
    job: String,
    /// All jobs with this label, `name=value`.
    #[serde(default)]
    label: String,
    /// All jobs of this pipeline.
    #[serde(default)]
    pipeline: String,
    /// Only lines since this time.
    since: Option<String>,
    /// Only lines with this text.
    #[serde(default)]
    q: String,
    /// `q` is a regular expression.
    #[serde(default)]
    regex: bool,
    /// `stdout` or `stderr`; both by default.
    stream: Option<String>,
    /// The maximum number of lines: 100 by default, at most 1,000.
    limit: Option<u32>,
    /// Return the last lines instead of the first.
    #[serde(default)]
    last: bool,
}

/// A line of output, with its job.
#[derive(Debug, Serialize, ToSchema)]
pub struct MergedLine {
    /// The job.
    job_id: String,
    /// The job's name. For a task, the array's name and the task's number.
    name: String,
    /// The attempt.
    attempt: u32,
    /// The line.
    #[serde(flatten)]
    line: Line,
}

/// Lines of several jobs, in the order of time.
#[derive(Debug, Serialize, ToSchema)]
pub struct MergedLines {
    /// The lines.
    items: Vec<MergedLine>,
    /// False if there are more lines, or if not all output could be read within ten seconds.
    complete: bool,
}

/// The output of several jobs.
#[utoipa::path(get, path = "/logs", tag = "logs", params(MergedLogQuery), responses((status = 200, body = MergedLines)))]
pub async fn lines(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<MergedLogQuery>,
) -> Result<Json<MergedLines>, HttpError> {
    let limit = page_size(query.limit)?;
    let job_names = query.job.split(',').filter(|text| !text.is_empty());
    let stream = parse_stream(query.stream.as_deref())?.unwrap_or(0);
    let request = MergeLogsRequest {
        jobs: job_names
            .map(|text| JobSelector { text: ids::parse_job(text).map_or(text.to_owned(), |id| id.to_string()) })
            .collect(),
        follow: false,
        since_ms: query.since.as_deref().map_or(Ok(0), |since| parse_time("since", since))?,
        label: query.label,
        pipeline: query.pipeline,
        grep: if query.regex { query.q } else { regex::escape(&query.q) },
        stream,
        without_job_ends: true,
        ..MergeLogsRequest::default()
    };

    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let mut logs = api.logs.merge_logs(call, request).await?;
    let mut items = VecDeque::new();
    let mut complete = true;
    'reading: loop {
        let log = match timeout_at(deadline, logs.recv()).await {
            Ok(Some(log)) => log?,
            Ok(None) => break,
            Err(_) => {
                complete = false;
                break;
            }
        };

        let batch = match log.event.and_then(|event| event.kind) {
            Some(Kind::Batch(batch)) => batch,
            // A node that holds the rest of this log is unreachable.
            Some(Kind::AttemptEnd(end)) if !end.missing_holders.is_empty() && !end.gone => {
                complete = false;
                continue;
            }
            Some(Kind::Notice(_)) => {
                complete = false;
                continue;
            }
            _ => continue,
        };

        let attempt = batch.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
        for (at, entry) in entries_with_times(&batch).filter(|(_, entry)| entry.kind != GAP) {
            let LogItem::Line(line) = log_item(at, entry) else { continue };
            // The response is full. Stop or, if the last lines are wanted, drop the oldest line.
            if items.len() == limit {
                complete = false;
                if !query.last {
                    break 'reading;
                }
                items.pop_front();
            }
            items.push_back(MergedLine { job_id: ids::job(&log.job_id), name: log.name.clone(), attempt, line });
        }
    }

    Ok(Json(MergedLines { items: items.into(), complete }))
}
