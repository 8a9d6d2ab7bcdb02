//! Users, administrators and teams.

use hodei_proto::v1::{self, Role};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{name, role, text, time};

/// A user or an administrator.
#[derive(Debug, Serialize, ToSchema)]
pub struct User {
    /// The user's id, a UUID.
    pub id: String,
    /// The current name.
    pub name: Option<String>,
    /// `user` or `admin`.
    pub role: &'static str,
    /// `valid` or `revoked`.
    pub state: &'static str,
    /// When the user enrolled.
    pub enrolled_at: Option<String>,
    /// When the user was revoked.
    pub revoked_at: Option<String>,
    /// The Unix account under which isolating workers run the user's jobs.
    pub account: Option<String>,
    /// The teams of which the user is a member.
    pub teams: Vec<String>,
    /// The team that the user's jobs are charged to unless they name another.
    pub default_team: Option<String>,
    /// The address for the user's notifications.
    pub email: Option<String>,
    /// The number of the user's keys that are not revoked, not counting API keys.
    pub keys: u32,
}

impl From<&v1::User> for User {
    fn from(user: &v1::User) -> Self {
        let identity = user.identity.as_ref();
        Self {
            id: identity.map_or_default(|identity| identity.id.clone()),
            name: name(identity),
            role: role(identity.map_or(Role::Unspecified, v1::Identity::role)),
            state: if user.revoked_at_ms == 0 { "valid" } else { "revoked" },
            enrolled_at: time(user.enrolled_at_ms),
            revoked_at: time(user.revoked_at_ms),
            account: text(&user.account),
            teams: user.teams.clone(),
            default_team: text(&user.default_team),
            email: text(&user.email),
            keys: user.keys,
        }
    }
}

view! {
    /// The id and name of a user or an administrator.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct UserRef from identity: &v1::Identity {
        /// The user's id, a UUID.
        pub id: String,
        /// The current name.
        pub name: Option<String> = name(Some(identity)),
    }
}

/// A user and the Unix account that is bound to them.
#[derive(Debug, Serialize, ToSchema)]
pub struct UserAccount {
    /// The user.
    pub user: UserRef,
    /// The account under which isolating workers run the user's jobs; null: none.
    pub account: Option<String>,
}

/// A user and their email address.
#[derive(Debug, Serialize, ToSchema)]
pub struct UserEmail {
    /// The user.
    pub user: UserRef,
    /// The address for the user's notifications; null: none.
    pub email: Option<String>,
}

/// A user and their default team.
#[derive(Debug, Serialize, ToSchema)]
pub struct UserDefaultTeam {
    /// The user.
    pub user: UserRef,
    /// The team that the user's jobs are charged to unless they name another; null: none.
    pub default_team: Option<String>,
}

view! {
    /// The schedules and templates that were transferred to another user.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct TransferredWork from response: &v1::TransferWorkResponse {
        /// The schedules. Each is paused until its new owner resumes it.
        pub schedules: Vec<String>,
        /// The templates.
        pub templates: Vec<String>,
    }
}

view! {
    /// A named set of users.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Team from team: &v1::Team {
        /// The team's name.
        pub name: String,
        /// Its members.
        pub members: Vec<UserRef> = team.members.iter().map(UserRef::from).collect(),
    }
}

view! {
    /// A team that was created or updated.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct PutTeam from response: &v1::PutTeamResponse {
        /// The team.
        #[serde(flatten)]
        pub team: Team = Team::from(&response.team.clone().unwrap_or_default()),
        /// Warnings about the change's effects on schedules and templates.
        pub warnings: Vec<String>,
    }
}

/// The users whose jobs may use a secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct SecretUsers {
    /// The secret's name.
    pub name: String,
    /// The users whose jobs may use the secret; null: all users.
    pub users: Option<Vec<UserRef>>,
    /// Warnings about the change's effects on schedules.
    pub warnings: Vec<String>,
}

/// Who may change jobs, pipelines, schedules, templates and limits.
#[derive(Debug, Serialize, ToSchema)]
pub struct Rights {
    /// Who may read a user's work: its team (`private`) or every user (`owners`).
    pub rights: String,
    /// Warnings about the change's effects on schedules, workers and pools.
    pub warnings: Vec<String>,
}

impl UserRef {
    /// The users who may use a secret; `None` if all users may.
    pub fn list(users: Option<&v1::SecretUsers>) -> Option<Vec<Self>> {
        users.map(|list| list.users.iter().map(Self::from).collect())
    }
}

impl SecretUsers {
    pub fn new(name: String, response: v1::SetSecretUsersResponse) -> Self {
        Self { name, users: UserRef::list(response.users.as_ref()), warnings: response.warnings }
    }
}
