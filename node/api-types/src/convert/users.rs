//! Converts users and teams, and resolves user ids to names.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::CreatePipeline,
    extensions::{Extensions, Field, Fields},
    ids::{Caller, UserId},
    secret::{ADMINISTRATORS, ADMINISTRATORS_NAME},
    team::{PREFIX, Team, check_team_name},
};

use super::{from_proto::FieldError, to_proto::named_identity};

/// The name that the first administrator gets when a cluster is founded.
pub const FIRST_ADMIN: &str = "first-admin";

/// Resolves an id to a name and a role. The role is unspecified if the user has not enrolled, or if the id belongs to a
/// team. A team's name is `team:NAME`.
pub fn user(state: &State, user: UserId) -> v1::Identity {
    if let Some(team) = state.team_with_id(user) {
        return v1::Identity { id: user.to_string(), name: format!("{PREFIX}{}", team.name), ..Default::default() };
    }
    match state.enrolled_user(user) {
        Some(identity) => named_identity(state, &identity),
        None => v1::Identity { role: v1::Role::Unspecified.into(), ..named_identity(state, &Caller::User(user)) },
    }
}

pub fn team(state: &State, team: &Team) -> v1::Team {
    let mut members: Vec<_> = team.members.iter().map(|id| user(state, *id)).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    v1::Team { name: team.name.clone(), members }
}

/// Adds the charged team to a new pipeline's extension fields, unless `team` is empty.
pub fn with_charged_team(
    extensions: Extensions<CreatePipeline>,
    team: &str,
) -> Result<Extensions<CreatePipeline>, FieldError> {
    if team.is_empty() {
        return Ok(extensions);
    }
    check_team_name(team, "charged_team")?;
    Ok(extensions.with(CreatePipeline::CHARGED_TEAM, &team.to_owned()))
}

/// Adds a team to a command's extension fields, unless `team` is empty.
pub fn with_team<F: Fields>(
    extensions: Extensions<F>,
    field: Field<F, String>,
    team: &str,
) -> Result<Extensions<F>, FieldError> {
    if team.is_empty() {
        return Ok(extensions);
    }
    check_team_name(team, "team")?;
    Ok(extensions.with(field, &team.to_owned()))
}

/// The users who may use a secret; `None` if all users may.
pub fn of_secret(state: &State, secret: &str) -> Option<v1::SecretUsers> {
    let users = state.secret_users(secret)?.iter().map(|id| match *id {
        ADMINISTRATORS => {
            v1::Identity { id: id.to_string(), name: ADMINISTRATORS_NAME.to_owned(), ..Default::default() }
        }
        id => user(state, id),
    });
    Some(v1::SecretUsers { users: users.collect() })
}

/// Adds the name to an identity that was converted without the state.
pub fn add_name(state: &State, identity: &mut v1::Identity) {
    if let (v1::Role::User | v1::Role::Admin, Ok(id)) = (identity.role(), identity.id.parse()) {
        state.name_of(Caller::User(id)).unwrap_or_default().clone_into(&mut identity.name);
    }
}

/// Normalizes a user id, or a suffix of one, to lower-case hex digits without hyphens. Returns `None` if the string has
/// other characters or fewer than four digits.
pub fn id_digits(text: &str) -> Option<String> {
    let digits = text.to_ascii_lowercase().replace('-', "");
    (digits.len() >= 4 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(digits)
}
