//! The tasks of an array.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::{error, json};
use hodei_proto::v1::{self, JobSelector, ListTasksRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    jobs::{job, parse_path_id},
    wire::{
        ids,
        input::Params,
        reply::{Page, bad_cursor, page_size},
    },
};

/// Which tasks to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TaskQuery {
    /// Statuses, separated by commas.
    #[param(example = "FAILED,TIMEOUT")]
    status: Option<String>,
    /// The maximum number of tasks per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// A task of an array.
#[derive(Debug, Serialize, ToSchema)]
pub struct Task {
    /// Its number.
    number: u32,
    /// Its entry; null if the array has none.
    entry: Option<String>,
    /// The status, with the same values as for a job.
    status: &'static str,
    /// Its job; null if it was not started yet, or its job was removed.
    job_id: Option<String>,
    /// The exit code of its process, if it exited.
    exit_code: Option<i32>,
    /// Why it ended, as on the command line.
    #[schema(value_type = Option<json::Reason>)]
    reason: Value,
    /// The worker of its newest attempt.
    worker_id: Option<String>,
    /// In `GET /jobs/{id}/tasks`: the host name of that worker, until the cluster forgets the worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    hostname: Option<String>,
    /// When its process started.
    started_at: Option<String>,
    /// When it ended.
    completed_at: Option<String>,
    /// What it wrote to `$HODEI_VALUES`.
    values: BTreeMap<String, String>,
}

impl From<&v1::Task> for Task {
    fn from(task: &v1::Task) -> Self {
        Self {
            number: task.number,
            entry: task.entry.clone(),
            status: job::status(task.state()),
            job_id: json::text(&task.job_id).as_deref().map(ids::job),
            exit_code: task.exit_code,
            reason: json::value(task.reason.as_ref().map(json::Reason::from)),
            worker_id: json::text(&task.worker_id).as_deref().map(ids::worker),
            hostname: None,
            started_at: json::time(task.started_at_ms),
            completed_at: json::time(task.finished_at_ms),
            values: task.values.clone(),
        }
    }
}

/// List the tasks of an array, by their numbers.
#[utoipa::path(
    get, path = "/jobs/{id}/tasks", tag = "jobs", params(("id" = String, Path), TaskQuery), responses((status = 200, body = Page<Task>))
)]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(TaskQuery { status, limit, cursor }): Params<TaskQuery>,
) -> Result<Json<Page<Task>>, HttpError> {
    let text = parse_path_id(&id)?;
    let states = status.map(|text| job::parse_statuses(&text)).transpose()?.unwrap_or_default().states;
    let limit = u32::try_from(page_size(limit)?).unwrap_or(u32::MAX);
    let array = Some(JobSelector { text });
    let request = ListTasksRequest { array, states, limit, page_token: cursor.unwrap_or_default(), brief: false };

    let response = api.jobs.list_tasks(call, request).await.map_err(|status| match error::detail(&status) {
        Some(detail) if detail.field == "page_token" => bad_cursor(),
        _ => HttpError::from(status).with_resource("job", id),
    })?;

    let next_cursor = (!response.next_page_token.is_empty()).then_some(response.next_page_token);
    let with_host = |task: &v1::Task| Task { hostname: api.jobs.hostname(&task.worker_id), ..Task::from(task) };
    Ok(Json(Page { items: response.tasks.iter().map(with_host).collect(), next_cursor }))
}
