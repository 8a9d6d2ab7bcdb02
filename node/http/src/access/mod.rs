//! Users with their names and accounts, the users of secrets, and the cluster's rights.

pub mod audit;
pub mod cas;
pub mod keys;
pub mod secrets;
pub mod secrets_key;
pub mod teams;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use hodei_api_types::json;
use hodei_proto::v1::{
    CreateTokenRequest, ListUsersRequest, RenameUserRequest, SetAccountRequest, SetDefaultTeamRequest, SetEmailRequest,
    SetRightsRequest, SetSecretUsersRequest, TransferWorkRequest, set_secret_users_request::Change,
};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    wire::{
        input::{Body, Params},
        reply::Page,
    },
};

#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct UserQuery {
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// A user's new name.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUserName {
    /// 1 to 63 ASCII letters, digits, `_`, `.`, `-` or `@`, with a letter first.
    #[schema(example = "ana")]
    name: String,
}

/// A user's Unix account.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAccount {
    /// The account under which isolating workers run the user's jobs; null: none.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true, example = "ana")]
    account: Option<String>,
}

/// A user's default team.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDefaultTeam {
    /// The team that the user's later jobs are charged to unless they name another; null: none.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true, example = "web")]
    team: Option<String>,
}

/// A user's email address.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewEmail {
    /// The address for the user's notifications; null: none.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true, example = "ana@example.org")]
    email: Option<String>,
}

/// The recipient of a user's work.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOwner {
    /// A name, an id, or the end of an id.
    #[schema(example = "ana")]
    to: String,
}

/// Options for a token that enrolls an additional key.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUserToken {
    /// Revokes the user's other keys, API keys and tokens.
    #[serde(default)]
    replace: bool,
}

#[derive(Serialize, ToSchema)]
pub struct UserToken {
    id: String,
    /// For `hodei-node enroll`. It works once, and only this response has it.
    token: String,
    expires_at: Option<String>,
    /// With `replace`: the user's schedules and templates, which keep working.
    warnings: Vec<String>,
}

/// The settings of the cluster.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSettings {
    /// `private`: only a job's owner, its team and administrators read or change it. `owners`: every user may read it.
    #[schema(example = "owners")]
    rights: String,
}

/// A change to the users who may use a secret.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretUsersChange {
    /// The secret's name.
    #[schema(example = "db/password")]
    name: String,
    #[schema(inline)]
    change: ChangeKind,
    /// Names or ids of users, `team:NAME`, or `role:admin` for all administrators.
    #[serde(default)]
    users: Vec<String>,
}

/// `allow` and `deny` add and remove users of a restricted secret. `only` restricts a secret to the users, who may be
/// none. `everybody` lifts the restriction.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ChangeKind {
    Allow,
    Deny,
    Only,
    Everybody,
}

/// List users and administrators. For administrators.
#[utoipa::path(
    get, path = "/users", tag = "users", params(UserQuery),
    responses((status = 200, description = "As `hodei-node user list -o json`", body = Page<json::User>))
)]
pub async fn users(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<UserQuery>,
) -> Result<Json<Page<json::User>>, HttpError> {
    let response =
        api.cluster.list_users(call, ListUsersRequest { page_token: query.cursor.unwrap_or_default() }).await?;
    let items = response.users.iter().map(json::User::from).collect();
    Ok(Json(Page { items, next_cursor: json::text(&response.next_page_token) }))
}

/// Give a user or an administrator a name. For administrators.
#[utoipa::path(
    patch, path = "/users/{id}", tag = "users", request_body = NewUserName,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 200, description = "As `hodei-node user rename -o json`", body = json::UserRef))
)]
pub async fn rename(
    State(api): State<Api>,
    call: Call,
    Path(user): Path<String>,
    Body(NewUserName { name }): Body<NewUserName>,
) -> Result<Json<json::UserRef>, HttpError> {
    let response = api.cluster.rename_user(call, RenameUserRequest { user, name }).await?;
    Ok(Json(json::UserRef::from(&response.user.unwrap_or_default())))
}

/// Bind a user to a Unix account, or to none. For administrators.
#[utoipa::path(
    put, path = "/users/{id}/account", tag = "users", request_body = NewAccount,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 200, description = "As `hodei-node user set -o json`", body = json::UserAccount))
)]
pub async fn set_account(
    State(api): State<Api>,
    call: Call,
    Path(user): Path<String>,
    Body(NewAccount { account }): Body<NewAccount>,
) -> Result<Json<json::UserAccount>, HttpError> {
    let request = SetAccountRequest { user, account: account.unwrap_or_default() };
    let account = json::text(&request.account);
    let response = api.cluster.set_account(call, request).await?;
    Ok(Json(json::UserAccount { user: json::UserRef::from(&response.user.unwrap_or_default()), account }))
}

