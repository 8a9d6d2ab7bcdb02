//! Pipelines from files: run, check, retry and cancel them, and show their jobs as a graph.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
};
use hodei_api_types::{convert::checkpoints::parse_resume, error, json};
use hodei_proto::v1::{
    self, CancelPipelineRequest, GetPipelineRequest, RetryPipelineRequest, RunPipelineRequest, RunPipelineResponse,
};
use hodei_server::api::{
    Call,
    workflows::pipelines::{Pipelines, RunOptions},
};
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use crate::{
    Api,
    jobs::{Cancel, job},
    pipelines::{Pipeline, find},
    wire::{
        ids,
        input::{Body, OptionalBody, Params, claimed_id, creation_key},
        reply::{Page, about, bad_cursor, is_cursor_error, page_size},
    },
};

/// A pipeline file or a template to run.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRun {
    /// The text of a pipeline file in TOML, YAML or JSON, at most 1 MiB.
    #[schema(
        example = "name = \"release\"\njobs.build.run = \"make\"\njobs.test = {depends_on = \"build\", run = \"make test\"}"
    )]
    #[serde(default)]
    file: String,
    /// Instead of a file, a template: `NAME` or `NAME@VERSION`.
    #[serde(default)]
    template: String,
    /// The values of its parameters.
    #[serde(default)]
    params: BTreeMap<String, String>,
    /// Digests of uploads (`POST /bundles`) that every job gets.
    #[serde(default)]
    bundles: Vec<String>,
    /// The team of the pipeline and its jobs; by default that of the template.
    team: Option<String>,
    /// If `team` is absent, the team that the jobs' usage is charged to. It applies only if the caller is a member, and
    /// gives the team no access to the jobs.
    #[serde(default)]
    charged_team: String,
    /// Labels, which override those of the file.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// The name of a replacement group. Earlier pipelines with the same group and the same team or owner are cancelled,
    /// and this pipeline starts when they have ended.
    #[serde(default)]
    replace: String,
    /// Sends the owner one message when the pipeline has ended: `always`, or `failure` to omit successes. It overrides
    /// the file's `notify`.
    #[serde(default)]
    notify: String,
    /// Variables for every job, also in a retry. A job's own `env` wins. No name may start with `HODEI_`.
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// Keeps the jobs that name no pool out of all other pools, also in a retry. Those with an image or services run in
    /// this pool, and the others on workers that belong to no pool.
    #[serde(default)]
    pool: String,
    /// Start nothing, but fail if the cluster would reject the run now, for example for a missing secret.
    #[serde(default)]
    dry_run: bool,
}

impl NewRun {
    fn into_parts(self) -> (RunPipelineRequest, RunOptions) {
        let Self { file, template, params, bundles, team, charged_team, labels, replace, notify, env, pool, dry_run } =
            self;
        let request = RunPipelineRequest {
            file,
            template,
            params,
            bundles,
            team: team.unwrap_or_default(),
            charged_team,
            labels,
            replace,
            notify,
            ..RunPipelineRequest::default()
        };
        (request, RunOptions { env, pool, is_dry_run: dry_run })
    }
}

/// A pipeline file to inspect.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InspectedFile {
    /// The text of a pipeline file in TOML, YAML or JSON, at most 1 MiB.
    file: String,
}

/// The parameters of a pipeline file.
#[derive(Debug, Serialize, ToSchema)]
pub struct DeclaredParams {
    /// The parameters, in the order of their names.
    params: Vec<json::Param>,
}

/// How to cancel.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct CancelQuery {
    /// Cancel as a replacement does: a deployment that has started is first finished and tested. Ignored before 0.7.0.
    #[serde(default)]
    as_replaced: bool,
}

/// What to run again.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RetryQuery {
    /// Also rerun the jobs that have succeeded.
    #[serde(default)]
    all: bool,
    /// Retry even if that may overwrite a later run of the pipeline's group.
    #[serde(default)]
    force: bool,
    /// The checkpoint from which the jobs resume: `newest` (the default), `previous`, `unconfirmed` or `none`.
    resume: Option<String>,
    /// The same as `dry_run` in the body.
    #[serde(default)]
    dry_run: bool,
}

/// Further choices for a retry. Nodes below feature level 7 may ignore them, and start a plain retry.
#[derive(Debug, Deserialize, ToSchema)]
pub struct PipelineRepair {
    /// Also rerun these jobs or matrices and their descendants, with all tasks.
    #[serde(default)]
    from: Vec<String>,
    /// The text of another pipeline file with the same job names, dependencies and arrays. Only for the owner.
    file: Option<String>,
    /// Digests of uploads that replace all earlier ones. Only for the owner.
    #[serde(default)]
    bundles: Vec<String>,
    /// Start nothing, and return what the retry would keep and run.
    #[serde(default)]
    dry_run: bool,
}

