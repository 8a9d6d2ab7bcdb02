//! gRPC errors: one constructor per kind, and the details that travel with them.
//!
//! An error from here carries an [`ErrorDetail`] in the binary metadata entry [`DETAIL_KEY`]. It has a stable code, and
//! `not_done` says that the request certainly had no effect. If an error has no such entry, for example because the
//! transport produced it, it is unknown whether the request had an effect.
//!
//! The same detail also travels in `grpc-status-details-bin`, where gRPC's libraries expect it: in a
//! `google.rpc.Status` that holds the [`ErrorDetail`].

use hodei_proto::v1::{ErrorDetail, RequestError};
use hodei_state::{
    events::EventsCompacted,
    ids::{Caller, JobId},
    outcome::Refusal,
};
use prost::Message as _;
use tonic::{
    Code, Status,
    metadata::{BinaryMetadataKey, MetadataMap, MetadataValue},
};

/// The metadata entry of a status that holds the encoded [`ErrorDetail`].
pub const DETAIL_KEY: &str = "hodei-error-bin";

/// The maximum length of each string in a status.
const MAX_STRING_BYTES: usize = 1_024;
/// The maximum size of `grpc-status-details-bin`. Many clients reject more than 8 KiB of headers in total.
const MAX_DETAILS_BYTES: usize = 1_536;

/// Stable codes in [`ErrorDetail::code`], by which clients decide what to do.
pub mod code {
    /// Bad input. `field` says where, and `expected` what was expected there.
    pub const INVALID_ARGUMENT: &str = "invalid_argument";
    /// No majority or no leader could be reached before the deadline. The request had no effect.
    pub const NO_QUORUM: &str = "no_quorum";
    /// The request may or may not have taken effect.
    pub const OUTCOME_UNKNOWN: &str = "outcome_unknown";
    /// The caller's role does not permit the request.
    pub const NOT_ALLOWED: &str = "not_allowed";
    /// The caller presented no valid identity.
    pub const UNAUTHENTICATED: &str = "unauthenticated";
    /// The caller's certificate has expired, by the clock of the node that answers.
    pub const EXPIRED: &str = "identity_expired";
    /// The caller's identity was revoked or removed, or never existed.
    pub const REVOKED: &str = "revoked";
    /// The calling node was removed from the cluster.
    pub const REMOVED: &str = "removed";
    pub const UNKNOWN_JOB: &str = "unknown_job";
    pub const UNKNOWN_ATTEMPT: &str = "unknown_attempt";
    pub const UNKNOWN_WORKER: &str = "unknown_worker";
    pub const UNKNOWN_SECRET: &str = "unknown_secret";
    /// No such provider or pool.
    pub const UNKNOWN_PROVIDER: &str = "unknown_provider";
    pub const UNKNOWN_PIPELINE: &str = "unknown_pipeline";
    pub const UNKNOWN_CA: &str = "unknown_ca";
    pub const UNKNOWN_LIMIT: &str = "unknown_limit";
    pub const UNKNOWN_SCHEDULE: &str = "unknown_schedule";
    /// No such template, or no such version of it.
    pub const UNKNOWN_TEMPLATE: &str = "unknown_template";
    /// No such upload, or it was removed.
    pub const UNKNOWN_BUNDLE: &str = "unknown_bundle";
    pub const UNKNOWN_KEY: &str = "unknown_key";
    pub const UNKNOWN_USER: &str = "unknown_user";
    /// The caller's feature level is below that of the cluster.
    pub const FEATURE_LEVEL: &str = "feature_level";
    /// The calling node belongs to another cluster that was founded from the same bootstrap files.
    pub const OTHER_FOUNDING: &str = "other_founding";
    /// No such gRPC service.
    pub const UNKNOWN_SERVICE: &str = "unknown_service";
    pub const UNKNOWN_NODE: &str = "unknown_node";
    /// A selector matches several jobs; `candidates` lists them.
    pub const AMBIGUOUS: &str = "ambiguous";
    /// An id or idempotency key was used with another payload.
    pub const PAYLOAD_MISMATCH: &str = "payload_mismatch";
    /// The requested events are no longer kept.
    pub const COMPACTED: &str = "compacted";
    /// The client does not read its stream.
    pub const TOO_SLOW: &str = "too_slow";
    /// The state does not permit the request, at least not now.
    pub const REFUSED: &str = "refused";
    /// The nodes are short of memory, and take no new work.
    pub const CLUSTER_FULL: &str = "cluster_full";
    /// The token is unknown, expired, used up, revoked or for another role.
    pub const TOKEN: &str = "token_refused";
    /// The node is stopping or not ready to serve yet.
    pub const NOT_READY: &str = "not_ready";
    /// This node cannot reach the nodes that hold the requested output.
    pub const OUTPUT_AWAY: &str = "output_away";
    /// Too few nodes have disk space for an upload.
    pub const NO_SPACE: &str = "no_space";
    /// A bug or a local fault of the node. The node's log has the details.
    pub const INTERNAL: &str = "internal";
}

