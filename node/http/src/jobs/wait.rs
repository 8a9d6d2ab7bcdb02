//! Waits for jobs with one request, so that a client need not poll them.

use std::{ops::RangeInclusive, time::Duration};

use axum::{Json, extract::State};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use hodei_server::api::{Call, jobs::wait, storage::files};
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use crate::{
    Api,
    jobs::job::Job,
    wire::{ids, input::Body},
};

/// Shorter than the timeouts of clients and proxies.
const MAX_WAIT_MS: u64 = 5_000;
/// The maximum number of task ranges over all jobs of a request.
const MAX_RANGES: usize = 10_000;
const MAX_PATH_BYTES: usize = 4_096;

/// What to wait for.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// Up to 1,000 jobs.
    #[schema(min_items = 1, max_items = 1000)]
    jobs: Vec<AwaitedJob>,
    /// How long to wait, in milliseconds: at most 5,000, which is the default.
    #[schema(maximum = 5000)]
    timeout_ms: Option<u64>,
}

/// A job to wait for.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwaitedJob {
    /// Its id.
    job: String,
    /// For an array: the wait also ends when the number of ended tasks exceeds this value.
    ended_tasks: Option<u32>,
    /// An output file to include in the response, if it is small.
    file: Option<AwaitedFile>,
}

/// An output file of selected tasks.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwaitedFile {
    /// Its path in the outputs of a task.
    path: String,
    /// Inclusive ranges of task numbers. A job without tasks has the number 0.
    tasks: Vec<[u32; 2]>,
}

/// The awaited file of one task.
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskFile {
    /// The task's number.
    task: u32,
    /// In Base64.
    content: String,
}

/// The jobs for which the wait is over; none after the timeout.
#[derive(Debug, Serialize, ToSchema)]
pub struct Advances {
    /// In the order of the request.
    items: Vec<Advance>,
}

/// A job for which the wait is over.
#[derive(Debug, Serialize, ToSchema)]
pub struct Advance {
    /// Its id.
    id: String,
    /// The job; null if there is none, or it was removed.
    job: Option<Job>,
    /// Which tasks have ended; null if the job is not an array, or exists only in the archive.
    tasks: Option<EndedTasks>,
    /// The awaited `file` of tasks that have ended with at most 64 KiB of outputs. Any may be absent: download those.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    files: Vec<TaskFile>,
}

/// Inclusive ranges of task numbers. A range may include numbers that no task has.
#[derive(Debug, Serialize, ToSchema)]
pub struct EndedTasks {
    /// Tasks that succeeded.
    succeeded: Vec<[u32; 2]>,
    /// Tasks that failed, timed out or were cancelled.
    unsuccessful: Vec<[u32; 2]>,
}

impl From<wait::JobProgress> for Advance {
    fn from(wait::JobProgress { id, job, tasks, files }: wait::JobProgress) -> Self {
        let encoded =
            |file: files::TaskFile| TaskFile { task: file.task, content: BASE64_STANDARD.encode(file.content) };
        let files = files.into_iter().map(encoded).collect();

        let pairs =
            |ranges: Vec<RangeInclusive<u32>>| ranges.iter().map(|range| [*range.start(), *range.end()]).collect();
        let tasks = tasks
            .map(|tasks| EndedTasks { succeeded: pairs(tasks.succeeded), unsuccessful: pairs(tasks.unsuccessful) });
        Self { id: ids::job(&id.to_string()), job: job.as_ref().map(Job::from), tasks, files }
    }
}

/// Wait until one of the given jobs ends, or until more tasks of an array end.
#[utoipa::path(post, path = "/jobs/wait", tag = "jobs", request_body = Wait, responses((status = 200, body = Advances)))]
pub async fn jobs(State(api): State<Api>, call: Call, Body(wait): Body<Wait>) -> Result<Json<Advances>, HttpError> {
    let timeout_ms = wait.timeout_ms.unwrap_or(MAX_WAIT_MS);
    if timeout_ms > MAX_WAIT_MS {
        return Err(HttpError::invalid("timeout_ms", "at most 5,000"));
    }

    let all_files = || wait.jobs.iter().filter_map(|job| job.file.as_ref());
    let range_count: usize = all_files().map(|file| file.tasks.len()).sum();
    if range_count > MAX_RANGES || all_files().any(|file| file.path.len() > MAX_PATH_BYTES) {
        return Err(HttpError::invalid("jobs", "at most 10,000 ranges of tasks, and paths of at most 4 KiB"));
    }

    let wanted = |AwaitedFile { path, tasks }| files::RequestedOutput {
        path,
        tasks: tasks.into_iter().map(|[first, last]| first..=last).collect(),
    };
    let awaited = |(index, AwaitedJob { job, ended_tasks, file }): (usize, AwaitedJob)| match ids::parse_job(&job) {
        Some(job) => Ok(wait::AwaitedJob { job, ended_tasks, file: file.map(wanted) }),
        None => Err(HttpError::invalid(format!("jobs[{index}].job"), "a job's id")),
    };
    let awaited = wait.jobs.into_iter().enumerate().map(awaited).collect::<Result<_, _>>()?;

    let advances = api.jobs.wait(call, awaited, Instant::now() + Duration::from_millis(timeout_ms)).await?;
    Ok(Json(Advances { items: advances.into_iter().map(Advance::from).collect() }))
}
