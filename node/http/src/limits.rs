//! Concurrency limits.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_objects::json;
use hodei_proto::v1::{ListLimitsRequest, PutLimitRequest, RemoveLimitRequest, put_limit_request::Most};
use hodei_server::api::Call;
use hodei_web::error::Failed;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use utoipa::ToSchema;

use super::{
    Api,
    input::{Object, Writable},
    reply::{Page, about},
};

/// What to set of a limit. What is absent stays as it is.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLimit {
    /// The most jobs at once; null: any number.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<u32>, example = 3)]
    running: Option<Option<u32>>,
    /// How much a queue, a team or a user gets compared to others, from 1 to 1,000.
    weight: Option<u32>,
}

impl Writable for NewLimit {
    const READ_ONLY: &[&str] = &["name", "now", "user_name"];
}

/// A field that is there, even if it is null.
fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u32>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// The limits that were set.
#[utoipa::path(
    get, path = "/limits", tag = "limits",
    responses((status = 200, description = "As `hodei-node limit list -o json`", body = Page<json::Limit>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, Failed> {
    let answer = api.limits.list_limits(call, ListLimitsRequest {}).await?;
    Ok(Page::whole(answer.limits.iter().map(json::Limit::from)))
}

/// Set a limit, or change it. Only administrators limit queues, teams and users.
#[utoipa::path(
    put, path = "/limits/{name}", tag = "limits", params(("name" = String, Path)), request_body = NewLimit,
    responses((status = 200, description = "As in the list", body = json::Limit))
)]
pub async fn put(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
    Object(NewLimit { running, weight }): Object<NewLimit>,
) -> Result<Json<Value>, Failed> {
    let most = running.map(|running| running.map_or(Most::Unlimited(true), Most::Running));
    let answer = api.limits.put_limit(call, PutLimitRequest { name: name.clone(), most, weight }).await?;
    let limit = answer.limit.as_ref().ok_or_else(|| Failed::not_found("limit", &name))?;
    Ok(Json(json::value(json::Limit::from(limit))))
}

/// Remove what was set of a limit.
#[utoipa::path(
    delete, path = "/limits/{name}", tag = "limits", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node limit remove -o json`", body = json::Named))
)]
pub async fn remove(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, Failed> {
    let request = RemoveLimitRequest { name: name.clone() };
    api.limits.remove_limit(call, request).await.map_err(about("limit", &name))?;
    Ok(Json(json::value(json::Named { name })))
}
