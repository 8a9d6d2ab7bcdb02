//! The rows that say who users are and what they may use: names, the users of a secret, and the cluster's [`Rights`].
//!
//! A name belongs to a user id. A named token creates that id in advance, so secrets and limits can refer to a user who
//! has not enrolled yet. An enrolled user keeps all former names forever, so a name never refers to two users.
//!
//! `apply/caller.rs` decides who may change what, and `apply/security/secrets.rs` who may use a secret.

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check},
    },
    model::{
        ids::{Caller, JobId, Millis, PipelineId, TokenId, UserId},
        provider::name_key,
    },
};

/// The feature level that introduces user names, restricted secrets and [`Rights`].
pub const ACCESS_LEVEL: u32 = 4;
/// From this feature level on, rights are never [`Rights::Shared`], and users' jobs are kept apart under all rights.
pub const CONFINEMENT_LEVEL: u32 = 9;
/// Maximum number of users of one secret. They have to fit into a row.
pub const MAX_SECRET_USERS: usize = 150;
/// Maximum number of a user's keys that are not revoked.
pub const MAX_USER_KEYS: usize = 32;

/// The current name of a user or an administrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: UserId,
    pub name: String,
    /// The newest token that was created for this user.
    pub token: Option<TokenId>,
    pub extensions: Extensions,
}

/// Maps a current or former name to its user. The row's key is [`user_name_key`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserName {
    pub user: UserId,
    pub extensions: Extensions,
}

/// Settings that administrators have made for a user. Most users have no such row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The Unix account under which isolating workers run the user's jobs.
    pub account: Option<String>,
    /// The user who has taken over this user's jobs and pipelines, and when. Work created later is not included.
    pub successor: Option<(UserId, Millis)>,
    /// How often the user has lost read access. The user's open streams are closed when this counter grows.
    pub access_losses: u32,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Profile {
    /// The user's default team. It always names an existing team.
    1, level 6, pub TEAM: String => team;
    /// The address for the user's notifications.
    2, level 7, pub EMAIL: String => email;
});

/// An additional or revoked public key of a user. The row's key is the SHA-256 of the public key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    pub owner: Caller,
    pub revoked_at: Option<Millis>,
    pub extensions: Extensions,
}

/// The existing user or team that a token is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenBinding {
    /// The token adds a key to an enrolled user. With `replace`, the user's other keys are revoked.
    User { user: UserId, replace: bool },
    /// Workers that enroll with the token run only this team's jobs.
    Team(String),
}

/// The users whose jobs may use a secret. Without this row, every user's jobs may.
///
/// The key is the hash of the secret's name, so a new version of the secret keeps its users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretUsers {
    /// Sorted ids. A team's id covers all of its members. If the list is empty, no job may use the secret.
    pub users: Vec<UserId>,
    pub extensions: Extensions,
}

/// Who may read and change jobs, arrays, pipelines, schedules, templates and limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rights {
    /// Every user. Only below [`CONFINEMENT_LEVEL`].
    #[default]
    Shared,
    /// The owner and administrators. Limits belong to the administrators.
    Owners,
    /// Like `Owners`. In addition, only the owner, the team and administrators may read an object's content.
    Private,
}

impl Rights {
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
        match text {
            "private" => Ok(Self::Private),
            "owners" => Ok(Self::Owners),
            "shared" => Err(UnknownRights::Shared),
            _ => Err(UnknownRights::Other),
        }
    }
}

/// Rights that cannot be chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownRights {
    #[error("private or owners; users who want to change each other's work form a team: `hodei-node team put`")]
    Shared,
    #[error("private or owners")]
    Other,
}

/// The single row with the cluster's rights. Without it, they are shared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RightsSetting {
    pub rights: Rights,
    pub extensions: Extensions,
}

/// An operation on an object that may require ownership ([`crate::State::check_owner`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnedObject<'a> {
    /// Changing a job, an array or a task.
    Job(JobId),
    /// Cancelling or retrying a job. Members of the job's team may do this too.
    TeamJob(JobId),
    /// `job exec` and `job attach`, which give access to the job's processes and secrets.
    Terminal(JobId),
    /// Removing a job, which cannot be undone.
    JobRemoval(JobId),
    PipelineRemoval(PipelineId),
    Pipeline(PipelineId),
    /// Cancelling a pipeline. Members of the pipeline's team may do this too.
    TeamPipeline(PipelineId),
    /// Retrying a pipeline. Members of its team may do this too, and so may the owners of the earlier pipelines in its
    /// chain of retries.
    PipelineRetry(PipelineId),
    Schedule(&'a str),
    /// Running a schedule now. Members of the schedule's team may do this too.
    TeamSchedule(&'a str),
    Template(&'a str),
    Limit(&'a str),
}

/// The case-insensitive row key of a user name.
pub(crate) fn user_name_key(name: &str) -> u128 {
    name_key(&name.to_ascii_lowercase())
}

/// Checks a user's name. It has no `/` or `:` and is no UUID, so it cannot be mistaken for another user's id.
pub(crate) fn check_user_name(name: &str) -> Result<(), InvalidField> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte);
    let starts_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
    let is_valid = name.len() <= 63 && starts_with_letter && name.bytes().all(is_allowed);

    check(is_valid, "name", "1 to 63 ASCII letters, digits, _, ., - or @, with a letter first")?;
    check(name.parse::<UserId>().is_err(), "name", "a name that is not a UUID")
}

/// The name of the secret with the credentials for an image's registry.
pub fn registry_secret(image: &str) -> String {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => {
            format!("registry/{}", host.replace(':', "_"))
        }
        _ => "registry/docker.io".to_owned(),
    }
}
