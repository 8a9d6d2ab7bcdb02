//! The progress that a user reports for an unfinished job. What the job itself writes to `HODEI_PROGRESS` arrives with
//! heartbeats instead, and is not replicated.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;

pub const MAX_PROGRESS_BYTES: usize = 256;

/// A job's progress, which is deleted when the job ends. It has its own row, because the job's options may fill theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// One line, never empty.
    pub text: String,
    pub extensions: Extensions,
}
