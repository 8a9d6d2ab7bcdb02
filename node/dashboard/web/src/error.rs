//! Errors as JSON. Handlers return the same errors as for gRPC, and [`HttpError`] turns them into HTTP statuses.

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use hodei_api_types::{clock, error, json};
use hodei_proto::v1::ErrorDetail;
use serde::Serialize;
use tonic::{Code, Status};
use utoipa::ToSchema;
use uuid::Uuid;

/// The error code for a request over plain HTTP from another machine.
const NEEDS_TLS: &str = "https_required";

/// Why a request failed.
#[derive(Debug, Serialize, ToSchema)]
pub struct Error {
    /// The kind of failure: `VALIDATION_ERROR`, `NOT_FOUND`, `CONFLICT`, …
    #[schema(example = "VALIDATION_ERROR")]
    pub error: &'static str,
    /// A human-readable description of the failure.
    pub message: String,
    /// For bad input: which field is wrong, and how.
    pub details: Option<Details>,
    /// What the request was about: `job`, `execution`, `worker`, …
    pub resource: Option<&'static str>,
    /// The resource's id. After `OUTCOME_UNKNOWN`, look up this id to learn whether the request took effect.
    pub resource_id: Option<String>,
    /// When the request failed.
    pub timestamp: String,
    /// Identifies the request in the node's log.
    pub request_id: String,
    /// The code that gRPC clients get: `invalid_argument`, `no_quorum`, `unknown_job`, …
    pub code: String,
    /// Whether the request certainly had no effect.
    pub not_done: bool,
}

/// Which field is wrong, and how.
#[derive(Debug, Serialize, ToSchema)]
pub struct Details {
    /// The path of the field, the name of the parameter, or `body`.
    pub field: String,
    /// What was expected in the field.
    pub issue: String,
}

/// A response extension that holds the [`Error::code`] of a failed request.
#[derive(Clone, Debug)]
pub struct ErrorCode(pub String);

#[derive(Debug)]
pub struct HttpError(Box<Inner>);

#[derive(Debug)]
struct Inner {
    http: StatusCode,
    status: Status,
    resource: Option<(&'static str, String)>,
    /// The methods that the path supports, for the `Allow` header.
    methods: Vec<&'static str>,
}

impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        let http = match status.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::FailedPrecondition => StatusCode::CONFLICT,
            Code::OutOfRange => StatusCode::GONE,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable if error::detail(&status).is_some_and(|detail| detail.code == error::code::NO_SPACE) => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(Box::new(Inner { http, status, resource: None, methods: Vec::new() }))
    }
}

impl HttpError {
    /// Invalid input. `field` is the path of the offending field.
    pub fn invalid(field: impl Into<String>, expected: impl Into<String>) -> Self {
        error::invalid(field, expected).into()
    }

    /// The path supports only these methods.
    pub fn method_not_allowed(methods: Vec<&'static str>) -> Self {
        let mut failed = Self::invalid("method", methods.join(" or ")).with_status(StatusCode::METHOD_NOT_ALLOWED);
        failed.0.methods = methods;
        failed
    }

    /// The resource in the path does not exist.
    pub fn not_found(resource: &'static str, id: &str) -> Self {
        let code = match resource {
            "worker" => error::code::UNKNOWN_WORKER,
            "pipeline" => error::code::UNKNOWN_PIPELINE,
            "ca" => error::code::UNKNOWN_CA,
            "key" => error::code::UNKNOWN_KEY,
            "provider" | "pool" => error::code::UNKNOWN_PROVIDER,
            "execution" => error::code::UNKNOWN_ATTEMPT,
            _ => error::code::UNKNOWN_JOB,
        };
        Self::from(error::not_found(code, format!("no {resource} {id:?}"))).with_resource(resource, id)
    }

    /// The request came over plain HTTP from another machine.
    pub fn needs_tls() -> Self {
        let detail = ErrorDetail { code: NEEDS_TLS.to_owned(), not_done: true, ..ErrorDetail::default() };
        error::with_detail(
            Code::PermissionDenied,
            "use https: plain http serves only health probes to other machines",
            &detail,
        )
        .into()
    }

    /// Overrides the HTTP status, for statuses that have no gRPC equivalent.
    #[must_use]
    pub fn with_status(mut self, http: StatusCode) -> Self {
        self.0.http = http;
        self
    }

    /// The invalid field, if the error names one.
    pub fn field(&self) -> Option<String> {
        error::detail(&self.0.status).map(|detail| detail.field).filter(|field| !field.is_empty())
    }

    /// Records which resource the error is about.
    #[must_use]
    pub fn with_resource(mut self, resource: &'static str, id: impl Into<String>) -> Self {
        self.0.resource = Some((resource, id.into()));
        self
    }

    /// Turns this error into "outcome unknown". Use it if a request has succeeded but its result cannot be read: the
    /// original error would suggest that the request had no effect, and the client would repeat the request.
    #[must_use]
    pub fn into_outcome_unknown(self) -> Self {
        let message = format!("the request succeeded, but its result cannot be read now: {}", self.0.status.message());
        let detail = ErrorDetail { code: error::code::OUTCOME_UNKNOWN.into(), ..ErrorDetail::default() };
        let mut failed = Self::from(error::with_detail(Code::DeadlineExceeded, message, &detail));
        failed.0.resource = self.0.resource;
        failed
    }

