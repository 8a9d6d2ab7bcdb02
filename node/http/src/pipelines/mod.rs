//! Pipelines: named groups of jobs. A job joins one at its submission, by `pipeline_id`.

pub mod runs;
pub mod schedules;
pub mod templates;

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
};
use hodei_api_types::{error, json};
use hodei_proto::v1::{
    self, CreatePipelineRequest, GetPipelineRequest, ListPipelinesRequest, PipelineJob, PipelineState,
};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use crate::{
    Api,
    jobs::job,
    wire::{
        ids,
        input::{Body, Params, creation_key},
        reply::{Page, about, bad_cursor, is_cursor_error, page_size},
    },
};

const STATUSES: [(&str, PipelineState); 5] = [
    ("CREATED", PipelineState::Created),
    ("ACTIVE", PipelineState::Active),
    ("COMPLETED", PipelineState::Succeeded),
    ("FAILED", PipelineState::Failed),
    ("CANCELLED", PipelineState::Cancelled),
];

/// A pipeline.
#[derive(Debug, Serialize, ToSchema)]
pub struct Pipeline {
    /// `pipe_` and a UUID.
    pub id: String,
    /// Its name; several pipelines may have the same.
    pub name: String,
    /// The pipeline's description.
    pub description: Option<String>,
    /// `CREATED` until one of its jobs is started, then `ACTIVE`; `COMPLETED`, `FAILED` or `CANCELLED`.
    pub status: &'static str,
    /// The result once the pipeline has ended: `succeeded`, `failed` or `cancelled`. A cancelled pipeline counts as
    /// `failed` if one of its jobs had already failed. Null in lists.
    pub result: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The name of its replacement group. A new pipeline cancels the earlier pipelines of the same group.
    pub replace: Option<String>,
    /// When the owner gets a message about the pipeline's end: `always` or `failure`; null: never.
    pub notify: Option<String>,
    /// Likely mistakes in the pipeline file. Absent in lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Its owner, as `role/id`.
    pub created_by: Option<String>,
    /// The owner's name.
    pub created_by_name: Option<String>,
    /// The team whose members may read, cancel and retry it.
    pub team: Option<String>,
    /// Whether the caller may not see its description, labels, template, parameters, uploads and limits.
    pub redacted: bool,
    /// When it was created.
    pub created_at: Option<String>,
    /// When it got a job, or one of its jobs was started or ended.
    pub updated_at: Option<String>,
    /// When its first job was started.
    pub started_at: Option<String>,
    /// When its last job ended.
    pub completed_at: Option<String>,
    /// The parameters that it was given. Empty in lists, like `template` and `schedule`.
    pub params: BTreeMap<String, String>,
    /// The template that it runs, as `NAME@VERSION`.
    pub template: Option<String>,
    /// The schedule that started it.
    pub schedule: Option<String>,
    /// Digests of the uploads that its jobs get. Empty in lists.
    pub bundles: Vec<String>,
    /// Whether it was run from a file or a template. Only then can it be retried.
    pub has_file: bool,
    /// The number of its jobs.
    pub job_count: u32,
    /// The number of its jobs that have ended.
    pub jobs_ended: u32,
    /// The number of its jobs that have ended without success.
    pub jobs_failed: u32,
    /// How many of `jobs_failed` were skipped; null if the pipeline has too many jobs to count them.
    pub jobs_skipped: Option<u32>,
    /// How many of `jobs_failed` were cancelled; null like `jobs_skipped`.
    pub jobs_cancelled: Option<u32>,
    /// The concurrency limits in which the pipeline itself takes a slot. While the pipeline waits, the list also has
    /// the limits of its jobs.
    pub limits: Vec<String>,
    /// Whether it waits for a free slot in these limits.
    pub waits_for_limits: bool,
    /// The pipeline of which this one is a retry.
    pub retry_of_pipeline_id: Option<String>,
    /// Whether this retry or an earlier one has changed the file or the uploads of the first run.
    pub changed: bool,
    /// The execution that was started last.
    pub last_execution: Option<LastExecution>,
}

