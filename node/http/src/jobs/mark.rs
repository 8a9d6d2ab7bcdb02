//! Ends a held or waiting job without running it.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_proto::v1::{CompleteJobRequest, FailJobRequest, JobSelector};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use utoipa::ToSchema;

use super::{find, job::Job, job_or_task};
use crate::{
    Api,
    wire::{ids, input::Body, reply::about},
};

/// Why a job is marked.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mark {
    /// Shown with the job's result; at most 256 bytes.
    #[serde(default)]
    reason: String,
}

/// Mark a held or waiting job as succeeded, without running it. Its dependencies must have ended.
#[utoipa::path(
    post, path = "/jobs/{id}/complete", tag = "jobs", params(("id" = String, Path)), request_body = Option<Mark>,
    responses((status = 200, body = Job))
)]
pub async fn complete(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(Mark { reason }): Body<Mark>,
) -> Result<Json<Job>, HttpError> {
    let id = job_or_task(&id)?;
    let request = CompleteJobRequest { job: Some(JobSelector { text: id.clone() }), reason };
    api.jobs.complete_job(call, request).await.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Job::from(&find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?)))
}

/// Mark a held or waiting job as failed, without running it. Its dependencies must have ended.
#[utoipa::path(
    post, path = "/jobs/{id}/fail", tag = "jobs", params(("id" = String, Path)), request_body = Option<Mark>,
    responses((status = 200, body = Job))
)]
pub async fn fail(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(Mark { reason }): Body<Mark>,
) -> Result<Json<Job>, HttpError> {
    let id = job_or_task(&id)?;
    let request = FailJobRequest { job: Some(JobSelector { text: id.clone() }), reason };
    api.jobs.fail_job(call, request).await.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Job::from(&find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?)))
}
