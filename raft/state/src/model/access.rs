//! The rows that say who users are and what they may use: names, the users of a secret, and the cluster's [`Rights`].
//!
//! A name belongs to a user id. A token with a name creates that id in advance, so secrets and limits can name a user who
//! has not enrolled yet. After the enrolment, the user keeps every name for good, so that no name ever means two users.
//!
//! `apply/caller.rs` decides who may change what, and `apply/secrets.rs` who may use a secret.

use serde::{Deserialize, Serialize};

use super::{
    ids::{Caller, JobId, Millis, PipelineId, TokenId, UserId},
    provider::name_key,
};
use crate::format::{
    invalid::{Invalid, check},
    more::{More, RowMore, row_fields},
};

/// The feature level from which on the state has these rows.
pub const ACCESS_LEVEL: u32 = 4;
/// Maximum number of users of one secret. They have to fit into a row.
pub const MAX_SECRET_USERS: usize = 150;
/// Maximum number of a user's keys that are not revoked.
pub const MAX_USER_KEYS: usize = 32;

/// The present name of a user or an administrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: UserId,
    pub name: String,
    /// The newest token that was created for this user.
    pub token: Option<TokenId>,
    pub more: More,
}

/// A present or former name. Its key is [`user_key`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserName {
    pub user: UserId,
    pub more: More,
}

/// What administrators have decided about a user. Most users have no such row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The Unix account under which isolating workers run the user's jobs.
    pub account: Option<String>,
    /// Who has taken over the jobs and pipelines that the user had at this time.
    pub successor: Option<(UserId, Millis)>,
    /// How often the user has lost the right to read something. Open streams end when this grows.
    pub losses: u32,
    pub more: RowMore<Self>,
}

row_fields!(Profile {
    /// The user's default team, which exists.
    1, level 6, pub(crate) TEAM: String => team;
});

/// A key that a user has got after the first one, or any revoked key of a user. The row's key is its SHA-256.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    pub who: Caller,
    pub revoked_at: Option<Millis>,
    pub more: More,
}

/// What a token is bound to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenBinding {
    /// It gives an enrolled user a further key. With `replace`, that is the only one.
    User { user: UserId, replace: bool },
    /// Its workers run only this team's jobs.
    Team(String),
}

/// The only users whose jobs get a secret. A secret without this row is for everybody.
///
/// The key is the hash of the secret's name, so a new version of the secret keeps its users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretUsers {
    /// Sorted. The id of a team stands for its members. If there are none, no job gets the secret.
    pub users: Vec<UserId>,
    pub more: More,
}

/// Who may read and change jobs, arrays, pipelines, schedules, templates and limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rights {
    /// Every user.
    #[default]
    Shared,
    /// The owner and administrators. Limits belong to the administrators.
    Owners,
    /// As `Owners`, and only the owner, the team and administrators read an object's content.
    Private,
}

impl Rights {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Owners => "owners",
            Self::Private => "private",
        }
    }
}

impl std::str::FromStr for Rights {
    type Err = UnknownRights;

    fn from_str(text: &str) -> Result<Self, UnknownRights> {
        [Self::Shared, Self::Owners, Self::Private]
            .into_iter()
            .find(|rights| rights.as_str() == text)
            .ok_or(UnknownRights)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected private, owners or shared")]
pub struct UnknownRights;

/// The single row with the cluster's rights. Without it, they are shared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RightsSetting {
    pub rights: Rights,
    pub more: More,
}

/// What a user may need an owner's rights for ([`crate::State::check_owner`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owned<'a> {
    /// A job, an array or a task.
    Job(JobId),
    /// The same to cancel or retry, which its team may, too.
    TeamJob(JobId),
    /// The processes of a job, with their secrets: `job exec` and `job attach`.
    Terminal(JobId),
    /// A job to remove, which cannot be undone.
    JobRecord(JobId),
    PipelineRecord(PipelineId),
    Pipeline(PipelineId),
    /// A pipeline to cancel, which its team may, too.
    TeamPipeline(PipelineId),
    /// A pipeline to retry. Retries form a chain, so the owners of the pipelines that it retries may continue from it, and so may its team.
    Retried(PipelineId),
    Schedule(&'a str),
    /// A schedule to run now, which its team may, too.
    TeamSchedule(&'a str),
    Template(&'a str),
    Limit(&'a str),
}

/// The key of a name, whatever its letter case.
pub(crate) fn user_key(name: &str) -> u128 {
    name_key(&name.to_ascii_lowercase())
}

/// Checks a user's name. It has no `/` or `:` and is no UUID, so it cannot be mistaken for another user's id.
pub(crate) fn check_user_name(name: &str) -> Result<(), Invalid> {
    let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte);
    let is_name = name.len() <= 63 && name.starts_with(|first: char| first.is_ascii_alphabetic());
    check(
        is_name && name.bytes().all(is_known),
        "name",
        "1 to 63 ASCII letters, digits, _, ., - or @, with a letter first",
    )?;
    check(name.parse::<UserId>().is_err(), "name", "a name that is not a UUID")
}

/// The name of the secret with the credentials for an image's registry.
#[must_use]
pub fn registry_secret(image: &str) -> String {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => {
            format!("registry/{}", host.replace(':', "_"))
        }
        _ => "registry/docker.io".to_owned(),
    }
}
