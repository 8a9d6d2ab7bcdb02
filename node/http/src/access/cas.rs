//! The cluster's certificate authorities.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::json;
use hodei_proto::v1::{AddCaRequest, ListCasRequest, RemoveCaRequest, RequestCaRequest, UseCaRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    wire::{
        input::{Body, Params},
        reply::{Page, about},
    },
};

/// Which CA to add.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewCa {
    /// The certificate that an external CA has issued for the signing request, with its chain. Absent: the cluster
    /// creates a CA.
    signed_pem: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveQuery {
    /// Remove the CA even if agents of earlier releases may need it to start.
    #[serde(default)]
    force: bool,
}

/// All CAs, oldest first.
#[utoipa::path(
    get, path = "/cas", tag = "cas",
    responses((status = 200, description = "As `hodei-node ca list -o json`", body = Page<json::Ca>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.cas.list_cas(call, ListCasRequest {}).await?;
    Ok(Page::whole(response.cas.into_iter().map(json::Ca::from)))
}

/// Add a CA that is not in use yet. A repeated request returns the same CA.
#[utoipa::path(
    post, path = "/cas", tag = "cas", request_body = Option<NewCa>,
    responses((status = 200, description = "As `hodei-node ca add -o json`", body = json::AddedCa))
)]
pub async fn add(
    State(api): State<Api>,
    call: Call,
    Body(NewCa { signed_pem }): Body<NewCa>,
) -> Result<Json<Value>, HttpError> {
    let response = api.cas.add_ca(call, AddCaRequest { signed_pem }).await?;
    Ok(Json(json::value(json::AddedCa::from(response))))
}

/// Get a signing request for an intermediate CA. Its key stays in the cluster.
#[utoipa::path(
    post, path = "/cas/request", tag = "cas",
    responses((status = 200, description = "As `hodei-node ca add --request -o json`", body = json::CaRequest))
)]
pub async fn request(State(api): State<Api>, call: Call) -> Result<Json<Value>, HttpError> {
    let response = api.cas.request_ca(call, RequestCaRequest {}).await?;
    Ok(Json(json::value(json::CaRequest { csr_pem: response.csr_pem })))
}

/// Activate a CA: the nodes issue and present its certificates.
#[utoipa::path(
    post, path = "/cas/{number}/use", tag = "cas", params(("number" = u32, Path)),
    responses((status = 200, description = "As in the list", body = json::Ca))
)]
pub async fn activate(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Value>, HttpError> {
    let response = api.cas.use_ca(call, UseCaRequest { number: number(&id)? }).await.map_err(about("ca", &id))?;
    Ok(Json(json::value(response.ca.map(json::Ca::from))))
}

/// Remove a CA whose key was stolen.
#[utoipa::path(
    delete, path = "/cas/{number}", tag = "cas", params(("number" = u32, Path), RemoveQuery),
    responses((status = 200, description = "As in the list", body = json::Ca))
)]
pub async fn remove(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(RemoveQuery { force }): Params<RemoveQuery>,
) -> Result<Json<Value>, HttpError> {
    let response =
        api.cas.remove_ca(call, RemoveCaRequest { number: number(&id)?, force }).await.map_err(about("ca", &id))?;
    Ok(Json(json::value(response.ca.map(json::Ca::from))))
}

fn number(id: &str) -> Result<u32, HttpError> {
    id.parse().map_err(|_| HttpError::not_found("ca", id))
}
