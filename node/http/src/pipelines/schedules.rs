//! Schedules: recurring jobs and pipelines.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::HeaderMap,
};
use hodei_api_types::{jobfile::Instant, json};
use hodei_proto::v1::{
    self, GetScheduleRequest, GetScheduleResponse, ListSchedulesRequest, PauseScheduleRequest, PutScheduleRequest,
    RemoveScheduleRequest, RunScheduleRequest, ScheduledWork, TestScheduleRequest,
};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::{
    Api,
    wire::{
        ids,
        input::{Body, Object, Params, Writable, idempotency_key},
        reply::{Page, about},
    },
};

/// A recurring job or pipeline. It has either a file or a template.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// A cron expression: minute, hour, day, month and weekday.
    #[schema(example = "30 2 * * *")]
    cron: String,
    /// The time zone of `cron`; `UTC` by default.
    #[serde(default)]
    #[schema(example = "Europe/Madrid")]
    timezone: String,
    /// Which missed runs are started late: `latest` (the default) or `none`.
    #[serde(default)]
    missed: String,
    /// What happens if the last run has not ended: `skip` (the default), `replace` or `allow`.
    #[serde(default)]
    overlap: String,
    /// The text of a job file or a pipeline file.
    #[serde(default)]
    file: String,
    /// A template: `NAME` or `NAME@VERSION`.
    #[serde(default)]
    template: String,
    /// Values of parameters.
    #[serde(default)]
    params: BTreeMap<String, String>,
    /// Digests of uploads (`POST /bundles`) that every job gets.
    #[serde(default)]
    bundles: Vec<String>,
    /// After this time without a success, the schedule is overdue and `doctor` warns.
    #[serde(default)]
    expect_success_within_ms: Option<u64>,
    /// Instead of `file`, `template`, `params` and `bundles`: the same fields, nested as GET returns them.
    work: Option<NewWork>,
    /// Pauses or resumes the schedule. If absent, a paused schedule stays paused.
    paused: Option<bool>,
    /// The team of the schedule and its runs, fixed at its creation.
    team: Option<String>,
}

/// What a schedule starts.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewWork {
    /// The text of a job file or a pipeline file.
    file: Option<String>,
    /// A template: `NAME` or `NAME@VERSION`.
    template: Option<String>,
    /// Values of parameters.
    #[serde(default)]
    params: BTreeMap<String, String>,
    /// Digests of uploads (`POST /bundles`) that every job gets.
    #[serde(default)]
    bundles: Vec<String>,
}

impl Writable for NewSchedule {
    const READ_ONLY: &[&str] = &[
        "name",
        "owner",
        "owner_name",
        "redacted",
        "put_at",
        "next_at",
        "runs",
        "problem",
        "health",
        "failure",
        "last_success",
        "live_runs",
        "warnings",
    ];
}

/// A cron expression to test.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = TriedTimes)]
pub struct CronTest {
    /// A cron expression: minute, hour, day, month and weekday.
    #[schema(example = "30 2 * * *")]
    cron: String,
    /// The time zone of `cron`; `UTC` by default.
    #[serde(default)]
    #[schema(example = "Europe/Madrid")]
    timezone: String,
    /// How many times to show: 5 by default, at most 100.
    #[serde(default)]
    count: u32,
}

fn schedule_response(response: &GetScheduleResponse, name: &str) -> Result<Json<Value>, HttpError> {
    let schedule = response.schedule.as_ref().ok_or_else(|| HttpError::not_found("schedule", name))?;
    Ok(Json(schedule_value(schedule)))
}

fn schedule_value(schedule: &v1::Schedule) -> Value {
    let mut schedule = json::Schedule::from(schedule);
    schedule.runs.iter_mut().chain(&mut schedule.live_runs).chain(&mut schedule.last_success).for_each(add_prefix);
    json::value(schedule)
}

/// Prefixes the run's id with `job_` or `pipe_`.
fn add_prefix(run: &mut json::Run) {
    let id = run.id.as_deref();
    run.id = if run.result == "pipeline" { id.map(ids::pipeline) } else { id.map(ids::job) };
}

