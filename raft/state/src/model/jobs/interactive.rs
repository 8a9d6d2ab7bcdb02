//! Interactive jobs: a user types into the job, or inspects it after a failure.

use serde::{Deserialize, Serialize};

use crate::format::{
    extensions::Extensions,
    invalid::{InvalidField, check},
};

/// The longest time for which a failed job is kept.
const MAX_KEEP_DURATION_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum length of a terminal type, in bytes.
const MAX_KIND_BYTES: usize = 64;

/// The options of an interactive job. The agent implements them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interactive {
    /// Whether the job's stdin comes from a client. Input cannot be replayed, so such a job never runs twice.
    pub has_stdin: bool,
    /// The terminal in which the job runs.
    pub terminal: Option<Terminal>,
    /// How long the job is kept after a failure, so that a user can inspect it.
    pub keep_on_failure_ms: u64,
    pub extensions: Extensions,
}

/// The type and size of the client's terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// The value of `TERM`.
    pub kind: String,
    pub rows: u16,
    pub columns: u16,
}

impl Interactive {
    /// Validates the submitted options.
    pub fn check(&self) -> Result<(), InvalidField> {
        let is_kind = |kind: &str| kind.len() <= MAX_KIND_BYTES && kind.chars().all(|letter| letter.is_ascii_graphic());
        check(
            self.terminal.as_ref().is_none_or(|terminal| is_kind(&terminal.kind)),
            "term",
            "at most 64 printable ASCII characters",
        )?;
        check(self.keep_on_failure_ms <= MAX_KEEP_DURATION_MS, "keep_on_failure", "at most 24h")
    }
}
