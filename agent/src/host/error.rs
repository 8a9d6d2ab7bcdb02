//! Fatal errors of the agent: a one-line message for the operator, and an exit code.

/// Bad usage or bad input.
pub const BAD_INPUT: u8 = 2;
/// No node could be reached within the deadline.
pub const UNREACHABLE: u8 = 69;
/// The cluster refuses this agent.
pub const NOT_ALLOWED: u8 = 77;

/// An error that makes the process exit with `code`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FatalError {
    pub code: u8,
    /// One line, without a full stop.
    pub message: String,
}

impl FatalError {
    /// Bad usage, bad input, or something that belongs to another cluster.
    pub fn bad_input(message: impl Into<String>) -> Self {
        Self { code: BAD_INPUT, message: message.into() }
    }

    /// The cluster refuses this agent.
    pub fn not_allowed(message: impl Into<String>) -> Self {
        Self { code: NOT_ALLOWED, message: message.into() }
    }

    /// No node answered in time.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self { code: UNREACHABLE, message: message.into() }
    }

    pub fn other(message: impl Into<String>) -> Self {
        Self { code: 1, message: message.into() }
    }
}
