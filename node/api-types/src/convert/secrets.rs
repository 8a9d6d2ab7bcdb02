//! Checks the values of secrets.

use hodei_state::secret::MAX_VALUE;

use super::from_proto::FieldError;

/// Validates a secret's value. Jobs receive it in JSON or in an environment variable, so it must be UTF-8 without NUL.
///
/// # Errors
/// The value is empty, too long or not such a string. The error never contains the value itself.
pub fn check_value(value: &[u8]) -> Result<(), FieldError> {
    let is_valid = (1..=MAX_VALUE).contains(&value.len()) && !value.contains(&0) && std::str::from_utf8(value).is_ok();
    if is_valid { Ok(()) } else { Err(FieldError::new("value", "1 byte to 64 KiB of UTF-8 without NUL")) }
}
