//! The status of the queue and the cluster, in the same JSON as on the command line.

pub mod events;
pub mod limits;
pub mod metrics;
pub mod retention;
pub mod scheduler;

use axum::{Json, extract::State};
use hodei_api_types::json;
use hodei_proto::v1::{GetQueueStatusRequest, StatusRequest, TestAlertsRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde_json::Value;

use crate::{Api, wire::ids};

/// How many jobs wait, and why.
#[utoipa::path(get, path = "/queue", tag = "cluster", responses((status = 200, description = "As `hodei-node queue -o json`", body = json::Queue)))]
pub async fn queue(State(api): State<Api>, call: Call) -> Result<Json<Value>, HttpError> {
    let response = api.scheduler.get_queue_status(call, GetQueueStatusRequest { stale: false }).await?;
    Ok(Json(ids::with_prefixes(json::value(json::Queue::from(&response)))))
}

/// The cluster as the answering node sees it. This needs no quorum.
#[utoipa::path(get, path = "/cluster", tag = "cluster", responses((status = 200, description = "As `hodei-node cluster status -o json`", body = json::Cluster)))]
pub async fn status(State(api): State<Api>, call: Call) -> Result<Json<Value>, HttpError> {
    let response = api.cluster.status(call, StatusRequest {}).await?;
    Ok(Json(json::value(json::Cluster::from(&response))))
}

/// Let every node run its alert command for a test alert. This takes up to 35 s, and needs no quorum.
#[utoipa::path(
    post, path = "/cluster/test-alert", tag = "cluster",
    responses((status = 200, description = "As `hodei-node cluster test-alert -o json`", body = json::TestAlert))
)]
pub async fn test_alert(State(api): State<Api>, call: Call) -> Result<Json<Value>, HttpError> {
    let response = api.cluster.test_alerts(call, TestAlertsRequest {}).await?;
    Ok(Json(json::value(json::TestAlert::from(&response))))
}
