//! Classifies the errors of calls to the API server.

use std::{error::Error as _, time::Duration};

use kube::{Error, core::Status};

use super::retry::is_busy;
use crate::{Failure, FailureKind};

/// A call that the API server has rejected or not answered.
#[derive(Debug)]
pub(super) struct ApiError {
    /// The HTTP status, if the server responded.
    code: Option<u16>,
    /// The machine-readable reason, such as `AlreadyExists`.
    reason: String,
    failure: Failure,
}

impl ApiError {
    pub(super) fn timed_out(time_limit: Duration) -> Self {
        Self::without_response(FailureKind::Unreachable, format!("no answer within {time_limit:?}"))
    }

    fn without_response(kind: FailureKind, message: String) -> Self {
        Self { code: None, reason: String::new(), failure: Failure::new(kind, message) }
    }

    pub(super) fn is_not_found(&self) -> bool {
        self.code == Some(404)
    }

    pub(super) fn already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }

    /// Whether the call conflicted with a concurrent update.
    pub(super) fn is_conflict(&self) -> bool {
        self.code == Some(409) && !self.already_exists()
    }

    /// Whether the name now belongs to an object with another UID. Deletes report this with 409, and patches with 422.
    pub(super) fn is_uid_mismatch(&self) -> bool {
        self.is_conflict() || (self.code == Some(422) && self.failure.message.contains("metadata.uid"))
    }

    /// Whether the object would exceed a quota.
    pub(super) fn exceeds_quota(&self) -> bool {
        self.code == Some(403) && self.failure.kind == FailureKind::Quota
    }

    /// Whether the server is overloaded or unreachable, so that the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        self.code.map_or(self.failure.kind == FailureKind::Unreachable, is_busy)
    }

    pub(super) fn is_bad_request(&self) -> bool {
        self.code == Some(400)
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
            Error::Api(status) => {
                let failure = Failure::new(classify(&status), &status.message);
                Self { code: Some(status.code), reason: status.reason, failure }
            }
            Error::Auth(error) => Self::without_response(FailureKind::NotAllowed, error.to_string()),
            Error::HyperError(_) | Error::Service(_) | Error::ReadEvents(_) => {
                let mut message = error.to_string();
                let mut next = error.source();
                // Report the root cause. The outer errors only say that a request failed.
                while let Some(cause) = next {
                    message = cause.to_string();
                    next = cause.source();
                }
                Self::without_response(FailureKind::Unreachable, message)
            }
            other => Self::without_response(FailureKind::Refused, other.to_string()),
        }
    }
}

/// Classifies an error response. A 403 can mean a quota, a limit or a missing permission, so its message decides.
fn classify(status: &Status) -> FailureKind {
    let message = &status.message;
    match status.code {
        403 if message.contains("exceeded quota") => FailureKind::Quota,
        // A LimitRange, such as `maximum memory usage per Container is 1Gi, but limit is 4Gi`.
        403 if message.contains("usage per ") || message.contains("ratio per ") => FailureKind::Unschedulable,
        401 | 403 => FailureKind::NotAllowed,
        429 => FailureKind::Quota,
        // 410 is an expired resource version. The others mean that the server is starting, stopping or has lost its
        // storage.
        410 | 502..=504 => FailureKind::Unreachable,
        _ => FailureKind::Refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_api_servers_are_understood() {
        for (code, message, kind) in [
            (401, "Unauthorized", FailureKind::NotAllowed),
            (403, "pods is forbidden: User \"a\" cannot create resource \"pods\"", FailureKind::NotAllowed),
            (403, "pods \"a\" is forbidden: violates PodSecurity \"restricted:latest\"", FailureKind::NotAllowed),
            (403, "pods \"a\" is forbidden: exceeded quota: q, requested: pods=1", FailureKind::Quota),
            (
                403,
                "pods \"a\" is forbidden: maximum cpu usage per Pod is 1, but limit is 2",
                FailureKind::Unschedulable,
            ),
            (
                403,
                "pods \"a\" is forbidden: cpu max limit to request ratio per Container is 1, but provided ratio is 4",
                FailureKind::Unschedulable,
            ),
            (404, "namespaces \"a\" not found", FailureKind::Refused),
            (410, "The provided continue parameter is too old", FailureKind::Unreachable),
            (422, "Pod \"a\" is invalid: spec.containers[0].image: Required value", FailureKind::Refused),
            (429, "Too many requests, please try again later.", FailureKind::Quota),
            (503, "etcdserver: no leader", FailureKind::Unreachable),
        ] {
            let status = Status::failure(message, "").with_code(code);
            assert_eq!(Failure::from(ApiError::from(Error::Api(status.boxed()))), Failure::new(kind, message));
        }
    }
    /// As Kubernetes 1.36 says it.
    #[test]
    fn a_successor_is_not_the_object_that_was_meant() {
        let error = |code: u16, reason: &str, message: &str| {
            ApiError::from(Error::Api(Status::failure(message, reason).with_code(code).boxed()))
        };
        let patched = "Pod \"a\" is invalid: metadata.uid: Invalid value: \"1\": field is immutable";
        let deleted = "Operation cannot be fulfilled on Pod \"a\": the UID in the precondition (1) does not match the UID in record";
        assert!(error(422, "Invalid", patched).is_uid_mismatch());
        assert!(error(409, "Conflict", deleted).is_uid_mismatch());
        assert!(!error(409, "AlreadyExists", "pods \"a\" already exists").is_uid_mismatch());
        let deadline = "Pod \"a\" is invalid: spec.activeDeadlineSeconds: Invalid value: 1: must be less than 1";
        assert!(!error(422, "Invalid", deadline).is_uid_mismatch());
    }
}
