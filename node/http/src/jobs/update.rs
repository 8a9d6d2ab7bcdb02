//! Changes a job that has not ended.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::jobfile::{Cores, Duration, Gpus, Size};
use hodei_proto::v1::{JobSelector, UpdateJobRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use utoipa::ToSchema;

use super::{find, job::Job, job_or_task};
use crate::{
    Api,
    wire::{
        ids,
        input::{Body, given},
        reply::about,
    },
};

/// Changes to a job. Absent fields are unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobUpdate {
    /// The timeout, counted from the start of the attempt; null: none.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<String>, example = "4d")]
    timeout: Option<Option<Duration>>,
    /// Jobs with a higher priority start first.
    priority: Option<i32>,
    /// CPU cores. The resources of running jobs and batch scripts cannot change.
    #[schema(value_type = Option<f64>)]
    cpu_cores: Option<Cores>,
    /// Memory in MiB.
    #[schema(value_type = Option<u64>)]
    memory_mb: Option<Size>,
    /// The number of GPUs, or a fraction of one from 0.01 to 0.99.
    #[schema(value_type = Option<f64>)]
    gpu: Option<Gpus>,
    /// The maximum number of an array's concurrent tasks; 0: unlimited.
    max_parallel: Option<u32>,
    /// One line of at most 256 bytes, which `/jobs/{id}/explain` shows; empty: none.
    progress: Option<String>,
}

/// Change a job that has not ended, all or nothing. An array's update applies to the tasks that have not started.
#[utoipa::path(
    patch, path = "/jobs/{id}", tag = "jobs", params(("id" = String, Path)), request_body = JobUpdate,
    responses((status = 200, body = Job))
)]
pub async fn update(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(update): Body<JobUpdate>,
) -> Result<Json<Job>, HttpError> {
    let id = job_or_task(&id)?;
    if update.timeout == Some(Some(Duration(0))) {
        return Err(HttpError::invalid("timeout", "more than zero, or null"));
    }

    let request = UpdateJobRequest {
        job: Some(JobSelector { text: id.clone() }),
        timeout_ms: update.timeout.map(|timeout| timeout.map_or(0, |Duration(ms)| ms)),
        priority: update.priority,
        cpu_millis: update.cpu_cores.map(|Cores(millis)| millis),
        memory_mb: update.memory_mb.map(|Size(mb)| mb),
        gpu: update.gpu.map(Gpus::rounded_up),
        gpu_hundredths: update.gpu.map_or(0, Gpus::hundredths),
        max_parallel: update.max_parallel,
        progress: update.progress,
    };
    api.jobs.update_job(call, request).await.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Job::from(&find(&api, call, id).await.map_err(HttpError::into_outcome_unknown)?)))
}
