//! Why a request failed.

use serde::Serialize;

/// A failure.
#[derive(Debug, Serialize)]
pub struct Error {
    /// A stable error code: `invalid_argument`, `no_quorum`, `not_allowed`, `unknown_job`, …
    pub code: String,
    /// A human-readable error message.
    pub message: String,
    /// The invalid field or flag, if any.
    pub field: Option<String>,
}
