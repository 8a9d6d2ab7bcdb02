//! `ListTasks`: the tasks of an array.

use hodei_api_types::convert::{from_proto, names, to_proto};
use hodei_proto::v1::{self, ListTasksRequest, ListTasksResponse};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    array::{Array, TaskState, split_entries},
    ids::JobId,
    job::{Job, JobState, Reason},
};
use prost::Message as _;
use tokio::time::timeout_at;
use tonic::Status;

use crate::{
    api::{
        Call,
        request::paging::{self, MAX_LIMIT},
    },
    archive::{Archive, ArchivedJob},
    describe, error,
};

/// Maximum number of tasks examined for one page.
const MAX_SCANNED_TASKS: u32 = 100_000;
/// A page ends once it has this many bytes, because entries can be long.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// One page of an array's tasks.
///
/// # Errors
/// Bad input, or the job is not an array.
pub async fn page(
    handle: &Handle,
    view: View,
    array: JobId,
    request: &ListTasksRequest,
) -> Result<ListTasksResponse, Status> {
    let View { state, position } = view;
    let states = from_proto::states(&request.states)?;
    let (from, limit) = bounds(request)?;
    let tasks = state.array(array).ok_or_else(|| error::invalid("array", "a job with tasks"))?;

    let until = tasks.tasks.all.min(from.saturating_add(MAX_SCANNED_TASKS));
    let mut page = Vec::new();
    let mut next = from;
    let mut entries = EntryReader::default();
    let mut bytes = 0;
    while next < until && page.len() < limit && bytes < MAX_PAGE_BYTES {
        let mut task = task(&state, tasks, next);
        if states.is_empty() || states.iter().any(|wanted| to_proto::state(*wanted) == task.state()) {
            let job = task.job_id.parse().ok().and_then(|job| state.job(job));
            if !request.brief {
                task.entry = entries.get(handle, &state, array, next).await?;
                task.values = job.and_then(|job| state.values(job.id)).cloned().unwrap_or_default();
            } else if let Some(job) = job {
                add_progress(&mut task, &state, job);
            }
            bytes += task.encoded_len();
            page.push(task);
        }
        next += 1;
    }

    let next_page_token = if next < tasks.tasks.all { next.to_string() } else { String::new() };
    Ok(ListTasksResponse { tasks: page, position: Some(describe::position(position)), next_page_token })
}

/// Adds details of the task's job, so that a polling client needs no request for each task.
fn add_progress(task: &mut v1::Task, state: &State, job: &Job) {
    let usage = describe::usage(state, job.id, job.attempt);
    let attempt = state.attempt(job.id, job.attempt).map(to_proto::attempt);
    task.last_attempt = attempt.map(|attempt| v1::Attempt { usage, log: None, choice: None, ..attempt });
    task.cancel_requested = job.cancel.is_some();
    task.held = state.hold(job).is_some();
}

/// As [`page`], for an array that is only in the archive. Here a page token is the next task's number, whereas [`page`]
/// uses the task's index in the array.
///
/// # Errors
/// Bad input, the job is not an array, or the archive cannot be read.
pub async fn archived_page(
    archive: &Archive,
    array: &ArchivedJob,
    call: Call,
    request: &ListTasksRequest,
) -> Result<ListTasksResponse, Status> {
    let (from, limit) = bounds(request)?;
    let states = from_proto::states(&request.states)?;
    array.job.array.as_ref().ok_or_else(|| error::invalid("array", "a job with tasks"))?;

    // Fetch one extra task, whose number becomes the next page token.
    let scan_limit = if states.is_empty() { limit } else { MAX_LIMIT as usize };
    let jobs = timeout_at(call.deadline, archive.task_page(array, from, scan_limit + 1)).await;
    let jobs = jobs.map_err(|_| error::unavailable("timed out reading the archive"))??;

    let mut page = ListTasksResponse::default();
    let mut bytes = 0;
    for (scanned, (number, job)) in jobs.into_iter().enumerate() {
        if scanned == scan_limit || page.tasks.len() == limit || bytes >= MAX_PAGE_BYTES {
            page.next_page_token = number.to_string();
            break;
        }
        if states.is_empty() || states.iter().any(|wanted| to_proto::state(*wanted) == job.state()) {
            let task = archived_task(number, job);
            bytes += task.encoded_len();
            page.tasks.push(task);
        }
    }
    Ok(page)
}

fn archived_task(number: u32, job: v1::Job) -> v1::Task {
    v1::Task {
        number,
        state: job.state,
        job_id: job.id,
        attempt: job.attempt,
        exit_code: job.exit_code,
        reason: job.reason,
        hostname: job.attempts.last().map_or_default(|newest| newest.hostname.clone()),
        worker_id: job.worker_id,
        started_at_ms: job.started_at_ms,
        finished_at_ms: job.finished_at_ms,
        entry: job.task.and_then(|task| task.entry),
        values: job.values,
        ..v1::Task::default()
    }
}

/// The start and the maximum length of the requested page.
fn bounds(request: &ListTasksRequest) -> Result<(u32, usize), Status> {
    let limit = paging::parse_limit(request.limit)?;
    let from = paging::parse_token(&request.page_token)?.unwrap_or(0);
    Ok((from, limit))
}

/// Reads the entries of an array. Caches the last part that it has loaded, because entries are read in order.
#[derive(Default)]
struct EntryReader {
    first: Option<u32>,
    entries: Vec<String>,
}

impl EntryReader {
    async fn get(
        &mut self,
        handle: &Handle,
        state: &State,
        array: JobId,
        position: u32,
    ) -> Result<Option<String>, Status> {
        let Some((part, at)) = state.entries_at(array, position) else { return Ok(None) };
        if self.first != Some(part.first) {
            let body = handle.body(&part.body).await.map_err(error::internal)?;
            *self = Self { first: Some(part.first), entries: split_entries(&body).collect() };
        }
        Ok(self.entries.get(at).cloned())
    }
}

/// Describes the array's task at the index `position`. If the task has no job, only its number and state are set.
fn task(state: &State, array: &Array, position: u32) -> v1::Task {
    let number = array.number(position).unwrap_or_default();
    let has_ended = state.job(array.job).is_some_and(|job| job.state.is_terminal());
    let recorded_state = match state.task_state(array.job, position) {
        TaskState::Unstarted if has_ended || array.is_exhausted() => JobState::Cancelled,
        TaskState::Unstarted | TaskState::Started => JobState::Pending,
        TaskState::Succeeded => JobState::Succeeded,
        TaskState::Failed => JobState::Failed,
        TaskState::Cancelled => JobState::Cancelled,
        TaskState::Timeout => JobState::Timeout,
    };

    let Some(job) = state.task_job(array.job, number) else {
        return v1::Task { number, state: to_proto::state(recorded_state).into(), ..v1::Task::default() };
    };

    let Job { id, attempt, ref reason, started_at, finished_at, .. } = *job;
    let worker_id = state.attempt(id, attempt).map_or_default(|newest| newest.worker.to_string());
    v1::Task {
        number,
        state: to_proto::state(state.display_state(job)).into(),
        job_id: id.to_string(),
        attempt,
        exit_code: reason.as_deref().and_then(Reason::exit_code),
        reason: reason.as_deref().map(|reason| to_proto::named_reason(state, reason)),
        hostname: names::hostname(state, &worker_id),
        worker_id,
        started_at_ms: to_proto::optional_ms(started_at),
        finished_at_ms: to_proto::optional_ms(finished_at),
        ..v1::Task::default()
    }
}
