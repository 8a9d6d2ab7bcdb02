//! Classifies the errors of calls to the engine, by their status if it has one cause, and else by their message.
//!
//! A status can mean something else for one call: `image` classifies those of pulls, and `services` those of services.

use std::{error::Error as _, io, time::Duration};

use bollard::errors::Error;

use super::endpoint::Endpoint;
use crate::{Failure, FailureKind, classify::classify_common};

/// A call that the engine has rejected or not answered.
#[derive(Debug)]
pub(super) struct ApiError {
    /// The HTTP status, if the engine responded.
    pub(super) status: Option<u16>,
    /// The underlying I/O error, if any.
    pub(super) cause: Option<io::ErrorKind>,
    failure: Failure,
}

impl ApiError {
    pub(super) fn timed_out(time_limit: Duration) -> Self {
        let failure = Failure::new(FailureKind::Unreachable, format!("no answer within {time_limit:?}"));
        Self { status: None, cause: Some(io::ErrorKind::TimedOut), failure }
    }

    pub(super) fn is_not_found(&self) -> bool {
        self.status == Some(404)
    }

    /// Whether the name is already in use, or another call is changing the object.
    pub(super) fn is_conflict(&self) -> bool {
        self.status == Some(409)
    }

    /// Whether the call timed out, in which case it may or may not have taken effect.
    pub(super) fn is_timeout(&self) -> bool {
        self.cause == Some(io::ErrorKind::TimedOut)
    }

    /// Treats "not found" as success, for calls that stop or remove an object.
    pub(super) fn ignore_not_found(self) -> Result<(), Self> {
        if self.is_not_found() { Ok(()) } else { Err(self) }
    }

    /// Adds the endpoint to the message of a call that has not reached the engine, or has got no answer.
    pub(super) fn naming(self, engine: &Endpoint) -> Self {
        let Self { status, cause, .. } = self;
        if cause.is_none() { self } else { Self { status, cause, failure: engine.explain(self) } }
    }

    /// Converts to a failure, which gets `kind` unless the engine's message implies a specific kind.
    pub(super) fn or_kind(self, kind: FailureKind) -> Failure {
        if self.failure.kind == FailureKind::Refused { Failure { kind, ..self.failure } } else { self.failure }
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        error.failure
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::DockerResponseServerError { status_code, message } => {
                let kind = match status_code {
                    401 | 403 => FailureKind::NotAllowed,
                    429 => FailureKind::Quota,
                    _ => classify(&message),
                };
                Self { status: Some(status_code), cause: None, failure: Failure::new(kind, message) }
            }
            Error::DockerStreamError { error } => {
                Self { status: None, cause: None, failure: Failure::new(classify(&error), error) }
            }
            Error::SocketNotFoundError(path) => {
                let failure = Failure::new(FailureKind::Unreachable, format!("{path} does not exist"));
                Self { status: None, cause: Some(io::ErrorKind::NotFound), failure }
            }
            Error::IOError { .. }
            | Error::HyperResponseError { .. }
            | Error::HyperLegacyError { .. }
            | Error::RequestTimeoutError => {
                let (message, cause) = root_cause(&error);
                // A remote engine rejects a client certificate with a TLS alert.
                let kind = if is_tls_alert(&error) { FailureKind::NotAllowed } else { FailureKind::Unreachable };
                Self { status: None, cause, failure: Failure::new(kind, message) }
            }
            other => Self { status: None, cause: None, failure: Failure::new(FailureKind::Refused, other.to_string()) },
        }
    }
}

/// The message of an error's root cause, and its I/O error kind. The outer errors only say that a request failed.
fn root_cause(error: &Error) -> (String, Option<io::ErrorKind>) {
    let mut message = error.to_string();
    let mut kind = None;
    let mut next = error.source();
    while let Some(cause) = next {
        message = cause.to_string();
        kind = cause.downcast_ref::<io::Error>().map(io::Error::kind).or(kind);
        next = cause.source();
    }
    (message, kind)
}

fn is_tls_alert(error: &(dyn std::error::Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    matches!(error.downcast_ref(), Some(rustls::Error::AlertReceived(_)))
        || wrapped.is_some_and(|wrapped| is_tls_alert(wrapped))
        || error.source().is_some_and(is_tls_alert)
}

fn classify(message: &str) -> FailureKind {
    classify_common(message).unwrap_or(FailureKind::Refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_engines_are_understood() {
        // As Docker 20.10 to 28 say it.
        for (message, kind) in [
            ("write /a: no space left on device", FailureKind::DiskFull),
            ("toomanyrequests: You have reached your unauthenticated pull rate limit.", FailureKind::Quota),
            ("could not select device driver \"\" with capabilities: [[gpu]]", FailureKind::NoGpu),
            ("nvidia-container-cli: device error: 9: unknown device", FailureKind::NoGpu),
            ("Range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available", FailureKind::Unschedulable),
            ("no matching manifest for linux/amd64 in the manifest list entries", FailureKind::WrongArchitecture),
            ("conflict: a name is taken", FailureKind::Refused),
        ] {
            let error =
                ApiError::from(Error::DockerResponseServerError { status_code: 500, message: message.to_owned() });
            assert_eq!(Failure::from(error), Failure::new(kind, message));
        }
    }
}