/// All schedules.
#[utoipa::path(
    get, path = "/schedules", tag = "schedules",
    responses((status = 200, description = "As `hodei-node schedule list -o json`", body = Page<json::Schedule>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.schedules.list_schedules(call, ListSchedulesRequest {}).await?;
    Ok(Page::whole(response.schedules.iter().map(schedule_value)))
}

/// Show a schedule with its job or pipeline.
#[utoipa::path(
    get, path = "/schedules/{name}", tag = "schedules", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node schedule get -o json`", body = json::Schedule))
)]
pub async fn get(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    let response = api.schedules.get_schedule(call, GetScheduleRequest { name: name.clone() }).await;
    schedule_response(&response.map_err(about("schedule", &name))?, &name)
}

/// Add a schedule, or replace it. Its runs belong to the caller.
#[utoipa::path(
    put, path = "/schedules/{name}", tag = "schedules", params(("name" = String, Path)), request_body = NewSchedule,
    responses((status = 200, description = "As `hodei-node schedule get -o json`", body = json::Schedule))
)]
pub async fn put(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
    Object(new): Object<NewSchedule>,
) -> Result<Json<Value>, HttpError> {
    let NewSchedule {
        cron,
        timezone,
        missed,
        overlap,
        file,
        template,
        params,
        bundles,
        expect_success_within_ms,
        work,
        paused,
        team,
    } = new;
    let expect_success_within_ms = expect_success_within_ms.unwrap_or_default();

    let top_level_work = ScheduledWork { file, template, params, bundles, bundle_sources: Vec::new() };
    let work = Some(match work {
        None => top_level_work,
        Some(NewWork { file, template, params, bundles }) if top_level_work == ScheduledWork::default() => {
            ScheduledWork {
                file: file.unwrap_or_default(),
                template: template.unwrap_or_default(),
                params,
                bundles,
                ..top_level_work
            }
        }
        Some(_) => return Err(HttpError::invalid("work", "either work, or file, template, params and bundles")),
    });

    let request = PutScheduleRequest {
        team: team.unwrap_or_default(),
        name: name.clone(),
        cron,
        timezone,
        missed,
        overlap,
        work,
        expect_success_within_ms,
    };
    let mut response = api.schedules.put_schedule(call, request).await?;

    // Pausing or resuming is a separate command.
    if let Some(paused) = paused
        && response.schedule.as_ref().is_some_and(|schedule| schedule.paused != paused)
    {
        let pause_result =
            api.schedules.pause_schedule(call, PauseScheduleRequest { name: name.clone(), paused }).await;
        response = pause_result.map_err(|status| HttpError::from(status).into_outcome_unknown())?;
    }
    schedule_response(&response, &name)
}

/// Remove a schedule. Its started runs continue.
#[utoipa::path(
    delete, path = "/schedules/{name}", tag = "schedules", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node schedule remove -o json`", body = json::Named))
)]
pub async fn remove(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    let request = RemoveScheduleRequest { name: name.clone() };
    api.schedules.remove_schedule(call, request).await.map_err(about("schedule", &name))?;
    Ok(Json(json::value(json::Named { name })))
}

/// Which run to start.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RunQuery {
    /// The run's time in Unix milliseconds; now by default. Requests with the same time return the same run.
    at_ms: Option<u64>,
    /// A past time that the jobs get as `HODEI_DUE_TIME`. Nodes below feature level 7 may ignore it.
    #[param(value_type = Option<String>, example = "2026-12-24T02:30:00Z")]
    due: Option<Instant>,
}

/// Start a run now. It belongs to the caller.
#[utoipa::path(
    post, path = "/schedules/{name}/run", tag = "schedules",
    params(("name" = String, Path), RunQuery, ("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same run")),
    responses((status = 200, description = "As `hodei-node schedule run -o json`", body = json::Run))
)]
pub async fn run(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
    Params(query): Params<RunQuery>,
    headers: HeaderMap,
) -> Result<Json<Value>, HttpError> {
    let at_ms =
        i64::try_from(query.at_ms.unwrap_or(0)).map_err(|_| HttpError::invalid("at_ms", "Unix milliseconds"))?;
    let request = RunScheduleRequest { name: name.clone(), at_ms, due_ms: query.due.map(|due| due.0) };
    let response = api.schedules.run_schedule_with_key(call, idempotency_key(&headers)?, request).await;
    let response = response.map_err(about("schedule", &name))?;

    let mut run = response.run.as_ref().map(json::Run::from);
    if let Some(run) = &mut run {
        add_prefix(run);
    }
    Ok(Json(json::value(run)))
}

/// Pause a schedule.
#[utoipa::path(
    post, path = "/schedules/{name}/pause", tag = "schedules", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node schedule get -o json`", body = json::Schedule))
)]
pub async fn pause(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    set_paused(&api, call, name, true).await
}

/// Resume a paused schedule. Runs that were due during the pause are skipped.
#[utoipa::path(
    post, path = "/schedules/{name}/resume", tag = "schedules", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node schedule get -o json`", body = json::Schedule))
)]
pub async fn resume(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    set_paused(&api, call, name, false).await
}

async fn set_paused(api: &Api, call: Call, name: String, paused: bool) -> Result<Json<Value>, HttpError> {
    let request = PauseScheduleRequest { name: name.clone(), paused };
    schedule_response(&api.schedules.pause_schedule(call, request).await.map_err(about("schedule", &name))?, &name)
}

/// Show when a schedule would be due. Nothing is stored.
#[utoipa::path(
    post, path = "/schedules/test", tag = "schedules", request_body = CronTest,
    responses((status = 200, description = "As `hodei-node schedule test -o json`", body = Page<json::DueTime>))
)]
pub async fn test(
    State(api): State<Api>,
    call: Call,
    Body(CronTest { cron, timezone, count }): Body<CronTest>,
) -> Result<Json<Page<Value>>, HttpError> {
    let request = TestScheduleRequest { cron, timezone, from_ms: 0, count };
    let response = api.schedules.test_schedule(call, request).await?;
    Ok(Page::whole(response.times.iter().map(json::DueTime::from)))
}
