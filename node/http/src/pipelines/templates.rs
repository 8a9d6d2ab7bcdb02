//! Pipeline files with a name and versions.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::json;
use hodei_proto::v1::{GetTemplateRequest, ListTemplatesRequest, PutTemplateRequest, RemoveTemplateRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::{
    Api,
    wire::{
        input::{Object, Writable},
        reply::{Page, about},
    },
};

/// A version of a template.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTemplate {
    /// The text of a pipeline file.
    file: String,
    /// The team of the template and its runs, fixed at its creation.
    team: Option<String>,
}

impl Writable for NewTemplate {
    const READ_ONLY: &[&str] = &["name", "version", "by", "by_name", "at", "params", "versions"];
}

/// The newest version of each template.
#[utoipa::path(
    get, path = "/templates", tag = "templates",
    responses((status = 200, description = "As `hodei-node template list --all -o json`", body = Page<json::Template>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.templates.list_templates(call, ListTemplatesRequest {}).await?;
    Ok(Page::whole(response.templates.iter().map(json::Template::from)))
}

/// Show a version of a template, with its file and parameters. `name` may be `NAME@VERSION`.
#[utoipa::path(
    get, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node template get -o json`", body = json::TemplateFile))
)]
pub async fn get(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    let response = api.templates.get_template(call, GetTemplateRequest { name: name.clone() }).await;
    let response = response.map_err(about("template", &name))?;
    Ok(Json(json::value(json::TemplateFile::from(&response))))
}

/// Add a version of a template, unless the newest one has the same text.
#[utoipa::path(
    put, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)), request_body = NewTemplate,
    responses((status = 200, description = "As `hodei-node template put -o json`", body = json::PutTemplate))
)]
pub async fn put(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
    Object(NewTemplate { file, team }): Object<NewTemplate>,
) -> Result<Json<Value>, HttpError> {
    let request = PutTemplateRequest { name: name.clone(), file, team: team.unwrap_or_default() };
    let response = api.templates.put_template(call, request).await?;
    Ok(Json(json::value(json::PutTemplate {
        name,
        version: response.version,
        existing: response.existing,
        warnings: response.warnings,
    })))
}

/// Remove a template with all of its versions.
#[utoipa::path(
    delete, path = "/templates/{name}", tag = "templates", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node template remove -o json`", body = json::Removed))
)]
pub async fn remove(State(api): State<Api>, call: Call, Path(name): Path<String>) -> Result<Json<Value>, HttpError> {
    let request = RemoveTemplateRequest { name: name.clone() };
    let warnings = api.templates.remove_template(call, request).await.map_err(about("template", &name))?.warnings;
    Ok(Json(json::value(json::Removed { name, warnings })))
}
