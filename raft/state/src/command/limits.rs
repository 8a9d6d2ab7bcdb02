//! The larger commands about limits.

use serde::{Deserialize, Serialize};

use crate::more::More;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutLimit {
    /// Its name ([`crate::limit`]).
    pub name: String,
    /// The most jobs at once, or any number; `None`: as before.
    pub running: Option<Option<u32>>,
    /// How much a queue or a user gets compared to others; `None`: as before.
    pub weight: Option<u32>,
    pub more: More,
}

/// Removes a limit, a schedule or a template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveByName {
    pub name: String,
    pub more: More,
}
