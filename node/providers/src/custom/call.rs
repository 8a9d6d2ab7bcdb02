//! Calls a provider's executable and classifies its failures.

use std::{io::ErrorKind, path::Path};

use super::message::{Request, Verb};
pub(super) use crate::executable::name;
use crate::{
    Failure, FailureKind,
    executable::{CallError, call},
    factory::refused,
};

/// Calls the executable with a verb, and returns its stdout. Dropping the future kills the executable.
pub(super) async fn run(command: &Path, verb: Verb, request: &Request<'_>) -> Result<Vec<u8>, Failure> {
    let input = serde_json::to_vec(request).map_err(|error| refused(error.to_string()))?;
    let result =
        call(command, &verb.to_string(), &input, verb.timeout(), |errors| request.without_secrets(errors)).await;

    result.map_err(|error| {
        let (kind, message) = match &error {
            CallError::CannotRun(ErrorKind::PermissionDenied, message) => (FailureKind::NotAllowed, message.as_str()),
            CallError::CannotRun(_, message) => (FailureKind::Refused, message.as_str()),
            CallError::TimedOut(message) => (FailureKind::Unreachable, message.as_str()),
            CallError::Failed(line) => classify(line),
        };
        Failure::new(kind, format!("{} {verb}: {message}", name(command)))
    })
}

/// Splits an error line such as `quota: no machines are left` into a failure kind and a message. A line that names no
/// kind counts as `Refused`.
fn classify(line: &str) -> (FailureKind, &str) {
    let named = line.split_once(':').and_then(|(name, message)| {
        let kind = FailureKind::ALL.into_iter().find(|kind| kind.name() == name)?;
        Some((kind, message.trim()))
    });
    named.unwrap_or((FailureKind::Refused, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_can_name_the_kind_of_failure() {
        assert_eq!(classify("quota: no machines: ask for more"), (FailureKind::Quota, "no machines: ask for more"));
        assert_eq!(classify("ssh: no route"), (FailureKind::Refused, "ssh: no route"));
    }
}