/// `google.rpc.Status`, in which gRPC's libraries look for the details of an error.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

#[must_use]
pub fn with_detail(code: Code, message: impl Into<String>, detail: &ErrorDetail) -> Status {
    let mut metadata = MetadataMap::new();
    let message = truncate(&message.into());
    let detail = ErrorDetail { field: truncate(&detail.field), expected: truncate(&detail.expected), ..detail.clone() };
    metadata.insert_bin(BinaryMetadataKey::from_static(DETAIL_KEY), MetadataValue::from_bytes(&detail.encode_to_vec()));

    let mut standard = rpc_status(code, &message, &detail);
    if standard.len() > MAX_DETAILS_BYTES {
        // Keep only the fields by which the caller decides what to do next.
        let brief = ErrorDetail { code: detail.code.clone(), not_done: detail.not_done, ..ErrorDetail::default() };
        standard = rpc_status(code, &message, &brief);
    }
    Status::with_details_and_metadata(code, message, standard.into(), metadata)
}

fn rpc_status(code: Code, message: &str, detail: &ErrorDetail) -> Vec<u8> {
    let type_url = "type.googleapis.com/hodei.v1.ErrorDetail".to_owned();
    let details = vec![prost_types::Any { type_url, value: detail.encode_to_vec() }];
    RpcStatus { code: code.into(), message: message.to_owned(), details }.encode_to_vec()
}

/// Truncates a string for a status. A status may quote input of any length, but must fit into HTTP headers.
fn truncate(text: &str) -> String {
    if text.len() <= MAX_STRING_BYTES {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(MAX_STRING_BYTES)])
}

/// The details of a status; `None` if it carries none.
pub fn detail(status: &Status) -> Option<ErrorDetail> {
    let bytes = status.metadata().get_bin(DETAIL_KEY)?.to_bytes().ok()?;
    ErrorDetail::decode(bytes).ok()
}

/// Converts a status to the error for a single request on a stream of requests.
#[must_use]
pub fn to_request_error(status: &Status) -> RequestError {
    RequestError { code: status.code().into(), message: status.message().to_owned(), detail: detail(status) }
}

/// The inverse of [`to_request_error`].
pub fn from_request_error(RequestError { code, message, detail }: RequestError) -> Status {
    match detail {
        Some(detail) => with_detail(Code::from(code), message, &detail),
        None => Status::new(Code::from(code), message),
    }
}

/// Whether the request had no effect and a retry would be rejected too.
pub fn is_permanent(status: &Status) -> bool {
    status.code() != Code::Unavailable && detail(status).is_some_and(|detail| detail.not_done)
}

/// Prefixes an error's field and message with `part`, which names the part of the request that caused it.
#[must_use]
pub fn with_prefix(part: &str, status: &Status) -> Status {
    let detail = detail(status).unwrap_or_default();
    if detail.field.is_empty() {
        with_detail(status.code(), format!("{part}: {}", status.message()), &detail)
    } else {
        let detail = ErrorDetail { field: format!("{part}.{}", detail.field), ..detail };
        with_detail(status.code(), format!("{part}.{}", status.message()), &detail)
    }
}

/// An error for a request that certainly had no effect. `code` is one of [`code`].
#[must_use]
pub fn refused(grpc: Code, code: &str, message: impl Into<String>) -> Status {
    with_detail(grpc, message, &ErrorDetail { code: code.into(), not_done: true, ..Default::default() })
}

/// [`code::NO_SPACE`] for a bundle that would not fit on this node even if all jobs were deleted. Unlike other
/// `NO_SPACE` errors, this one names a field.
#[must_use]
pub fn never_fits(message: String) -> Status {
    let code = code::NO_SPACE.into();
    let field = "bundle.size".into();
    with_detail(Code::Unavailable, message, &ErrorDetail { code, field, not_done: true, ..Default::default() })
}

/// Bad input. `field` is the path of the field, and `expected` what was expected there. Nothing was written.
#[must_use]
pub fn invalid(field: impl Into<String>, expected: impl Into<String>) -> Status {
    let field = field.into();
    let expected = expected.into();
    let message = format!("{field}: expected {expected}");
    let code = code::INVALID_ARGUMENT.into();
    with_detail(
        Code::InvalidArgument,
        message,
        &ErrorDetail { code, not_done: true, field, expected, ..Default::default() },
    )
}