/// A pipeline file that was checked.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Checked)]
pub struct PipelineCheck {
    /// How many jobs it would have.
    jobs: u32,
    /// Likely mistakes in the file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// A job of a pipeline.
#[derive(Debug, Serialize, ToSchema)]
pub struct PipelineJob {
    /// `job_` and a UUID.
    id: String,
    /// Its name.
    name: Option<String>,
    /// The status, with the same values as for a job.
    status: &'static str,
    /// The names of the jobs that have to end first; empty for pipelines with more than 1,000 jobs.
    depends_on: Vec<String>,
    /// Why it ended, as on the command line.
    #[schema(value_type = Option<json::Reason>)]
    reason: Value,
    /// The number of tasks in each state; null if the job is not an array.
    array: Option<json::ArrayStatus>,
    /// Whether it has failed, and `allow_failure` excuses that.
    allowed_failure: bool,
    /// When its first process started.
    started_at: Option<String>,
    /// When it ended.
    completed_at: Option<String>,
}

/// Which jobs to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct JobsQuery {
    /// The maximum number of jobs per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

impl From<&v1::PipelineJob> for PipelineJob {
    fn from(job: &v1::PipelineJob) -> Self {
        Self {
            id: ids::job(&job.id),
            name: json::text(&job.name),
            status: if job.held { "HELD" } else { job::status(job.state()) },
            depends_on: job.depends_on.clone(),
            reason: json::value(job.reason.as_ref().map(json::Reason::from)),
            array: job.array.as_ref().map(json::ArrayStatus::from),
            allowed_failure: job.allowed_failure,
            started_at: json::time(job.started_at_ms),
            completed_at: json::time(job.finished_at_ms),
        }
    }
}

/// Run a pipeline file.
#[utoipa::path(
    post, path = "/pipelines/run", tag = "pipelines", request_body = NewRun,
    responses((status = 201, body = Pipeline), (status = 200, description = "With `dry_run`", body = PipelineCheck)),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same pipeline"))
)]
pub async fn run(
    State(api): State<Api>,
    call: Call,
    headers: HeaderMap,
    Body(new): Body<NewRun>,
) -> Result<Response, HttpError> {
    let id = Uuid::now_v7().to_string();
    let idempotency_key = creation_key(call, &headers)?.unwrap_or_default();
    let (request, options) = new.into_parts();
    let request = RunPipelineRequest { id: id.clone(), idempotency_key, ..request };

    let is_dry_run = options.is_dry_run;
    let response = api.pipelines.run_with_options(call, request, options).await;
    if is_dry_run {
        let RunPipelineResponse { jobs, warnings, .. } = response?;
        return Ok(Json(PipelineCheck { jobs, warnings }).into_response());
    }
    Ok(respond_with_pipeline(&api, call, &id, response).await?.into_response())
}

/// Check a pipeline file without running it.
#[utoipa::path(post, path = "/pipelines/check", tag = "pipelines", request_body = NewRun, responses((status = 200, body = PipelineCheck)))]
pub async fn check(
    State(api): State<Api>,
    call: Call,
    Body(new): Body<NewRun>,
) -> Result<Json<PipelineCheck>, HttpError> {
    let (request, options) = new.into_parts();
    let request = RunPipelineRequest { check_only: true, ..request };
    let RunPipelineResponse { jobs, warnings, .. } = api.pipelines.run_with_options(call, request, options).await?;
    Ok(Json(PipelineCheck { jobs, warnings }))
}

/// List the parameters that a pipeline file declares.
#[utoipa::path(post, path = "/pipelines/params", tag = "pipelines", request_body = InspectedFile, responses((status = 200, body = DeclaredParams)))]
pub async fn declared_params(_: Call, Body(inspected): Body<InspectedFile>) -> Result<Json<DeclaredParams>, HttpError> {
    let declared = Pipelines::declared_params(inspected.file).await?;
    Ok(Json(DeclaredParams { params: declared.iter().map(json::Param::from).collect() }))
}

