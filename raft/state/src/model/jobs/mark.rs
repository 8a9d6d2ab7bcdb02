//! Marks: a user ends a held or waiting job without running it, for example to approve or reject a release.
//!
//! For its dependents, a marked job is like one that has run with this result. A job that is marked as failed has
//! done no work, though, so a rollback has nothing of it to undo. If it was held, `allow_failure` does not excuse it.

use serde::{Deserialize, Serialize};

/// From this feature level on, jobs can be marked.
pub const MARK_LEVEL: u32 = 8;
/// From this feature level on, neither a retry, nor `allow_failure`, nor a skip gets around the approval of a held job.
pub const APPROVAL_LEVEL: u32 = 9;

/// The result that a user gives a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark {
    Succeeded,
    Failed,
}