/// The requested object does not exist. `code` is one of [`code`].
#[must_use]
pub fn not_found(code: &str, message: impl Into<String>) -> Status {
    refused(Code::NotFound, code, message)
}

/// A selector matches several jobs.
#[must_use]
pub fn ambiguous(message: impl Into<String>, candidates: Vec<String>) -> Status {
    let code = code::AMBIGUOUS.into();
    with_detail(Code::InvalidArgument, message, &ErrorDetail { code, not_done: true, candidates, ..Default::default() })
}

/// The caller is authenticated, but lacks permission.
#[must_use]
pub fn not_allowed(message: impl Into<String>) -> Status {
    refused(Code::PermissionDenied, code::NOT_ALLOWED, message)
}

/// The caller's identity is missing, belongs to another cluster, or is no longer valid.
#[must_use]
pub fn unauthenticated(message: impl Into<String>) -> Status {
    refused(Code::Unauthenticated, code::UNAUTHENTICATED, message)
}

/// The caller's certificate has expired by this node's clock. Another node's clock may differ.
#[must_use]
pub fn expired() -> Status {
    refused(Code::Unauthenticated, code::EXPIRED, "the certificate has expired")
}

/// The caller's identity was revoked or removed, or never belonged to this cluster.
#[must_use]
pub fn revoked(caller: Caller) -> Status {
    let message = format!("{caller} is unknown to this cluster, or was revoked");
    let code = if matches!(caller, Caller::Node(_)) { code::REMOVED } else { code::REVOKED };
    refused(Code::Unauthenticated, code, message)
}

/// The state does not permit the request. Repeating it does not help until something else changes.
#[must_use]
pub fn failed_precondition(message: impl Into<String>) -> Status {
    refused(Code::FailedPrecondition, code::REFUSED, message)
}

/// The requested events are no longer kept. The message names the position up to which they were compacted.
#[must_use]
pub fn compacted(compacted: &EventsCompacted) -> Status {
    refused(Code::OutOfRange, code::COMPACTED, compacted.to_string())
}

/// The client does not read its stream.
#[must_use]
pub fn too_slow(message: impl Into<String>) -> Status {
    refused(Code::ResourceExhausted, code::TOO_SLOW, message)
}

/// No majority or no leader could be reached before the deadline, and the request had no effect. The message begins
/// with `no quorum`.
#[must_use]
pub fn no_quorum(cause: impl std::fmt::Display) -> Status {
    refused(Code::Unavailable, code::NO_QUORUM, format!("no quorum: {cause}"))
}

/// This node cannot serve the request now, but another node may. The request had no effect.
#[must_use]
pub fn unavailable(message: impl Into<String>) -> Status {
    refused(Code::Unavailable, code::NOT_READY, message)
}

/// This node cannot reach the nodes that hold the requested output.
#[must_use]
pub fn output_unreachable(message: impl Into<String>) -> Status {
    refused(Code::Unavailable, code::OUTPUT_AWAY, message)
}

/// The request had an effect, but not the requested one.
#[must_use]
pub fn unintended_effect(message: impl Into<String>) -> Status {
    let detail = ErrorDetail { code: code::REFUSED.into(), not_done: false, ..Default::default() };
    with_detail(Code::FailedPrecondition, message, &detail)
}

/// The request may or may not have taken effect; repeating it with the same id is safe.
#[must_use]
pub fn outcome_unknown(cause: impl std::fmt::Display) -> Status {
    let detail = ErrorDetail { code: code::OUTCOME_UNKNOWN.into(), not_done: false, ..Default::default() };
    with_detail(Code::DeadlineExceeded, format!("outcome unknown: {cause}"), &detail)
}

/// A bug or a local fault. The cause is logged, and not sent to the caller.
#[must_use]
pub fn internal(what: impl std::fmt::Display) -> Status {
    tracing::error!(%what, "internal error while serving a request");
    let detail = ErrorDetail { code: code::INTERNAL.into(), not_done: false, ..Default::default() };
    with_detail(Code::Internal, "internal error; see the node's log", &detail)
}

/// The idempotency key was used before, for a job with other content.
#[must_use]
pub fn key_mismatch(key: &str, job: JobId) -> Status {
    let message =
        format!("idempotency_key {key:?}: used before, for job {job}, which was submitted with other content");
    let detail = ErrorDetail {
        code: code::PAYLOAD_MISMATCH.into(),
        not_done: true,
        field: "idempotency_key".into(),
        expected: "a new key, or the same content".into(),
        ..Default::default()
    };
    with_detail(Code::AlreadyExists, message, &detail)
}

