//! API keys, by which programs and browsers sign in.
//!
//! A key may have a narrower scope than its owner. A caller with such a key manages only the owner's keys, even if the
//! owner is an administrator, and can neither create nor revoke a key with a wider scope.

use axum::{
    Extension, Json,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use hodei_api_types::{convert::keys, error, jobfile, json};
use hodei_common::api_key::ApiKey as Secret;
use hodei_proto::v1::{CreateKeyRequest, ListKeysRequest, RevokeKeyRequest};
use hodei_server::api::Call;
use hodei_state::{ids::KeyId, key::Scope};
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use crate::{
    Api,
    wire::{
        input::{Body, Params, idempotent_id, key_of_request},
        reply::{Page, about, bad_cursor, is_cursor_error},
    },
};

/// A key to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    /// A name by which to recognise the key.
    #[schema(example = "ci")]
    name: String,
    /// What the key may do.
    scope: KeyScope,
    /// How long the key can be used, such as `30d`, which is the default.
    #[schema(value_type = Option<String>)]
    ttl: Option<jobfile::Duration>,
}

/// What a key may do.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeyScope {
    /// Read everything that a user may read.
    Read,
    /// Do what a user may do. Under private rights, only for the key of a plain user.
    User,
    /// Do what an administrator may do.
    Admin,
}

/// Which keys to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KeyQuery {
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// Whether to answer with a body.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RevokeQuery {
    /// With either value, the response lists the key's descendants. They are always revoked.
    descendants: Option<bool>,
}

impl From<KeyScope> for Scope {
    fn from(scope: KeyScope) -> Self {
        match scope {
            KeyScope::Read => Self::Read,
            KeyScope::User => Self::User,
            KeyScope::Admin => Self::Admin,
        }
    }
}

/// List your API keys, without their secrets. Administrators see all.
#[utoipa::path(
    get, path = "/keys", tag = "keys", params(KeyQuery),
    responses((status = 200, description = "As `hodei-node key list -o json`", body = Page<json::ApiKey>))
)]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(KeyQuery { cursor }): Params<KeyQuery>,
) -> Result<Json<Page<Value>>, HttpError> {
    let request = ListKeysRequest { page_token: cursor.unwrap_or_default() };
    let response = api
        .keys
        .list_keys(call, request)
        .await
        .map_err(|status| if is_cursor_error(&status) { bad_cursor() } else { status.into() })?;

    let items = response.keys.iter().map(|key| json::value(json::ApiKey::from(key))).collect();
    Ok(Json(Page { items, next_cursor: Some(response.next_page_token).filter(|next| !next.is_empty()) }))
}

/// Create an API key. Only this response contains the secret.
#[utoipa::path(
    post, path = "/keys", tag = "keys", request_body = NewKey,
    responses((status = 201, description = "As `hodei-node key create -o json`", body = json::CreatedKey))
)]
pub async fn create(
    State(api): State<Api>,
    call: Call,
    Extension(caller_scope): Extension<Scope>,
    caller_key: Option<Extension<KeyId>>,
    Body(NewKey { name, scope, ttl }): Body<NewKey>,
) -> Result<(StatusCode, Json<Value>), HttpError> {
    let scope = Scope::from(scope);
    if scope > caller_scope {
        let message = format!("scope {} cannot create a key with scope {}", caller_scope.as_str(), scope.as_str());
        return Err(error::not_allowed(message).into());
    }
    if ttl.is_some_and(|ttl| ttl.0 == 0) {
        return Err(HttpError::invalid("ttl", "more than zero"));
    }

    // No node stores the secret, so a repeated request cannot return it. It is refused, because its id is taken.
    let id = key_of_request(call).map_or_else(Uuid::now_v7, |key| idempotent_id("API key", call.caller, &key));
    let secret = Secret::random();
    let request = CreateKeyRequest {
        id: id.to_string(),
        name: name.clone(),
        scope: keys::scope(scope).into(),
        ttl_ms: ttl.map_or(0, |ttl| ttl.0),
        secret_sha256: secret.hash().to_vec(),
    };
    let parent = caller_key.map(|Extension(key)| key);
    let response =
        api.keys.create_key_with_parent(call, parent, request).await.map_err(|status| {
            match error::detail(&status) {
                Some(detail) if detail.field == "ttl_ms" => HttpError::invalid("ttl", detail.expected),
                Some(detail) if detail.field == "id" => HttpError::invalid(
                    "Hodei-Request-Id",
                    format!("a new id, because this one has created key {id}; revoke that key if its secret was lost"),
                ),
                _ => status.into(),
            }
        })?;

    let created = json::CreatedKey {
        id: response.id,
        key: secret.reveal(),
        name,
        scope: scope.as_str(),
        expires_at: json::time(response.expires_at_ms),
    };
    Ok((StatusCode::CREATED, Json(json::value(created))))
}

/// Revoke an API key whose scope does not exceed the caller's, and the keys that it has created. Their open streams end within seconds.
#[utoipa::path(
    delete, path = "/keys/{id}", tag = "keys", params(("id" = String, Path), RevokeQuery),
    responses(
        (status = 200, description = "With `descendants`: as `hodei-node key revoke -o json`", body = json::RevokedKey),
        (status = 204, description = "It is revoked")
    )
)]
pub async fn revoke(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(RevokeQuery { descendants }): Params<RevokeQuery>,
) -> Result<Response, HttpError> {
    let key: KeyId = id.parse().map_err(|_| HttpError::not_found("key", &id))?;
    let request = RevokeKeyRequest { id: key.to_string(), descendants: true };
    let response = api.keys.revoke_key(call, request).await.map_err(about("key", &id))?;

    if descendants.is_none() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let descendants = response.descendants.iter().map(json::ApiKey::from).collect();
    Ok(Json(json::value(json::RevokedKey { id: key.to_string(), descendants })).into_response())
}
