//! The resource usage of a job over time.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::json::time;
use hodei_proto::{
    history::measured,
    v1::{self, GetJobHistoryRequest, JobSelector},
};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Serialize;
use utoipa::ToSchema;

use super::job_or_task;
use crate::{
    Api,
    wire::{
        gpu_phase::{GpuPhase, gpu_phases},
        ids,
        reply::{Page, about},
    },
};

/// The resource usage of one attempt. Element `i` of a series covers the step that begins at `started_at + i * step_ms`,
/// and is null if that step was not measured. A series has at most 512 elements.
#[derive(Debug, Serialize, ToSchema)]
pub struct UsageHistory {
    /// The attempt's number.
    attempt: u32,
    /// When its process started.
    started_at: Option<String>,
    /// The time that the series cover. If the attempt's machine was lost, it ends up to 15 minutes before the attempt.
    duration_ms: u64,
    /// The length of a step, which doubles as the attempt grows.
    step_ms: u64,
    /// The mean number of busy cores.
    cores: Vec<Option<f64>>,
    /// The peak of resident memory in MiB.
    memory_mb: Vec<Option<u32>>,
    /// The mean utilization of the attempt's GPUs, including other jobs that share one; empty without GPUs.
    gpu_percent: Vec<Option<u32>>,
    /// The peak of the used memory of all its GPUs, in MiB; empty without GPUs.
    gpu_memory_mb: Vec<Option<u32>>,
    /// The memory of all its GPUs, in MiB.
    gpu_total_memory_mb: Option<u32>,
    /// The ids of its GPUs on the worker.
    gpus: Vec<String>,
    /// The utilization of each single GPU.
    gpu_phases: Vec<GpuPhase>,
    /// The beginnings of the steps in which a checkpoint was stored.
    checkpoints: Vec<String>,
    /// Whether the attempt runs, and its agent has just answered.
    live: bool,
}

impl From<v1::UsageHistory> for UsageHistory {
    fn from(history: v1::UsageHistory) -> Self {
        let series = |values: &[i32]| -> Vec<_> { values.iter().copied().map(measured).collect() };
        let cores = series(&history.cpu_millis).into_iter().map(|millis| Some(f64::from(millis?) / 1_000.0));
        let step_time = |step: &u32| {
            time(history.started_at_ms.saturating_add_unsigned(history.step_ms.saturating_mul(u64::from(*step))))
        };

        Self {
            attempt: history.attempt,
            started_at: time(history.started_at_ms),
            duration_ms: history.duration_ms,
            step_ms: history.step_ms,
            cores: cores.collect(),
            memory_mb: series(&history.memory_mb),
            gpu_percent: series(&history.gpu_percent),
            gpu_memory_mb: series(&history.gpu_memory_mb),
            gpu_total_memory_mb: history.gpu_total_memory_mb,
            checkpoints: history.checkpoint_steps.iter().filter_map(step_time).collect(),
            gpu_phases: gpu_phases(&history.gpu_phases, &history.gpus),
            gpus: history.gpus,
            live: history.live,
        }
    }
}

/// Show the resource usage of a job's 20 newest attempts, oldest first. An attempt that ended within 30 seconds has none.
#[utoipa::path(
    get, path = "/jobs/{id}/history", tag = "jobs", params(("id" = String, Path)),
    responses((status = 200, body = Page<UsageHistory>))
)]
pub async fn history(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
) -> Result<Json<Page<UsageHistory>>, HttpError> {
    let id = job_or_task(&id)?;
    let request = GetJobHistoryRequest { job: Some(JobSelector { text: id.clone() }) };
    let response = api.jobs.get_job_history(call, request).await.map_err(about("job", ids::job(&id)))?;
    Ok(Json(Page { items: response.attempts.into_iter().map(UsageHistory::from).collect(), next_cursor: None }))
}
