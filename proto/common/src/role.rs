//! Roles of identities.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// What an identity may do. A token grants exactly one role. The cluster stores roles, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    Node,
    Agent,
    /// A user who may work with jobs.
    User,
    /// An administrator, who may also manage tokens, members, providers and secrets.
    Admin,
}

impl Role {
    /// The name of the role in tokens, in certificates and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Agent => "agent",
            Self::User => "user",
            Self::Admin => "admin",
        }
    }

    /// Whether the role is for humans rather than machines.
    pub fn is_human(self) -> bool {
        matches!(self, Self::User | Self::Admin)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        match text {
            "node" => Ok(Self::Node),
            "agent" => Ok(Self::Agent),
            "user" => Ok(Self::User),
            "admin" => Ok(Self::Admin),
            _ => Err(UnknownRole),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected one of node, agent, user, admin")]
pub struct UnknownRole;
