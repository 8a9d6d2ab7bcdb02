//! Which jobs ran on which worker, and when.

use axum::{Json, extract::State};
use hodei_api_types::json::{text, time};
use hodei_proto::v1::{self, GetTimelineRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    wire::{
        gpu_phase::{GpuPhase, gpu_phases},
        ids,
        input::{Params, parse_time},
        lookup,
        reply::{bad_cursor, is_cursor_error, page_size},
    },
};

/// Which period and which workers to show.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TimelineQuery {
    /// The beginning of the period, in RFC 3339: a day before `until` by default.
    since: Option<String>,
    /// The end of the period: now by default.
    until: Option<String>,
    /// Only this worker: its id, at least four of its last hex digits, or its host's name.
    worker: Option<String>,
    /// Only workers that have GPUs.
    #[serde(default)]
    gpus: bool,
    /// The maximum number of workers per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// A page of workers with their attempts.
#[derive(Debug, Serialize, ToSchema)]
pub struct Timeline {
    /// The beginning of the period.
    since: Option<String>,
    /// The end of the period.
    until: Option<String>,
    /// The workers, by host name.
    items: Vec<WorkerTimeline>,
    /// For the parameter `cursor` of the next request; null: this was the last page.
    next_cursor: Option<String>,
}

/// The attempts that ran on a worker.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerTimeline {
    /// The worker's id.
    worker_id: String,
    /// The name of its machine.
    hostname: String,
    /// How many jobs it can run at once.
    slots: u32,
    /// How many GPUs it has.
    gpus: u32,
    /// When it first connected.
    joined_at: Option<String>,
    /// When it was removed.
    removed_at: Option<String>,
    /// Before this time, any attempt may be missing, for example because there are too many to read. So time without a
    /// span is unknown, not free. Null if there is no such time in the period.
    known_since: Option<String>,
    /// Its attempts, by start. They overlap if the worker ran several jobs at once.
    spans: Vec<TimelineSpan>,
    /// When it could get no jobs. Past absences below 30 seconds are not kept.
    absences: Vec<WorkerAbsence>,
    /// How the worker has spent the period.
    totals: TimelineTotals,
    /// The same for each GPU.
    gpu_totals: Vec<TimelineTotals>,
    /// When it ran jobs that have been removed since.
    removed: Vec<RemovedPeriod>,
}

/// A time in which jobs ran that have been removed since. Where it has no span, it is unknown.
#[derive(Debug, Serialize, ToSchema)]
pub struct RemovedPeriod {
    /// When the first of them started.
    since: Option<String>,
    /// When the last of them ended.
    until: Option<String>,
    /// Whether it affects the worker's GPUs too.
    had_gpus: bool,
}

/// A time in which a worker could get no jobs.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerAbsence {
    /// When it began.
    since: Option<String>,
    /// When it ended; null if it still lasts.
    until: Option<String>,
    /// False if the worker was connected, but drained or set aside.
    offline: bool,
}

/// How a worker or one of its GPUs has spent the period.
#[derive(Debug, Serialize, ToSchema)]
pub struct TimelineTotals {
    /// The GPU's id; null for the worker, and for each GPU whose id no attempt has reported.
    gpu: Option<String>,
    /// The time in which the worker could get jobs, and no attempt held it or the GPU.
    free_ms: u64,
    /// The time in which an attempt held the GPU, but left it idle.
    idle_ms: u64,
    /// The time that may have been free.
    unknown_ms: u64,
}

/// An attempt, or several short ones on the same GPUs that are merged because the period is too long to tell them apart.
#[derive(Debug, Serialize, ToSchema)]
pub struct TimelineSpan {
    /// When the first attempt started.
    started_at: Option<String>,
    /// When the last one ended; null if one still runs.
    ended_at: Option<String>,
    /// The number of attempts.
    attempts: u32,
    /// How many of them have ended without success.
    failed: u32,
    /// The job; null if attempts were merged.
    job_id: Option<String>,
    /// The job's name.
    job_name: Option<String>,
    /// The attempt's number; null if attempts were merged.
    attempt: Option<u32>,
    /// The name of the jobs' owner; null if there are several owners.
    owner_name: Option<String>,
    /// How many GPUs each attempt had.
    gpu_count: u32,
    /// The ids of these GPUs; empty if they are not known, as for attempts below 30 seconds.
    gpus: Vec<String>,
    /// Their utilization. Merged attempts have one phase for each GPU. Empty if it is not known, or a job is private.
    gpu_phases: Vec<GpuPhase>,
}

