//! A command with its caller.

use serde::{Deserialize, Serialize};

use super::Command;
use crate::ids::{Caller, WorkerId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The party that asks for the command. `apply` checks that it is not revoked and may give this command.
    pub caller: Caller,
    pub command: Command,
}

/// The caller that a worker's certificate names.
impl From<WorkerId> for Caller {
    fn from(worker: WorkerId) -> Self {
        Self::Agent(worker)
    }
}