/// The execution of a pipeline that was started last.
#[derive(Debug, Serialize, ToSchema)]
pub struct LastExecution {
    /// `exec_<job>`.
    pub id: String,
    /// The status, with the same values as for a job.
    pub status: &'static str,
    /// When the first process started.
    pub started_at: Option<String>,
    /// When the job ended.
    pub completed_at: Option<String>,
}

/// A pipeline to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPipeline {
    /// Its name, at most 128 bytes.
    #[schema(example = "nightly")]
    name: String,
    /// A description of at most 1,024 bytes.
    #[serde(default)]
    description: Option<String>,
    /// The team of the pipeline and its jobs.
    team: Option<String>,
    /// If `team` is absent, the team that the jobs' usage is charged to. It applies only if the caller is a member, and
    /// gives the team no access to the jobs.
    #[serde(default)]
    charged_team: String,
    /// Its labels.
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Which pipelines to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PipelineQuery {
    /// Select one pipeline, as on the command line. A name selects the caller's own newest one. 404 if there is none.
    pipeline: Option<String>,
    /// Only pipelines with this name, in which `*` stands for any characters.
    name: Option<String>,
    /// Only pipelines with one of these statuses, separated by commas.
    #[param(example = "FAILED,CANCELLED")]
    status: Option<String>,
    /// Only pipelines with all these labels, as `key=value` and separated by commas.
    #[param(example = "branch=main")]
    label: Option<String>,
    /// Only pipelines of this user: a name or an id.
    owner: Option<String>,
    /// Only pipelines of this team.
    team: Option<String>,
    /// Omit each run of a schedule whose next run was due within 15 minutes, and has ended with the same result.
    hide_repeats: Option<bool>,
    /// The maximum number of pipelines per page: 100 by default, at most 1,000. With filters, a page may be short or
    /// empty although more follow.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

impl From<&v1::Pipeline> for Pipeline {
    fn from(pipeline: &v1::Pipeline) -> Self {
        let view = json::Pipeline::from(pipeline);
        Self {
            id: ids::pipeline(&view.id),
            name: view.name,
            description: view.description,
            status: STATUSES.iter().find(|(_, state)| *state == pipeline.state()).map_or("UNKNOWN", |(name, _)| name),
            result: view.result,
            labels: view.labels,
            replace: view.replace,
            notify: view.notify,
            warnings: view.warnings,
            created_by: view.created_by,
            created_by_name: view.created_by_name,
            team: view.team,
            redacted: view.redacted,
            created_at: view.created_at,
            updated_at: view.updated_at,
            started_at: view.started_at,
            completed_at: view.finished_at,
            params: view.params,
            template: view.template,
            schedule: view.schedule,
            bundles: view.bundles,
            has_file: pipeline.has_file,
            job_count: view.job_count,
            jobs_ended: view.jobs_ended,
            jobs_failed: view.jobs_failed,
            jobs_skipped: view.jobs_skipped,
            jobs_cancelled: view.jobs_cancelled,
            limits: view.limits,
            waits_for_limits: view.waits_for_limits,
            changed: view.changed,
            retry_of_pipeline_id: json::text(&pipeline.retry_of).as_deref().map(ids::pipeline),
            last_execution: pipeline.last_started.as_ref().map(LastExecution::from),
        }
    }
}

impl From<&PipelineJob> for LastExecution {
    fn from(job: &PipelineJob) -> Self {
        Self {
            id: ids::execution(&job.id, None),
            status: job::status(job.state()),
            started_at: json::time(job.started_at_ms),
            completed_at: json::time(job.finished_at_ms),
        }
    }
}

/// List pipelines, newest first.
#[utoipa::path(get, path = "/pipelines", tag = "pipelines", params(PipelineQuery), responses((status = 200, body = Page<Pipeline>)))]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<PipelineQuery>,
) -> Result<Json<Page<Pipeline>>, HttpError> {
    let PipelineQuery { pipeline, name, status, label, owner, team, hide_repeats, limit, cursor } = query;
    let limit = u32::try_from(page_size(limit)?).unwrap_or(u32::MAX);
    if let Some(text) = pipeline {
        let request = GetPipelineRequest { pipeline: text.clone(), limit: 1, page_token: String::new() };
        let response = api.pipelines.get_pipeline(call, request).await.map_err(about("pipeline", text))?;
        return Ok(Json(Page { items: response.pipeline.iter().map(Pipeline::from).collect(), next_cursor: None }));
    }

    let state = |text: &str| {
        let found = STATUSES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, state)| *state as i32);
        found.ok_or_else(|| HttpError::invalid("status", "CREATED, ACTIVE, COMPLETED, FAILED or CANCELLED"))
    };
    let pair = |text: &str| {
        let pair = text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        pair.ok_or_else(|| HttpError::invalid("label", "key=value"))
    };
    let request = ListPipelinesRequest {
        limit,
        page_token: cursor.unwrap_or_default(),
        name: name.unwrap_or_default(),
        states: status.iter().flat_map(|comma_list| comma_list.split(',')).map(state).collect::<Result<_, _>>()?,
        labels: label.iter().flat_map(|comma_list| comma_list.split(',')).map(pair).collect::<Result<_, _>>()?,
        owner: owner.unwrap_or_default(),
        team: team.unwrap_or_default(),
        hide_repeats: hide_repeats.unwrap_or(false),
    };

    let response = api
        .pipelines
        .list_pipelines(call, request)
        .await
        .map_err(|status| if is_cursor_error(&status) { bad_cursor() } else { status.into() })?;
    let next_cursor = (!response.next_page_token.is_empty()).then_some(response.next_page_token);
    Ok(Json(Page { items: response.pipelines.iter().map(Pipeline::from).collect(), next_cursor }))
}

