//! The error for a value that is out of its limits, and the limits of strings.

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

pub(crate) fn plain_text(text: &str, max: usize) -> bool {
    (1..=max).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// The first `max` bytes of a text at most, cut between characters.
pub(crate) fn shorten(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_string()
}
