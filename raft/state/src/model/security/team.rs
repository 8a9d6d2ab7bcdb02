//! Teams, and the ownership of jobs, pipelines, schedules and templates.
//!
//! A team is a named set of users. Objects and workers refer to a team by name, and that reference never changes.
//! `state/security/sharing.rs` decides who may read an object, and `apply/caller.rs` who may change it.

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::Extensions,
        invalid::{InvalidField, check},
    },
    model::{
        ids::{Caller, Millis, UserId},
        limit::is_valid_name,
        provider::name_key,
    },
};

/// The feature level that introduces teams, accounts, additional user keys and private rights.
pub const TEAMS_LEVEL: u32 = 5;
/// From this feature level on, a job can be charged to a team without giving that team access to it.
pub const CHARGING_LEVEL: u32 = 6;
/// From this feature level on, revoking a user puts that user's jobs on hold, the new owner of a transferred schedule
/// may resume it, and team members can be added and removed individually.
pub const HANDOVER_LEVEL: u32 = 6;
pub const MAX_TEAMS: usize = 1_000;
/// Marks a team's name in places that accept either a user or a team.
pub const PREFIX: &str = "team:";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Team {
    pub name: String,
    /// Sorted, and at most [`crate::model::access::MAX_SECRET_USERS`].
    pub members: Vec<UserId>,
    pub extensions: Extensions,
}

impl Team {
    pub fn has_member(&self, caller: Caller) -> bool {
        caller.user().is_some_and(|user| self.members.binary_search(&user).is_ok())
    }
}

/// The key of a team's row. It also represents the team in a secret's list of users.
pub fn team_id(name: &str) -> UserId {
    UserId(name_key(name))
}

/// Validates a team's name. `field` is the path for the error message.
pub fn check_team_name(name: &str, field: &str) -> Result<(), InvalidField> {
    check(is_valid_name(name), field, "1 to 63 letters, digits, _, . or -")
}

/// The user and the team that an object belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub owner: Caller,
    pub team: Option<String>,
    /// When the object was created. If the owner's work is transferred to another user, that user gets access only to
    /// objects from before the transfer.
    pub created_at: Millis,
}

/// A caller, and whether it acts as an administrator. An administrator who uses an API key of a lower scope does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Viewer {
    pub caller: Caller,
    pub is_admin: bool,
}

impl From<Caller> for Viewer {
    fn from(caller: Caller) -> Self {
        Self { caller, is_admin: matches!(caller, Caller::Admin(_)) }
    }
}
