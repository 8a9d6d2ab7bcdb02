//! The scheduler's settings, and the shares.

use axum::{Json, extract::State};
use hodei_api_types::json;
use hodei_proto::v1::{ConfigureSchedulerRequest, GetSchedulerConfigRequest, GetSharesRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::{
    Api,
    wire::{input::Body, reply::Page},
};

/// Scheduler settings. Absent fields are unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SchedulerSettings {
    #[serde(default)]
    weights: WeightSettings,
    #[serde(default)]
    set_aside: SetAsideSettings,
    /// `estimates`, `timeouts` or `off`.
    backfill: Option<String>,
    /// The half-life of fair share in milliseconds, from 1 minute to 366 days.
    half_life_ms: Option<u64>,
}

/// The weights that change, each from 0 to 1,000.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WeightSettings {
    bin_packing: Option<u32>,
    spread: Option<u32>,
    load: Option<u32>,
    affinity: Option<u32>,
    reliability: Option<u32>,
}

/// The values of the set-aside policy that change.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAsideSettings {
    flaps: Option<u32>,
    window_ms: Option<u64>,
    first_ms: Option<u64>,
    longest_ms: Option<u64>,
}

/// The scheduler's settings.
#[utoipa::path(
    get, path = "/scheduler", tag = "cluster",
    responses((status = 200, description = "As `hodei-node scheduler get -o json`", body = json::Scheduler))
)]
pub async fn get(State(api): State<Api>, call: Call) -> Result<Json<json::Scheduler>, HttpError> {
    let response = api.scheduler.get_scheduler_config(call, GetSchedulerConfigRequest { stale: false }).await?;
    Ok(Json(response.into()))
}

/// Change the scheduler's settings. For administrators.
#[utoipa::path(
    patch, path = "/scheduler", tag = "cluster", request_body = SchedulerSettings,
    responses((status = 200, description = "All settings, as they are now", body = json::Scheduler))
)]
pub async fn set(
    State(api): State<Api>,
    call: Call,
    Body(SchedulerSettings { weights, set_aside, backfill, half_life_ms }): Body<SchedulerSettings>,
) -> Result<Json<json::Scheduler>, HttpError> {
    let request = ConfigureSchedulerRequest {
        bin_packing: weights.bin_packing,
        spread: weights.spread,
        load: weights.load,
        affinity: weights.affinity,
        reliability: weights.reliability,
        set_aside_flaps: set_aside.flaps,
        set_aside_window_ms: set_aside.window_ms,
        set_aside_first_ms: set_aside.first_ms,
        set_aside_longest_ms: set_aside.longest_ms,
        backfill,
        half_life_ms,
    };
    Ok(Json(api.scheduler.configure_scheduler(call, request).await?.into()))
}

/// List the queues, teams and users that have jobs or recent usage, in the order of fair share.
#[utoipa::path(
    get, path = "/scheduler/shares", tag = "cluster",
    responses((status = 200, description = "As `hodei-node scheduler shares -o json`; empty without weights", body = Page<json::Share>))
)]
pub async fn shares(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.scheduler.get_shares(call, GetSharesRequest {}).await?;
    Ok(Page::whole(response.shares.iter().map(json::Share::from)))
}