/// The error for a command that the state refused.
#[must_use]
pub fn refusal(refusal: &Refusal) -> Status {
    use Refusal as R;
    let message = refusal.to_string();
    match refusal {
        R::Invalid { field, expected } => invalid(field.clone(), expected.clone()),
        R::CallerRevoked { caller } => revoked(*caller),
        R::NotAllowed { .. } | R::Forbidden { .. } => not_allowed(message),
        R::UnknownJob { .. } => not_found(code::UNKNOWN_JOB, message),
        R::UnknownWorker { .. } => not_found(code::UNKNOWN_WORKER, message),
        R::UnknownUser { .. } => not_found(code::UNKNOWN_USER, message),
        R::Unknown { object } => {
            // The first word of the object's description is its kind.
            let code = match object.split(' ').next() {
                Some("bundle") => code::UNKNOWN_BUNDLE,
                Some("CA") => code::UNKNOWN_CA,
                Some("limit") => code::UNKNOWN_LIMIT,
                Some("schedule") => code::UNKNOWN_SCHEDULE,
                Some("secret") => code::UNKNOWN_SECRET,
                Some("template") => code::UNKNOWN_TEMPLATE,
                _ => code::UNKNOWN_PROVIDER,
            };
            not_found(code, message)
        }
        R::UnknownPipeline { .. } => not_found(code::UNKNOWN_PIPELINE, message),
        R::UnknownKey { .. } => not_found(code::UNKNOWN_KEY, message),
        R::UnknownNode { .. } => not_found(code::UNKNOWN_NODE, message),
        R::PayloadMismatch { .. }
        | R::PipelineMismatch { .. }
        | R::KeyReused
        | R::JobRemoved { .. }
        | R::PipelineRemoved { .. } => refused(Code::AlreadyExists, code::PAYLOAD_MISMATCH, message),
        R::TokenUnknown | R::TokenExpired | R::TokenUsed | R::TokenRevoked | R::TokenRole | R::NonceReused => {
            refused(Code::PermissionDenied, code::TOKEN, message)
        }
        R::FeatureLevel { .. } => {
            let message = format!("{message}: install the release that the other nodes run");
            refused(Code::FailedPrecondition, code::FEATURE_LEVEL, message)
        }
        R::QueueFull { .. } => refused(Code::ResourceExhausted, code::REFUSED, message),
        R::WorkerBusy { .. } => {
            failed_precondition(format!("{message}; drain it first, or remove it anyway with --force"))
        }
        _ => failed_precondition(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_survive_the_metadata() {
        let status = invalid("resources.cpu_cores", "at most 1024");
        let detail = detail(&status).unwrap();
        assert_eq!((detail.field.as_str(), detail.not_done), ("resources.cpu_cores", true));
        assert_eq!(status.message(), "resources.cpu_cores: expected at most 1024");
    }

    #[test]
    fn an_error_on_a_stream_is_that_of_a_call() {
        for sent in [invalid("name", "shorter"), outcome_unknown("late"), Status::internal("transport")] {
            let received = from_request_error(to_request_error(&sent));
            assert_eq!((received.code(), received.message()), (sent.code(), sent.message()));
            assert_eq!(detail(&received), detail(&sent));
        }
    }

    #[test]
    fn details_also_come_in_the_standard_form() {
        let of = |status: &Status| {
            let standard = RpcStatus::decode(status.details()).unwrap();
            assert_eq!((standard.code, standard.message.as_str()), (status.code().into(), status.message()));
            assert_eq!(standard.details[0].type_url, "type.googleapis.com/hodei.v1.ErrorDetail");
            ErrorDetail::decode(standard.details[0].value.as_slice()).unwrap()
        };
        let status = invalid("resources.cpu_cores", "at most 1024");
        assert_eq!(Some(of(&status)), detail(&status));

        let long = invalid("x".repeat(5_000), "y".repeat(5_000));
        let brief = ErrorDetail { code: code::INVALID_ARGUMENT.into(), not_done: true, ..ErrorDetail::default() };
        assert_eq!(of(&long), brief);
        let headers = long.into_http::<()>();
        let bytes: usize = headers.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        assert!(bytes < 8 << 10, "{bytes} bytes of headers");
    }

    #[test]
    fn a_status_of_the_transport_has_no_details() {
        assert!(detail(&Status::unavailable("tcp connect error")).is_none());
    }
}
