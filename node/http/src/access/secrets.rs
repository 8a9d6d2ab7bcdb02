//! Secrets. No request or response contains a secret's value.

use axum::{Json, extract::State};
use hodei_api_types::json;
use hodei_proto::v1::{LinkSecretRequest, ListSecretsRequest, SecretLink};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::{
    Api,
    wire::{input::Body, reply::Page},
};

/// A secret whose value stays in a secret source.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSecretLink {
    /// The name by which jobs refer to the secret.
    #[schema(example = "db/password")]
    name: String,
    /// The name of an executable in `/etc/hodei/secret-sources` on the nodes.
    #[schema(example = "vault")]
    source: String,
    /// The location of the value in the source.
    #[schema(example = "kv/data/db#password")]
    reference: String,
    /// Further users who may use the secret: names, ids or `team:NAME`. A new secret is for the administrators.
    #[serde(default)]
    users: Vec<String>,
    /// Replace a value or a link that works, even if this link is known to fail.
    #[serde(default)]
    force: bool,
}

/// A secret that was linked.
#[derive(Debug, Serialize, ToSchema)]
pub struct LinkedSecret {
    /// The secret's name.
    name: String,
    /// Grows by 1 with each link or value.
    version: u64,
    /// Why a test read of the value failed. The link is stored anyway.
    warnings: Vec<String>,
}

/// List secrets, without their values. For administrators.
#[utoipa::path(
    get, path = "/secrets", tag = "secrets",
    responses((status = 200, description = "As `hodei-node secret list -o json`", body = Page<json::Secret>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.secrets.list_secrets(call, ListSecretsRequest {}).await?;
    Ok(Page::whole(response.secrets.iter().map(json::Secret::from)))
}

/// Link a secret to a secret source, such as Vault. For administrators.
///
/// A link that is known to fail replaces a working secret only with `force`.
#[utoipa::path(
    post, path = "/secrets/links", tag = "secrets", request_body = NewSecretLink,
    responses((status = 200, description = "The new version of the secret", body = LinkedSecret))
)]
pub async fn link(
    State(api): State<Api>,
    call: Call,
    Body(new): Body<NewSecretLink>,
) -> Result<Json<LinkedSecret>, HttpError> {
    let NewSecretLink { name, source, reference, users, force } = new;
    let request = LinkSecretRequest {
        id: Uuid::now_v7().to_string(),
        name: name.clone(),
        link: Some(SecretLink { source, reference }),
        users,
        force,
    };
    let response = api.secrets.link_secret(call, request).await?;
    Ok(Json(LinkedSecret { name, version: response.version, warnings: response.warnings }))
}
