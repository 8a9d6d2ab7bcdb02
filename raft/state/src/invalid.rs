//! The error for a value that is out of its limits.

/// A value that is out of its limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: expected {expected}")]
pub struct Invalid {
    /// The path of the field, as in a job file.
    pub field: String,
    pub expected: String,
}

pub(crate) fn check(holds: bool, field: &str, expected: &str) -> Result<(), Invalid> {
    if holds { Ok(()) } else { Err(Invalid { field: field.to_string(), expected: expected.to_string() }) }
}
