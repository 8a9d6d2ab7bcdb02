//! Jobs: list, show, cancel, retry, explain. [`submit`] submits them, and [`start`] starts them.

pub mod history;
pub mod job;
pub mod mark;
pub mod services;
pub mod start;
pub mod submit;
mod summary;
pub mod tasks;
pub mod update;
pub mod wait;

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
};
use hodei_api_types::{convert::checkpoints::parse_resume, jobfile, json};
use hodei_proto::v1::{
    self, CancelJobRequest, GetJobRequest, GetSchedulingDecisionRequest, JobSelector, ListJobsRequest, RetryJobRequest,
    SetPriorityRequest,
};
use hodei_server::api::{Call, jobs::Filter};
use hodei_state::ids::Millis;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use tonic::{Code, Status};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    jobs::job::{Job, Statuses},
    wire::{
        ids,
        input::{Body, Params, claimed_id, parse_time},
        lookup,
        reply::{Page, about, bad_cursor, is_cursor_error, page_size},
    },
};

/// Which jobs to list.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct JobQuery {
    /// Instead of all filters: select one job, as on the command line. A name selects the caller's own newest job.
    /// 404 if there is none.
    job: Option<String>,
    /// Statuses, separated by commas.
    #[param(example = "RUNNING,PENDING")]
    status: Option<String>,
    /// The exact name, whoever owns the job.
    name: Option<String>,
    /// A glob that the whole name matches, with `*`, `?` and `[a-z]`.
    name_pattern: Option<String>,
    /// A part of the name, in upper or lower case.
    name_contains: Option<String>,
    /// Labels as `KEY=VALUE`, separated by commas; a job must have all of them.
    label: Option<String>,
    /// The worker of the newest attempt, or of that of any task: its id, an id suffix, or its host name.
    worker: Option<String>,
    /// The pipeline: its id, an id suffix, or its name.
    pipeline: Option<String>,
    /// The user who submitted the job: a name, an id, or the end of an id.
    user: Option<String>,
    /// Submitted at this time or later.
    since: Option<String>,
    /// Submitted before this time.
    until: Option<String>,
    /// Omit each run of a schedule whose next run was due within 15 minutes, and has ended with the same result.
    hide_repeats: Option<bool>,
    /// The maximum number of jobs per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Whether each job comes with its `summary`.
    summary: Option<bool>,
}

/// Optional parts of a job to include.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct JobExtras {
    /// Whether the job comes with its `summary`.
    summary: Option<bool>,
    /// Include the `summary` with `live` usage. This asks the job's agent, and takes up to two seconds.
    live: Option<bool>,
}

/// Why a job is cancelled.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Cancel {
    /// Shown in the job's history.
    #[serde(default)]
    pub reason: String,
}

/// The new priority of a job.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPriority {
    /// Jobs with a higher priority start first.
    #[schema(example = 10)]
    priority: i32,
}

