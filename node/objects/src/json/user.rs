//! Users and administrators.

use hodei_proto::v1::{self, Role};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{name, role, time};

/// A user or an administrator.
#[derive(Debug, Serialize, ToSchema)]
pub struct User {
    /// The person's id, a UUID.
    pub id: String,
    /// The present name.
    pub name: Option<String>,
    /// `user` or `admin`.
    pub role: &'static str,
    /// `valid` or `revoked`.
    pub state: &'static str,
    /// When the person got the identity.
    pub enrolled_at: Option<String>,
    /// When the person lost access for good.
    pub revoked_at: Option<String>,
}

impl From<&v1::User> for User {
    fn from(user: &v1::User) -> Self {
        let who = user.identity.as_ref();
        Self {
            id: who.map(|who| who.id.clone()).unwrap_or_default(),
            name: name(who),
            role: role(who.map_or(Role::Unspecified, v1::Identity::role)),
            state: if user.revoked_at_ms == 0 { "valid" } else { "revoked" },
            enrolled_at: time(user.enrolled_at_ms),
            revoked_at: time(user.revoked_at_ms),
        }
    }
}

view! {
    /// A user or an administrator, in short.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct UserRef from who: &v1::Identity {
        /// The user's id, a UUID.
        pub id: String,
        /// The present name.
        pub name: Option<String> = name(Some(who)),
    }
}

/// Whose jobs get a secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct SecretUsers {
    /// The secret's name.
    pub name: String,
    /// The only users whose jobs get it; null: it is for everybody.
    pub users: Option<Vec<UserRef>>,
    /// What the change means for schedules.
    pub warnings: Vec<String>,
}

/// Who may change jobs, pipelines, schedules, templates and limits.
#[derive(Debug, Serialize, ToSchema)]
pub struct Rights {
    /// `shared`: every user; `owners`: the owner and administrators.
    pub rights: String,
    /// What the change means for schedules.
    pub warnings: Vec<String>,
}

impl UserRef {
    /// The users of a secret; `None` if it is for everybody.
    #[must_use]
    pub fn list(users: Option<&v1::SecretUsers>) -> Option<Vec<Self>> {
        users.map(|list| list.users.iter().map(Self::from).collect())
    }
}

impl SecretUsers {
    #[must_use]
    pub fn new(name: String, answer: v1::SetSecretUsersResponse) -> Self {
        Self { name, users: UserRef::list(answer.users.as_ref()), warnings: answer.warnings }
    }
}
