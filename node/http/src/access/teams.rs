//! Teams: named sets of users.

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::json;
use hodei_proto::v1::{ListTeamsRequest, PutTeamRequest, RemoveTeamRequest, SetTeamMemberRequest};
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

/// The members of a team.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTeam {
    /// Names or ids of users, or the members as a team shows them. They replace the present members.
    #[schema(value_type = Vec<String>, example = json!(["ana", "ci"]))]
    members: Vec<Member>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a user's name or id")]
enum Member {
    Named(String),
    Shown { id: String },
}

impl Writable for NewTeam {
    const READ_ONLY: &[&str] = &["name", "warnings"];
}

/// All teams, by name.
#[utoipa::path(
    get, path = "/teams", tag = "users",
    responses((status = 200, description = "As `hodei-node team list -o json`", body = Page<json::Team>))
)]
pub async fn list(State(api): State<Api>, call: Call) -> Result<Json<Page<Value>>, HttpError> {
    let response = api.cluster.list_teams(call, ListTeamsRequest {}).await?;
    Ok(Page::whole(response.teams.iter().map(json::Team::from)))
}

/// Create a team, or replace its members. For administrators.
#[utoipa::path(
    put, path = "/teams/{name}", tag = "users", params(("name" = String, Path)), request_body = NewTeam,
    responses((status = 200, description = "As `hodei-node team put -o json`", body = json::PutTeam))
)]
pub async fn put(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
    Object(NewTeam { members }): Object<NewTeam>,
) -> Result<Json<json::PutTeam>, HttpError> {
    let members = members.into_iter().map(|(Member::Named(id) | Member::Shown { id })| id).collect();
    let response = api.cluster.put_team(call, PutTeamRequest { name, members }).await?;
    Ok(Json(json::PutTeam::from(&response)))
}

/// Add a user to a team. For administrators.
#[utoipa::path(
    put, path = "/teams/{name}/members/{user}", tag = "users", params(("name" = String, Path), ("user" = String, Path)),
    responses((status = 200, description = "As `hodei-node team add -o json`", body = json::PutTeam))
)]
pub async fn add_member(
    State(api): State<Api>,
    call: Call,
    Path((team, user)): Path<(String, String)>,
) -> Result<Json<json::PutTeam>, HttpError> {
    set_member(&api, call, SetTeamMemberRequest { team, user, member: true }).await
}

/// Drop a user from a team. For administrators.
#[utoipa::path(
    delete, path = "/teams/{name}/members/{user}", tag = "users", params(("name" = String, Path), ("user" = String, Path)),
    responses((status = 200, description = "As `hodei-node team drop -o json`", body = json::PutTeam))
)]
pub async fn drop_member(
    State(api): State<Api>,
    call: Call,
    Path((team, user)): Path<(String, String)>,
) -> Result<Json<json::PutTeam>, HttpError> {
    set_member(&api, call, SetTeamMemberRequest { team, user, member: false }).await
}

async fn set_member(api: &Api, call: Call, request: SetTeamMemberRequest) -> Result<Json<json::PutTeam>, HttpError> {
    let team = request.team.clone();
    let response = api.cluster.set_team_member(call, request).await.map_err(about("team", &team))?;
    Ok(Json(json::PutTeam::from(&response)))
}

/// Remove a team. Jobs, schedules, templates and workers keep its name. For administrators.
#[utoipa::path(
    delete, path = "/teams/{name}", tag = "users", params(("name" = String, Path)),
    responses((status = 200, description = "As `hodei-node team remove -o json`", body = json::Removed))
)]
pub async fn remove(
    State(api): State<Api>,
    call: Call,
    Path(name): Path<String>,
) -> Result<Json<json::Removed>, HttpError> {
    let request = RemoveTeamRequest { name: name.clone() };
    let warnings = api.cluster.remove_team(call, request).await.map_err(about("team", &name))?.warnings;
    Ok(Json(json::Removed { name, warnings }))
}