/// List jobs, newest first.
#[utoipa::path(get, path = "/jobs", tag = "jobs", params(JobQuery), responses((status = 200, body = Page<Job>)))]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(mut query): Params<JobQuery>,
) -> Result<Json<Page<Job>>, HttpError> {
    let limit = u32::try_from(page_size(query.limit)?).unwrap_or(u32::MAX);
    let summary = query.summary.take().unwrap_or(false);

    // The parameter `job` selects a single job, and excludes all filters.
    if let Some(text) = query.job.take() {
        let has_filters = (JobQuery { limit: None, ..query }) != JobQuery::default();
        if has_filters {
            return Err(HttpError::invalid("job", "no filter beside it"));
        }
        let request = GetJobRequest { job: Some(JobSelector { text: text.clone() }), summary, ..Default::default() };
        let response = api.jobs.get_job(call, request).await.map_err(about("job", text))?;
        return Ok(Json(Page {
            items: response.job.iter().map(|job| with_host(&api, job)).collect(),
            next_cursor: None,
        }));
    }

    let worker = match &query.worker {
        Some(text) => Some(lookup::worker(&api, call, text).await?),
        None => None,
    };
    let pipeline = match &query.pipeline {
        Some(text) => Some(lookup::pipeline(&api, call, text).await?),
        None => None,
    };
    let since = query.since.map(|text| parse_time("since", &text)).transpose()?;
    let until = query.until.map(|text| parse_time("until", &text)).transpose()?;
    let millis = |ms: i64| Millis(ms.try_into().unwrap_or(0));
    let Statuses { states, held } =
        query.status.map(|text| job::parse_statuses(&text)).transpose()?.unwrap_or_default();
    let filter = Filter {
        name: query.name,
        name_part: query.name_contains.map(|part| part.to_lowercase()),
        worker,
        pipeline,
        held,
        since: since.map(millis),
        until: until.map(millis),
    };

    let request = ListJobsRequest {
        states,
        labels: query.label.map(|text| labels(&text)).transpose()?.unwrap_or_default(),
        limit,
        page_token: query.cursor.clone().unwrap_or_default(),
        user: query.user.unwrap_or_default(),
        name_pattern: query.name_pattern.unwrap_or_default(),
        summary,
        hide_repeats: query.hide_repeats.unwrap_or(false),
        ..ListJobsRequest::default()
    };
    let response = api.jobs.find_jobs(call, request, filter).await.map_err(|status| match query.cursor {
        Some(_) if is_cursor_error(&status) => bad_cursor(),
        _ => status.into(),
    })?;

    let next_cursor = (!response.next_page_token.is_empty()).then_some(response.next_page_token);
    Ok(Json(Page { items: response.jobs.iter().map(|job| with_host(&api, job)).collect(), next_cursor }))
}

fn with_host(api: &Api, job: &v1::Job) -> Job {
    Job { hostname: api.jobs.hostname(&job.worker_id), ..Job::from(job) }
}

fn labels(text: &str) -> Result<BTreeMap<String, String>, HttpError> {
    let parse_pair = |pair: &str| pair.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
    let all = text.split(',').map(|pair| parse_pair(pair).ok_or_else(|| HttpError::invalid("label", "KEY=VALUE")));
    all.collect()
}

/// The job with this full id.
pub async fn find(api: &Api, call: Call, id: String) -> Result<v1::Job, HttpError> {
    find_with(api, call, id, JobExtras::default()).await
}

async fn find_with(api: &Api, call: Call, id: String, extras: JobExtras) -> Result<v1::Job, HttpError> {
    let live = extras.live.unwrap_or(false);
    let summary = live || extras.summary.unwrap_or(false);
    let request = GetJobRequest { job: Some(JobSelector { text: id.clone() }), summary, live, ..Default::default() };
    let response = api.jobs.get_job(call, request).await;
    let response = response.map_err(about("job", ids::job(&id)))?;
    response.job.ok_or_else(|| HttpError::not_found("job", &ids::job(&id)))
}

/// Parses the job id in a URL path.
///
/// # Errors
/// Not found, if the id is malformed.
pub fn parse_path_id(id: &str) -> Result<String, HttpError> {
    ids::parse_job(id).map(|id| id.to_string()).ok_or_else(|| HttpError::not_found("job", id))
}

/// Like [`parse_path_id`], but also accepts a task as `ID[NUMBER]`. The task need not have started.
pub fn job_or_task(id: &str) -> Result<String, HttpError> {
    let (job, task) = id.split_at(id.find('[').unwrap_or(id.len()));
    Ok(parse_path_id(job)? + task)
}

/// Show a job.
#[utoipa::path(get, path = "/jobs/{id}", tag = "jobs", params(("id" = String, Path), JobExtras), responses((status = 200, body = Job)))]
pub async fn get(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(extras): Params<JobExtras>,
) -> Result<Json<Job>, HttpError> {
    Ok(Json(with_host(&api, &find_with(&api, call, job_or_task(&id)?, extras).await?)))
}

