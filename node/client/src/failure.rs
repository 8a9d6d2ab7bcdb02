//! Why a command failed, and the exit codes of all commands.

use std::fmt;

use hodei_api_types::error;
use tonic::{Code, Status};

/// The exit codes of Hodei itself. A command that follows a job returns the exit code of the job as a plain number.
pub mod code {
    /// Any failure without a code of its own, such as an unknown id.
    pub const FAILURE: u8 = 1;
    pub const BAD_INPUT: u8 = 2;
    /// No quorum, or no server reachable, within the deadline.
    pub const UNREACHABLE: u8 = 69;
    /// The request may or may not have taken effect.
    pub const UNKNOWN: u8 = 75;
    pub const NOT_ALLOWED: u8 = 77;
    /// The job failed because of the infrastructure, not its own program. Only `job` commands return this code.
    pub const INFRASTRUCTURE: u8 = 125;
}

/// Words in an error message are truncated to this many bytes. Paths and names of jobs are usually shorter.
const MAX_WORD_BYTES: usize = 1_024;

/// The result of a command: its exit code, or a failure that `main` reports.
pub type CommandResult = Result<u8, Failure>;

/// Why a command failed: a message for users, and a code for scripts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The process's exit code.
    pub exit: u8,
    /// Printed after `error: `.
    pub message: String,
    /// What kind of failure, for programs: one of [`error::code`], or `usage`, `unreachable`, `failed`.
    pub code: String,
    /// The wrong field or flag, if there is one.
    pub field: Option<String>,
}

impl Failure {
    pub fn new(exit: u8, code: impl Into<String>, message: impl Into<String>) -> Self {
        Self { exit, message: truncate_long_words(message.into()), code: code.into(), field: None }
    }

    #[must_use]
    pub fn with_code(self, code: impl Into<String>) -> Self {
        Self { code: code.into(), ..self }
    }

    /// Sets the invalid field. An empty string clears it.
    #[must_use]
    pub fn with_field(self, field: impl Into<String>) -> Self {
        Self { field: Some(field.into()).filter(|field| !field.is_empty()), ..self }
    }

    /// A failure without a code of its own.
    pub fn other(message: impl Into<String>) -> Self {
        Self::new(code::FAILURE, "failed", message)
    }

    /// Bad usage or bad input; nothing was written.
    pub fn bad_input(message: impl Into<String>) -> Self {
        Self::new(code::BAD_INPUT, error::code::INVALID_ARGUMENT, message)
    }

    /// No quorum, or no server reachable, within the deadline. The request had no effect.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(code::UNREACHABLE, "unreachable", message)
    }

    /// The request may or may not have taken effect.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(code::UNKNOWN, error::code::OUTCOME_UNKNOWN, message)
    }

    pub fn not_allowed(message: impl Into<String>) -> Self {
        Self::new(code::NOT_ALLOWED, error::code::NOT_ALLOWED, message)
    }

    /// Converts a node's error response.
    pub fn from_status(status: &Status) -> Self {
        let detail = error::detail(status);
        let exit = match (status.code(), detail.as_ref().map(|detail| detail.code.as_str())) {
            (_, Some(error::code::OUTCOME_UNKNOWN)) => code::UNKNOWN,
            (Code::InvalidArgument, Some(error::code::AMBIGUOUS)) => code::FAILURE,
            (Code::InvalidArgument, _) => code::BAD_INPUT,
            (Code::PermissionDenied | Code::Unauthenticated, _) => code::NOT_ALLOWED,
            (Code::Unavailable, _) => code::UNREACHABLE,
            _ => code::FAILURE,
        };

        let mut message = status.message().to_owned();
        if message.is_empty() {
            message = format!("the node answered {}", status.code());
        }

        let Some(detail) = detail else { return Self::new(exit, default_code(exit), message) };
        if !detail.candidates.is_empty() {
            message = format!("{message}: {}", detail.candidates.join(", "));
        }
        Self::new(exit, detail.code, message).with_field(detail.field)
    }
}

/// Truncates overlong words, such as an argument of a hundred kilobytes, to keep the message readable.
fn truncate_long_words(message: String) -> String {
    if message.len() <= MAX_WORD_BYTES {
        return message;
    }

    let words = message.split_inclusive(char::is_whitespace).map(|word| match word.len() {
        0..=MAX_WORD_BYTES => word.to_owned(),
        _ => {
            let space = word.chars().next_back().filter(|last| last.is_whitespace());
            let kept = &word[..word.floor_char_boundary(MAX_WORD_BYTES)];
            format!("{kept}…{}", space.map_or_default(String::from))
        }
    });
    words.collect()
}

/// The default error code for an exit code.
fn default_code(exit: u8) -> &'static str {
    match exit {
        code::BAD_INPUT => error::code::INVALID_ARGUMENT,
        code::UNREACHABLE => "unreachable",
        code::UNKNOWN => error::code::OUTCOME_UNKNOWN,
        code::NOT_ALLOWED => error::code::NOT_ALLOWED,
        _ => "failed",
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_word_loses_its_end() {
        let long = "ö".repeat(60_000);
        let said = Failure::other(format!("no job {long}\nusage: {long}")).message;
        assert!(said.len() < 2_200 && said.starts_with("no job öö") && said.contains("…\nusage: öö"), "{said}");
        assert_eq!(Failure::other("no job öö\n x").message, "no job öö\n x");
        let status = error::invalid(&*long, &*long);
        assert!(
            status.message().len() < 1_100 && error::detail(&status).is_some_and(|detail| detail.field.len() < 1_100)
        );
    }

    #[test]
    fn definite_answers_have_the_codes_of_the_manual() {
        let exit = |status: Status| Failure::from_status(&status).exit;
        assert_eq!(exit(error::invalid("name", "at most 128 bytes")), 2);
        assert_eq!(exit(error::not_allowed("user may not")), 77);
        assert_eq!(exit(error::unauthenticated("no certificate")), 77);
        assert_eq!(exit(error::not_found(error::code::UNKNOWN_JOB, "no job")), 1);
        assert_eq!(exit(error::no_quorum("1 of 3")), 69);
        assert_eq!(exit(error::outcome_unknown("deadline")), 75);
        assert_eq!(exit(error::ambiguous("two jobs", vec!["a".into()])), 1);
    }
}
