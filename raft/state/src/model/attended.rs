//! Interactive ("attended") jobs: a user types into the job, or inspects it after a failure.

use serde::{Deserialize, Serialize};

use crate::format::{
    invalid::{Invalid, check},
    more::More,
};

/// The longest time for which a failed job is kept.
const MAX_KEEP_DURATION_MS: u64 = 24 * 3_600 * 1_000;
/// The longest name of a kind of terminal, in bytes.
const LONGEST_KIND: usize = 64;

/// How a person takes part in a job. The agent acts on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attended {
    /// The job's standard input comes from a client. It cannot be repeated, so the job never runs twice.
    pub input: bool,
    /// The terminal in which the job runs.
    pub terminal: Option<Terminal>,
    /// How long the job stays after a failure, so that somebody can look into it.
    pub keep_on_failure_ms: u64,
    pub more: More,
}

/// A terminal, as the client had it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// Its kind, for `TERM`.
    pub kind: String,
    pub rows: u16,
    pub columns: u16,
}

impl Attended {
    /// Checks what a submission says.
    ///
    /// # Errors
    /// The first value that is out of its limits.
    pub fn check(&self) -> Result<(), Invalid> {
        let is_kind = |kind: &str| kind.len() <= LONGEST_KIND && kind.chars().all(|letter| letter.is_ascii_graphic());
        check(self.terminal.as_ref().is_none_or(|terminal| is_kind(&terminal.kind)), "term", "at most 64 letters")?;
        check(self.keep_on_failure_ms <= MAX_KEEP_DURATION_MS, "keep_on_failure", "at most 24h")
    }
}
