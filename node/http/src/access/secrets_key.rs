//! The key that encrypts secrets.

use axum::{Json, extract::State, http::HeaderMap};
use hodei_api_types::json;
use hodei_proto::v1::{GetSecretsKeyRequest, RotateSecretsKeyRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde_json::Value;
use uuid::Uuid;

use crate::{Api, wire::input};

const MAX_IDEMPOTENCY_KEY: usize = 128;

/// Show the newest secrets key and the progress of its rotation.
#[utoipa::path(get, path = "/secrets-key", tag = "secrets", responses((status = 200, body = json::SecretsKey)))]
pub async fn get(State(api): State<Api>, call: Call) -> Result<Json<Value>, HttpError> {
    let status = api.secrets_keys.get_secrets_key(call, GetSecretsKeyRequest {}).await?;
    Ok(Json(json::value(json::SecretsKey::from(&status))))
}

/// Rotate the secrets key. The rotation has finished when `GET /secrets-key` says that nothing is pending.
#[utoipa::path(
    post, path = "/secrets-key/rotate", tag = "secrets",
    params(("Idempotency-Key" = Option<String>, Header, description = "The same key again adds no further secrets key")),
    responses((status = 200, description = "As `hodei-node secret rotate-key -o json`", body = json::SecretsKey))
)]
pub async fn rotate(State(api): State<Api>, call: Call, headers: HeaderMap) -> Result<Json<Value>, HttpError> {
    let key = input::creation_key(call, &headers)?;
    if key.as_ref().is_some_and(|key| key.len() > MAX_IDEMPOTENCY_KEY) {
        return Err(HttpError::invalid("Idempotency-Key", "1 to 128 bytes without control characters"));
    }
    let id = key.map_or_else(Uuid::now_v7, |key| input::idempotent_id("secrets key", call.caller, &key));
    let status = api.secrets_keys.rotate_secrets_key(call, RotateSecretsKeyRequest { id: id.to_string() }).await?;
    Ok(Json(json::value(json::SecretsKey::from(&status))))
}
