//! Removes ended jobs and pipelines, and sets how long the others are kept.

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use hodei_api_types::json;
use hodei_proto::v1::{RemoveJobRequest, RemovePipelineRequest, SetRetentionRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api, jobs,
    wire::input::{Body, Params},
};

/// Retention settings. Absent fields are unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetentionSettings {
    /// How long to keep a job after its end, in milliseconds.
    age_ms: Option<u64>,
    /// The maximum number of ended jobs to keep. Each task counts.
    count: Option<u64>,
    /// If results fill the disks: `refuse` the files of the users who hold most, or `remove` their oldest results. Set
    /// it in a request of its own.
    when_full: Option<String>,
}

/// What a removal includes.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveQuery {
    /// Also delete the records and logs in the archive. Files stay there until `keep` ends.
    #[serde(default)]
    from_archive: bool,
}

/// Change how long ended jobs are kept. For administrators.
#[utoipa::path(
    patch, path = "/cluster/retention", tag = "cluster", request_body = Option<RetentionSettings>,
    responses((status = 200, description = "As `hodei-node cluster retention -o json`", body = json::Retention))
)]
pub async fn set_retention(
    State(api): State<Api>,
    call: Call,
    Body(RetentionSettings { age_ms, count, when_full }): Body<RetentionSettings>,
) -> Result<Json<json::Retention>, HttpError> {
    Ok(Json(json::Retention::from(
        &api.cluster.set_retention(call, SetRetentionRequest { age_ms, count, when_full }).await?,
    )))
}

/// Remove an ended job or array with its output and files. For its owner and administrators.
#[utoipa::path(
    post, path = "/jobs/{id}/remove", tag = "jobs", params(("id" = String, Path), RemoveQuery),
    responses((status = 204, description = "The job is removed"))
)]
pub async fn remove_job(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(RemoveQuery { from_archive }): Params<RemoveQuery>,
) -> Result<StatusCode, HttpError> {
    api.jobs.remove_job(call, RemoveJobRequest { id: jobs::parse_path_id(&id)?, from_archive }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Remove a pipeline whose jobs have all ended, with their output and files. For its owner and administrators.
#[utoipa::path(
    post, path = "/pipelines/{id}/remove", tag = "pipelines", params(("id" = String, Path), RemoveQuery),
    responses((status = 204, description = "The pipeline is removed"))
)]
pub async fn remove_pipeline(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(RemoveQuery { from_archive }): Params<RemoveQuery>,
) -> Result<StatusCode, HttpError> {
    let id = id.strip_prefix("pipe_").unwrap_or(&id).to_owned();
    api.pipelines.remove_pipeline(call, RemovePipelineRequest { id, from_archive }).await?;
    Ok(StatusCode::NO_CONTENT)
}