/// Set or remove the team that a user's jobs are charged to by default. For administrators.
#[utoipa::path(
    put, path = "/users/{id}/team", tag = "users", request_body = NewDefaultTeam,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 200, description = "As `hodei-node user set --team -o json`", body = json::UserDefaultTeam))
)]
pub async fn set_default_team(
    State(api): State<Api>,
    call: Call,
    Path(user): Path<String>,
    Body(NewDefaultTeam { team }): Body<NewDefaultTeam>,
) -> Result<Json<json::UserDefaultTeam>, HttpError> {
    let request = SetDefaultTeamRequest { user, team: team.unwrap_or_default() };
    let default_team = json::text(&request.team);
    let response = api.cluster.set_default_team(call, request).await?;
    Ok(Json(json::UserDefaultTeam { user: json::UserRef::from(&response.user.unwrap_or_default()), default_team }))
}

/// Set or remove the address for a user's notifications. For administrators.
#[utoipa::path(
    put, path = "/users/{id}/email", tag = "users", request_body = NewEmail,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 200, description = "As `hodei-node user set --email -o json`", body = json::UserEmail))
)]
pub async fn set_email(
    State(api): State<Api>,
    call: Call,
    Path(user): Path<String>,
    Body(NewEmail { email }): Body<NewEmail>,
) -> Result<Json<json::UserEmail>, HttpError> {
    let request = SetEmailRequest { user, email: email.unwrap_or_default() };
    let email = json::text(&request.email);
    let response = api.cluster.set_email(call, request).await?;
    Ok(Json(json::UserEmail { user: json::UserRef::from(&response.user.unwrap_or_default()), email }))
}

/// Transfer a user's schedules and templates. For administrators.
///
/// The recipient may also read and cancel the user's existing jobs.
#[utoipa::path(
    post, path = "/users/{id}/transfer", tag = "users", request_body = NewOwner,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 200, description = "As `hodei-node user transfer -o json`", body = json::TransferredWork))
)]
pub async fn transfer(
    State(api): State<Api>,
    call: Call,
    Path(from): Path<String>,
    Body(NewOwner { to }): Body<NewOwner>,
) -> Result<Json<json::TransferredWork>, HttpError> {
    let response = api.cluster.transfer_work(call, TransferWorkRequest { from, to }).await?;
    Ok(Json(json::TransferredWork::from(&response)))
}

/// Create a token with which a user enrolls an additional key. For administrators.
#[utoipa::path(
    post, path = "/users/{id}/tokens", tag = "users", request_body = Option<NewUserToken>,
    params(("id" = String, Path, description = "A name, an id, or the end of an id")),
    responses((status = 201, body = UserToken))
)]
pub async fn create_token(
    State(api): State<Api>,
    call: Call,
    Path(user): Path<String>,
    Body(NewUserToken { replace }): Body<NewUserToken>,
) -> Result<(StatusCode, Json<UserToken>), HttpError> {
    let issued = api.cluster.issue_token(call, CreateTokenRequest { user, replace, ..Default::default() }).await?;

    let id = issued.id.to_string();
    let token = issued.token.reveal();
    let expires_at = json::time(issued.expires_at_ms);
    Ok((StatusCode::CREATED, Json(UserToken { id, token, expires_at, warnings: issued.warnings })))
}

/// Change the settings of the cluster. For administrators.
#[utoipa::path(
    patch, path = "/cluster", tag = "cluster", request_body = ClusterSettings,
    responses((status = 200, description = "As `hodei-node cluster set -o json`", body = json::Rights))
)]
pub async fn set_rights(
    State(api): State<Api>,
    call: Call,
    Body(ClusterSettings { rights }): Body<ClusterSettings>,
) -> Result<Json<json::Rights>, HttpError> {
    let response = api.cluster.set_rights(call, SetRightsRequest { rights: rights.clone() }).await?;
    Ok(Json(json::Rights { rights, warnings: response.warnings }))
}

/// Change which users may use a secret. For administrators.
#[utoipa::path(
    post, path = "/secrets/users", tag = "secrets", request_body = SecretUsersChange,
    responses((status = 200, description = "As `hodei-node secret allow -o json`", body = json::SecretUsers))
)]
pub async fn set_secret_users(
    State(api): State<Api>,
    call: Call,
    Body(SecretUsersChange { name, change, users }): Body<SecretUsersChange>,
) -> Result<Json<json::SecretUsers>, HttpError> {
    let change = match change {
        ChangeKind::Allow => Change::Allow,
        ChangeKind::Deny => Change::Deny,
        ChangeKind::Only => Change::Only,
        ChangeKind::Everybody => Change::Everybody,
    };

    let request = SetSecretUsersRequest { name: name.clone(), change: change.into(), users };
    let response = api.secrets.set_secret_users(call, request).await?;
    Ok(Json(json::SecretUsers::new(name, response)))
}