    fn name(&self, code: &str) -> &'static str {
        match self.0.http {
            StatusCode::BAD_REQUEST => "VALIDATION_ERROR",
            StatusCode::UNAUTHORIZED => "UNAUTHENTICATED",
            StatusCode::FORBIDDEN if code == NEEDS_TLS => "HTTPS_REQUIRED",
            StatusCode::FORBIDDEN => "FORBIDDEN",
            StatusCode::NOT_FOUND => "NOT_FOUND",
            StatusCode::METHOD_NOT_ALLOWED => "METHOD_NOT_ALLOWED",
            StatusCode::CONFLICT => "CONFLICT",
            StatusCode::GONE => "GONE",
            StatusCode::PAYLOAD_TOO_LARGE => "PAYLOAD_TOO_LARGE",
            StatusCode::UNSUPPORTED_MEDIA_TYPE => "UNSUPPORTED_MEDIA_TYPE",
            StatusCode::RANGE_NOT_SATISFIABLE => "RANGE_NOT_SATISFIABLE",
            StatusCode::TOO_MANY_REQUESTS => "TOO_MANY_REQUESTS",
            StatusCode::SERVICE_UNAVAILABLE if code == error::code::NO_QUORUM => "NO_QUORUM",
            StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
            StatusCode::INSUFFICIENT_STORAGE => "INSUFFICIENT_STORAGE",
            StatusCode::GATEWAY_TIMEOUT => "OUTCOME_UNKNOWN",
            _ => "INTERNAL_ERROR",
        }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let detail = error::detail(&self.0.status).unwrap_or_default();
        let name = self.name(&detail.code);
        let http = self.0.http;
        let message = self.0.status.message().to_owned();
        let request_id = Uuid::now_v7().to_string();
        tracing::debug!(request_id, status = http.as_u16(), message, "request failed");

        let details = (!detail.field.is_empty())
            .then(|| Details { field: detail.field, issue: format!("expected {}", detail.expected) });
        let (resource, resource_id) = self.0.resource.unzip();
        let code = ErrorCode(detail.code.clone());
        let is_full = detail.code == error::code::CLUSTER_FULL;
        let body = Error {
            error: name,
            message,
            details,
            resource,
            resource_id,
            timestamp: json::time(clock::unix_seconds() * 1_000).unwrap_or_default(),
            request_id,
            code: detail.code,
            not_done: detail.not_done,
        };

        let mut response = (http, axum::Json(body)).into_response();
        response.extensions_mut().insert(code);
        if http == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if http == StatusCode::METHOD_NOT_ALLOWED {
            let methods = self.0.methods.join(", ").parse().expect("method names are valid in a header");
            response.headers_mut().insert(header::ALLOW, methods);
        }
        if http == StatusCode::SERVICE_UNAVAILABLE || is_full {
            let seconds = if is_full { 10 } else { 1 };
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_error_has_a_status_and_a_name() {
        for (status, http, name) in [
            (error::invalid("a", "b"), 400, "VALIDATION_ERROR"),
            (error::unauthenticated("x"), 401, "UNAUTHENTICATED"),
            (error::not_allowed("x"), 403, "FORBIDDEN"),
            (error::not_found(error::code::UNKNOWN_JOB, "x"), 404, "NOT_FOUND"),
            (error::failed_precondition("x"), 409, "CONFLICT"),
            (error::too_slow("x"), 429, "TOO_MANY_REQUESTS"),
            (error::no_quorum("x"), 503, "NO_QUORUM"),
            (error::outcome_unknown("x"), 504, "OUTCOME_UNKNOWN"),
            (Status::data_loss("x"), 500, "INTERNAL_ERROR"),
        ] {
            let code = error::detail(&status).unwrap_or_default().code;
            let failed = HttpError::from(status);
            assert_eq!((failed.0.http.as_u16(), failed.name(&code)), (http, name));
        }
    }

    #[tokio::test]
    async fn what_was_done_is_not_called_undone() {
        let failed = HttpError::from(error::no_quorum("x")).with_resource("job", "job_1").into_outcome_unknown();
        let response = failed.into_response();
        assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let body: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!((&body["error"], &body["resource_id"]), (&"OUTCOME_UNKNOWN".into(), &"job_1".into()));
        assert_eq!(body["not_done"], false);
    }

    #[test]
    fn a_client_is_told_when_to_come_back() {
        let after =
            |status: Status| HttpError::from(status).into_response().headers().get(header::RETRY_AFTER).cloned();
        let full = error::refused(Code::ResourceExhausted, error::code::CLUSTER_FULL, "x");
        assert_eq!(
            [after(full), after(error::no_quorum("x")), after(error::invalid("a", "b"))],
            [Some(10.into()), Some(1.into()), None]
        );
    }

    #[test]
    fn another_method_is_answered_with_those_that_there_are() {
        let response = HttpError::method_not_allowed(vec!["GET", "POST"]).into_response();
        assert_eq!(
            (response.status(), &response.headers()[header::ALLOW]),
            (StatusCode::METHOD_NOT_ALLOWED, &"GET, POST".parse().unwrap())
        );
    }
}