/// Create a pipeline without jobs.
#[utoipa::path(
    post, path = "/pipelines", tag = "pipelines", request_body = NewPipeline, responses((status = 201, body = Pipeline)),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same pipeline"))
)]
pub async fn create(
    State(api): State<Api>,
    call: Call,
    headers: HeaderMap,
    Body(NewPipeline { name, description, team, charged_team, labels }): Body<NewPipeline>,
) -> Result<(StatusCode, Json<Pipeline>), HttpError> {
    let id = Uuid::now_v7().to_string();
    let request = CreatePipelineRequest {
        team: team.unwrap_or_default(),
        charged_team,
        id: id.clone(),
        name,
        labels,
        description: description.unwrap_or_default(),
        idempotency_key: creation_key(call, &headers)?.unwrap_or_default(),
    };

    let response = api.pipelines.create_pipeline(call, request).await;
    let response = response.map_err(|status| match error::detail(&status) {
        Some(detail) if detail.field == "idempotency_key" => HttpError::invalid("Idempotency-Key", detail.expected),
        _ => HttpError::from(status).with_resource("pipeline", ids::pipeline(&id)),
    })?;
    Ok((StatusCode::CREATED, Json(find(&api, call, response.id).await.map_err(HttpError::into_outcome_unknown)?)))
}

/// Show a pipeline.
#[utoipa::path(get, path = "/pipelines/{id}", tag = "pipelines", params(("id" = String, Path)), responses((status = 200, body = Pipeline)))]
pub async fn get(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Pipeline>, HttpError> {
    let named = ids::parse_pipeline(&id).ok_or_else(|| HttpError::not_found("pipeline", &id))?;
    find(&api, call, named.to_string()).await.map(Json)
}

/// The pipeline with this full id.
pub async fn find(api: &Api, call: Call, id: String) -> Result<Pipeline, HttpError> {
    let request = GetPipelineRequest { pipeline: id.clone(), limit: 1, page_token: String::new() };
    let response = api.pipelines.get_pipeline(call, request).await;
    let response = response.map_err(about("pipeline", ids::pipeline(&id)))?;
    response.pipeline.as_ref().map(Pipeline::from).ok_or_else(|| HttpError::not_found("pipeline", &ids::pipeline(&id)))
}