impl From<v1::WorkerTimeline> for WorkerTimeline {
    fn from(worker: v1::WorkerTimeline) -> Self {
        Self {
            worker_id: ids::worker(&worker.worker_id),
            hostname: worker.hostname,
            slots: worker.slots,
            gpus: worker.gpus,
            joined_at: time(worker.joined_at_ms),
            removed_at: time(worker.removed_at_ms),
            known_since: time(worker.known_since_ms),
            spans: worker.spans.into_iter().map(TimelineSpan::from).collect(),
            absences: worker.absences.into_iter().map(WorkerAbsence::from).collect(),
            totals: worker.totals.unwrap_or_default().into(),
            gpu_totals: worker.gpu_totals.into_iter().map(TimelineTotals::from).collect(),
            removed: worker.removed.into_iter().map(RemovedPeriod::from).collect(),
        }
    }
}

impl From<v1::WorkerAbsence> for WorkerAbsence {
    fn from(absence: v1::WorkerAbsence) -> Self {
        Self { since: time(absence.since_ms), until: time(absence.until_ms), offline: absence.offline }
    }
}

impl From<v1::RemovedPeriod> for RemovedPeriod {
    fn from(period: v1::RemovedPeriod) -> Self {
        Self { since: time(period.since_ms), until: time(period.until_ms), had_gpus: period.had_gpus }
    }
}

impl From<v1::TimelineTotals> for TimelineTotals {
    fn from(v1::TimelineTotals { gpu, free_ms, idle_ms, unknown_ms }: v1::TimelineTotals) -> Self {
        Self { gpu: text(&gpu), free_ms, idle_ms, unknown_ms }
    }
}

impl From<v1::TimelineSpan> for TimelineSpan {
    fn from(span: v1::TimelineSpan) -> Self {
        Self {
            started_at: time(span.started_at_ms),
            ended_at: time(span.ended_at_ms),
            attempts: span.attempts,
            failed: span.failed,
            job_id: text(&span.job_id).map(|id| ids::job(&id)),
            job_name: text(&span.job_name),
            attempt: (span.attempt > 0).then_some(span.attempt),
            owner_name: text(&span.owner_name),
            gpu_count: span.gpu_count,
            gpu_phases: gpu_phases(&span.gpu_phases, &span.gpus),
            gpus: span.gpus,
        }
    }
}

/// Show which jobs ran on each worker, and when.
#[utoipa::path(get, path = "/timeline", tag = "workers", params(TimelineQuery), responses((status = 200, body = Timeline)))]
pub async fn timeline(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<TimelineQuery>,
) -> Result<Json<Timeline>, HttpError> {
    let time_ms = |field, text: Option<String>| text.map_or(Ok(0), |text| parse_time(field, &text));
    let worker = match query.worker {
        Some(text) => lookup::worker(&api, call, &text).await?.to_string(),
        None => String::new(),
    };
    let request = GetTimelineRequest {
        since_ms: time_ms("since", query.since)?,
        until_ms: time_ms("until", query.until)?,
        worker,
        with_gpus: query.gpus,
        limit: u32::try_from(page_size(query.limit)?).unwrap_or(u32::MAX),
        page_token: query.cursor.unwrap_or_default(),
    };

    let response = api.jobs.get_timeline(call, request).await;
    let response = response.map_err(|status| if is_cursor_error(&status) { bad_cursor() } else { status.into() })?;
    Ok(Json(Timeline {
        since: time(response.since_ms),
        until: time(response.until_ms),
        items: response.workers.into_iter().map(WorkerTimeline::from).collect(),
        next_cursor: text(&response.next_page_token),
    }))
}