/// Retry the unsuccessful jobs of an ended pipeline, as a new pipeline.
#[utoipa::path(
    post, path = "/pipelines/{id}/retry", tag = "pipelines", request_body = Option<PipelineRepair>,
    responses((status = 201, body = Pipeline), (status = 200, description = "With `dry_run`", body = json::RetryPlan)),
    params(("id" = String, Path), RetryQuery, ("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same pipeline"))
)]
pub async fn retry(
    State(api): State<Api>,
    call: Call,
    Path(original): Path<String>,
    Params(RetryQuery { all, force, resume, dry_run }): Params<RetryQuery>,
    headers: HeaderMap,
    OptionalBody(repair): OptionalBody<PipelineRepair>,
) -> Result<Response, HttpError> {
    let pipeline = parse_path_id(&original)?;
    let resume = parse_resume(resume.as_deref()).map_err(tonic::Status::from)?.into();
    let dry_run = dry_run || repair.dry_run;
    let id = if dry_run { Uuid::now_v7().to_string() } else { claimed_id(&api, call, &headers, "retry").await? };

    let request = RetryPipelineRequest {
        id: id.clone(),
        pipeline: pipeline.clone(),
        all,
        force,
        resume,
        from_jobs: repair.from,
        file: repair.file,
        bundles: repair.bundles,
        dry_run,
    };
    let response = api.pipelines.retry_pipeline(call, request).await;
    if dry_run {
        let response = response.map_err(about("pipeline", ids::pipeline(&pipeline)))?;
        return Ok(Json(json::RetryPlan::from(&response)).into_response());
    }

    // A timeout names the new pipeline, so that the client can check whether it exists. Other errors name the original.
    let is_unknown = response.as_ref().is_err_and(|status| status.code() == tonic::Code::DeadlineExceeded);
    let id_in_errors = if is_unknown { id } else { pipeline };
    Ok(respond_with_pipeline(&api, call, &id_in_errors, response).await?.into_response())
}

async fn respond_with_pipeline(
    api: &Api,
    call: Call,
    id: &str,
    response: Result<RunPipelineResponse, tonic::Status>,
) -> Result<(StatusCode, Json<Pipeline>), HttpError> {
    let response = response.map_err(|status| match error::detail(&status) {
        Some(detail) if detail.field == "idempotency_key" => HttpError::invalid("Idempotency-Key", detail.expected),
        _ => HttpError::from(status).with_resource("pipeline", ids::pipeline(id)),
    })?;

    let pipeline = find(api, call, response.id).await.map_err(HttpError::into_outcome_unknown)?;
    Ok((StatusCode::CREATED, Json(Pipeline { warnings: response.warnings, ..pipeline })))
}

/// Cancel a pipeline and its jobs, except those that always run.
#[utoipa::path(
    post, path = "/pipelines/{id}/cancel", tag = "pipelines", params(("id" = String, Path), CancelQuery),
    request_body = Option<Cancel>, responses((status = 200, body = Pipeline))
)]
pub async fn cancel(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(CancelQuery { as_replaced }): Params<CancelQuery>,
    Body(Cancel { reason }): Body<Cancel>,
) -> Result<Json<Pipeline>, HttpError> {
    let id = parse_path_id(&id)?;
    let request = CancelPipelineRequest { pipeline: id.clone(), reason, all: false };
    let cancelled = if as_replaced {
        api.pipelines.cancel_as_replaced(call, request).await
    } else {
        api.pipelines.cancel_pipeline(call, request).await.map(drop)
    };
    cancelled.map_err(about("pipeline", ids::pipeline(&id)))?;
    Ok(Json(find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?))
}

/// List the jobs of a pipeline with their dependencies, newest first.
#[utoipa::path(
    get, path = "/pipelines/{id}/jobs", tag = "pipelines", params(("id" = String, Path), JobsQuery),
    responses((status = 200, body = Page<PipelineJob>))
)]
pub async fn jobs(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(JobsQuery { limit, cursor }): Params<JobsQuery>,
) -> Result<Json<Page<PipelineJob>>, HttpError> {
    let pipeline = parse_path_id(&id)?;
    let limit = u32::try_from(page_size(limit)?).unwrap_or(u32::MAX);
    let request = GetPipelineRequest { pipeline, limit, page_token: cursor.unwrap_or_default() };

    let response = api.pipelines.get_pipeline(call, request).await.map_err(|status| {
        if is_cursor_error(&status) { bad_cursor() } else { HttpError::from(status).with_resource("pipeline", id) }
    })?;
    let next_cursor = (!response.next_page_token.is_empty()).then_some(response.next_page_token);
    Ok(Json(Page { items: response.jobs.iter().map(PipelineJob::from).collect(), next_cursor }))
}

/// Parses the pipeline id in a URL path.
///
/// # Errors
/// Not found, if the id is malformed.
pub fn parse_path_id(id: &str) -> Result<String, HttpError> {
    ids::parse_pipeline(id).map(|id| id.to_string()).ok_or_else(|| HttpError::not_found("pipeline", id))
}
