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
    let called =
        call(command, &verb.to_string(), &input, verb.timeout(), |errors| request.without_secrets(errors)).await;

    called.map_err(|error| {
        let (kind, words) = match &error {
            CallError::CannotRun(ErrorKind::PermissionDenied, words) => (FailureKind::NotAllowed, words.as_str()),
            CallError::CannotRun(_, words) => (FailureKind::Refused, words.as_str()),
            CallError::TimedOut(words) => (FailureKind::Unreachable, words.as_str()),
            CallError::Failed(line) => kind_of(line),
        };
        Failure::new(kind, format!("{} {verb}: {words}", name(command)))
    })
}

/// A line may begin with the name of a kind of failure, such as `quota: no machines are left`.
fn kind_of(line: &str) -> (FailureKind, &str) {
    let named = line.split_once(':').and_then(|(name, words)| {
        let kind = FailureKind::ALL.into_iter().find(|kind| kind.name() == name)?;
        Some((kind, words.trim()))
    });
    named.unwrap_or((FailureKind::Refused, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_can_name_the_kind_of_failure() {
        assert_eq!(kind_of("quota: no machines: ask for more"), (FailureKind::Quota, "no machines: ask for more"));
        assert_eq!(kind_of("ssh: no route"), (FailureKind::Refused, "ssh: no route"));
    }
}
