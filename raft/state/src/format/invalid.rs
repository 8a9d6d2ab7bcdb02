//! The validation error, and helpers that validate and truncate strings.

/// A field with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: expected {expected}")]
pub struct InvalidField {
    /// The path of the field, as in a job file.
    pub field: String,
    pub expected: String,
}

pub(crate) fn check(is_valid: bool, field: &str, expected: &str) -> Result<(), InvalidField> {
    if is_valid { Ok(()) } else { Err(InvalidField { field: field.to_string(), expected: expected.to_string() }) }
}

pub(crate) fn is_plain_text(text: &str, max: usize) -> bool {
    (1..=max).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// Truncates a string to at most `max` bytes, at a character boundary.
pub fn truncate(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_string()
}
