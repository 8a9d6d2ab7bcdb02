//! The commands about names, the users of secrets, and rights.

use serde::{Deserialize, Serialize};

use super::{Command, CreateToken, PutSecret};
use crate::{access::Rights, ids::UserId, more::More};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessCommand {
    /// Creates the token of one user with this name. It replaces an unused token for the same name.
    CreateNamedToken {
        token: CreateToken,
        name: String,
        more: More,
    },
    RenameUser {
        user: UserId,
        name: String,
        more: More,
    },
    /// Puts a secret, and replaces its users in the same step.
    PutRestrictedSecret {
        put: PutSecret,
        users: Vec<UserId>,
        more: More,
    },
    /// Changes the users of the secret with this name.
    SetSecretUsers {
        name: String,
        change: UsersChange,
        more: More,
    },
    SetRights {
        rights: Rights,
        more: More,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsersChange {
    /// Adds users to a restricted secret.
    Allow(Vec<UserId>),
    /// Removes users from a restricted secret. Without users, it stays restricted.
    Deny(Vec<UserId>),
    /// Restricts the secret to these users, who may be none.
    Only(Vec<UserId>),
    /// Lifts the restriction.
    Everybody,
}

impl From<AccessCommand> for Command {
    fn from(command: AccessCommand) -> Self {
        Self::Access(Box::new(command))
    }
}