/// Cancel a job.
#[utoipa::path(
    post, path = "/jobs/{id}/cancel", tag = "jobs", params(("id" = String, Path)), request_body = Option<Cancel>,
    responses((status = 200, body = Job))
)]
pub async fn cancel(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(Cancel { reason }): Body<Cancel>,
) -> Result<Json<Job>, HttpError> {
    let id = job_or_task(&id)?;
    let request = CancelJobRequest { job: Some(JobSelector { text: id.clone() }), reason };
    let cancelled = api.jobs.cancel_job(call, request).await;
    cancelled.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Job::from(&find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?)))
}

/// Change the priority of a job that has not ended. A running job keeps its worker.
#[utoipa::path(
    post, path = "/jobs/{id}/priority", tag = "jobs", params(("id" = String, Path)), request_body = NewPriority,
    responses((status = 200, body = Job))
)]
pub async fn set_priority(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(NewPriority { priority }): Body<NewPriority>,
) -> Result<Json<Job>, HttpError> {
    let id = parse_path_id(&id)?;
    let request = SetPriorityRequest { job: Some(JobSelector { text: id.clone() }), priority };
    let set = api.jobs.set_priority(call, request).await;
    set.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Job::from(&find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?)))
}

/// What a retry changes.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetryChange {
    /// Memory for the new job, in MiB.
    memory_mb: Option<u64>,
    /// The timeout of the new job, such as `5d`.
    #[schema(value_type = Option<String>)]
    timeout: Option<jobfile::Duration>,
    /// The checkpoint from which the new job resumes: `newest` (the default), `previous`, `unconfirmed` or `none`.
    resume: Option<String>,
}

/// Retry an unsuccessful job, as a new job.
#[utoipa::path(
    post, path = "/jobs/{id}/retry", tag = "jobs", responses((status = 201, body = Job)),
    request_body = Option<RetryChange>,
    params(("id" = String, Path), ("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same job"))
)]
pub async fn retry(
    State(api): State<Api>,
    call: Call,
    Path(original): Path<String>,
    headers: HeaderMap,
    change: Result<Body<RetryChange>, HttpError>,
) -> Result<(StatusCode, Json<Job>), HttpError> {
    // Earlier releases ignored the body. For compatibility, only errors in these fields are reported.
    let is_known = |field: &str| ["memory", "timeout", "resume"].iter().any(|known| field.starts_with(known));
    let RetryChange { memory_mb, timeout, resume } = match change {
        Ok(Body(change)) => change,
        Err(failed) if failed.field().as_deref().is_some_and(is_known) => return Err(failed),
        Err(_) => RetryChange::default(),
    };
    let timeout_ms = timeout.map(|timeout| timeout.0);
    let resume = parse_resume(resume.as_deref()).map_err(Status::from)?.into();

    let original = parse_path_id(&original)?;
    let id = claimed_id(&api, call, &headers, "retry").await?;
    let request = RetryJobRequest {
        id: id.clone(),
        job: Some(JobSelector { text: original.clone() }),
        memory_mb,
        timeout_ms,
        resume,
    };

    let response = api.jobs.retry_job(call, request).await;
    // A timeout names the new job, so that the client can check whether it was created. Other errors name the original.
    let response = response.map_err(|status| match status.code() {
        Code::DeadlineExceeded => HttpError::from(status).with_resource("job", ids::job(&id)),
        _ => HttpError::from(status).with_resource("job", ids::job(&original)),
    })?;
    Ok((
        StatusCode::CREATED,
        Json(Job::from(&find(&api, call, response.id).await.map_err(HttpError::into_outcome_unknown)?)),
    ))
}

/// Explain why a job waits, or why it runs where it does.
#[utoipa::path(
    get, path = "/jobs/{id}/explain", tag = "jobs", params(("id" = String, Path)),
    responses((status = 200, description = "As `hodei-node job explain -o json`", body = json::Explanation))
)]
pub async fn explain(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Value>, HttpError> {
    let id = parse_path_id(&id)?;
    let request = GetSchedulingDecisionRequest { job: Some(JobSelector { text: id.clone() }), spec: None };
    let response = api.scheduler.get_scheduling_decision(call, request).await;
    let response = response.map_err(about("job", ids::job(&id)))?;
    Ok(Json(ids::with_prefixes(json::value(json::Explanation::from(&response)))))
}
