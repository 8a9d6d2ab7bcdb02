//! Marks: a user ends a held or waiting job without running it, for example to approve or reject a release.
//!
//! For its dependents, a marked job is like one that has run with this result. There is one exception: a job that is
//! marked as failed has done no work, so a rollback has nothing of it to undo.

use serde::{Deserialize, Serialize};

/// From this feature level on, jobs can be marked.
pub const MARK_LEVEL: u32 = 8;

/// The result that a user gives a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark {
    Succeeded,
    Failed,
}
