//! Extractors for query parameters and JSON bodies. They reject invalid input before anything is written, and name
//! the invalid field.

use std::time::Duration;

use axum::{
    body::Bytes,
    extract::{FromRequest, FromRequestParts, Query, Request},
    http::{HeaderMap, StatusCode, header, request::Parts},
    middleware::Next,
    response::Response,
};
use hodei_api_types::error;
use hodei_server::api::{Call, Services, request::claim::Fingerprint};
use hodei_state::ids::Caller;
use hodei_web::error::HttpError;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::timeout;
use uuid::Uuid;

pub const MAX_BODY_BYTES: usize = 1 << 20;
/// The time limit for receiving a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A request that repeats this header's value returns the result of the first request.
const IDEMPOTENCY_KEY: &str = "idempotency-key";
const REQUEST_ID: &str = "hodei-request-id";

/// Gives a change that has a request id or an idempotency key its [`Fingerprint`]. An upload needs none, because its
/// content is its name.
pub async fn add_fingerprint(request: Request, next: Next) -> Result<Response, HttpError> {
    let has_id = [IDEMPOTENCY_KEY, REQUEST_ID].into_iter().any(|name| request.headers().contains_key(name));
    if !has_id || request.method().is_safe() || request.uri().path() == "/bundles" {
        return Ok(next.run(request).await);
    }

    let (mut head, body) = request.into_parts();
    let body = read_body(Request::new(body)).await?;

    // A client may write the same object differently in each try.
    let mut content = serde_json::from_slice(&body).unwrap_or_else(|_| Value::Object(Map::new()));
    content.sort_all_objects();
    let target = head.uri.path_and_query().map_or("", |target| target.as_str());
    let fingerprint = Fingerprint::new(&format!("{} {target}", head.method), content.to_string().as_bytes());

    head.extensions.insert(fingerprint);
    Ok(next.run(Request::from_parts(head, body.into())).await)
}

/// The value of the header `Idempotency-Key`.
///
/// # Errors
/// The value is empty or not printable ASCII.
pub fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, HttpError> {
    let Some(value) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    let text = value.to_str().ok().filter(|text| !text.is_empty());
    text.map(|text| Some(text.to_owned()))
        .ok_or_else(|| HttpError::invalid("Idempotency-Key", "1 to 128 bytes without control characters"))
}

/// The key that identifies the tries of a request that creates something: `Idempotency-Key`, or else
/// [`key_of_request`].
pub fn creation_key(call: Call, headers: &HeaderMap) -> Result<Option<String>, HttpError> {
    Ok(idempotency_key(headers)?.or_else(|| key_of_request(call)))
}

/// The id of what a request starts or retries. All tries with one [`creation_key`] get the same id.
///
/// # Errors
/// The idempotency key was used for another request, no quorum.
pub async fn claimed_id(
    api: &Services,
    call: Call,
    headers: &HeaderMap,
    request_kind: &str,
) -> Result<String, HttpError> {
    if let Some(key) = idempotency_key(headers)? {
        api.claim(call, &key).await?;
    }
    let key = creation_key(call, headers)?;
    Ok(key.map_or_else(Uuid::now_v7, |key| idempotent_id(request_kind, call.caller, &key)).to_string())
}

/// An idempotency key that is derived from `Hodei-Request-Id`.
pub fn key_of_request(call: Call) -> Option<String> {
    call.request_id().map(|id| format!("request-{:032x}", id.0))
}

/// Derives a request id from an idempotency key, so that a repeated request gets the same id. The core rejects the
/// reuse of an id for another job.
pub fn idempotent_id(request_kind: &str, caller: Caller, key: &str) -> Uuid {
    let digest = Sha256::digest(format!("{request_kind}\0{caller}\0{key}"));
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest[..16]);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// Parses a timestamp into Unix milliseconds.
///
/// # Errors
/// It is not in RFC 3339.
pub fn parse_time(field: &str, text: &str) -> Result<i64, HttpError> {
    let bad = || HttpError::invalid(field, "a time such as 2026-01-31T12:00:00Z");
    let at = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| bad())?;
    i64::try_from(at.unix_timestamp_nanos() / 1_000_000).map_err(|_| bad())
}

/// The query parameters. Unknown ones are errors if `T` denies unknown fields.
pub struct Params<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        match Query::<T>::try_from_uri(&parts.uri) {
            Ok(Query(params)) => Ok(Self(params)),
            Err(rejection) => {
                // axum's message ends with `query string: FIELD: PROBLEM`, in which the field is optional.
                let text = rejection.body_text();
                let problem = text.rsplit_once("query string: ").map_or(text.as_str(), |(_, problem)| problem);
                let (field, problem) = match problem.split_once(": ") {
                    Some((field, problem)) if !field.contains(' ') => (field, problem),
                    _ => ("", problem),
                };
                Err(field_error(field, problem, "query"))
            }
        }
    }
}

/// The JSON body. An empty body is an object without fields.
pub struct Body<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        let is_json = is_json(request.headers());
        let bytes = read_body(request).await?;

        if bytes.is_empty() {
            return parse(b"{}").map(Self);
        }
        if !is_json {
            let wrong = HttpError::invalid("Content-Type", "application/json");
            return Err(wrong.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        parse(&bytes).map(Self)
    }
}

/// The JSON body of a route that was released without one. Such a route has accepted any body and any content type, so
/// a body that does not begin like an object counts as empty.
pub struct OptionalBody<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for OptionalBody<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        let bytes = read_body(request).await?;
        let object: &[u8] = if bytes.trim_ascii_start().starts_with(b"{") { &bytes } else { b"{}" };
        parse(object).map(Self)
    }
}

async fn read_body(request: Request) -> Result<Bytes, HttpError> {
    timeout(BODY_TIMEOUT, axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES))
        .await
        .map_err(|_| error::unavailable("the body did not arrive in time"))?
        .map_err(|_| HttpError::invalid("body", "at most 1 MiB").with_status(StatusCode::PAYLOAD_TOO_LARGE))
}

/// The JSON body of a PUT. Read-only fields are ignored, so a client can send back an object as GET has returned it.
pub struct Object<T>(pub T);

/// The writable fields of an object.
pub trait Writable: DeserializeOwned {
    /// The fields that GET returns and PUT ignores. They include the name, which PUT takes from the path.
    const READ_ONLY: &[&str];
}

impl<S: Sync, T: Writable> FromRequest<S> for Object<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &S) -> Result<Self, HttpError> {
        let Body::<Map<String, Value>>(mut fields) = Body::from_request(request, state).await?;
        fields.retain(|name, _| !T::READ_ONLY.contains(&name.as_str()));
        parse(Value::Object(fields).to_string().as_bytes()).map(Self)
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
}

/// Parses exactly one JSON object.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, HttpError> {
    if bytes.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err(HttpError::invalid("body", "a JSON object"));
    }

    let mut json = serde_json::Deserializer::from_slice(bytes);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let problem = error.inner().to_string();
        if !error.inner().is_data() {
            return HttpError::invalid("body", format!("a JSON object: {problem}"));
        }
        let at = format!(" at line {} column {}", error.inner().line(), error.inner().column());
        let path = error.path().to_string();
        field_error(if path == "." { "" } else { &path }, problem.strip_suffix(&at).unwrap_or(&problem), "body")
    })?;

    json.end().map_err(|error| HttpError::invalid("body", format!("one JSON object: {error}")))?;
    Ok(value)
}

/// Turns serde's message into an error that names the invalid field, or `input_name` if no single field is at fault.
fn field_error(path: &str, problem: &str, input_name: &str) -> HttpError {
    let quoted_field = ["unknown field `", "missing field `", "duplicate field `"]
        .iter()
        .find_map(|prefix| problem.strip_prefix(prefix)?.split('`').next());
    let field = match quoted_field {
        Some(name) if path.rsplit('.').next() != Some(name) && !path.is_empty() => format!("{path}.{name}"),
        Some(name) => if path.is_empty() { name } else { path }.to_owned(),
        None if path.is_empty() => input_name.to_owned(),
        None => path.to_owned(),
    };

    let expected = match problem.split_once("expected ") {
        Some((_, expected)) => expected.to_owned(),
        None if problem.starts_with("missing") => "a value".to_owned(),
        None if problem.starts_with("duplicate") => "the field once".to_owned(),
        None if problem.starts_with("unknown field") => "no such field".to_owned(),
        None => format!("another value: {problem}"),
    };
    HttpError::invalid(field, expected)
}

/// Distinguishes a null field (`Some(None)`) from an absent one (`None`).
pub fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use hodei_api_types::jobfile::JobFile;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct ExampleQuery {
        #[serde(rename = "spec")]
        _spec: JobFile,
    }

    #[test]
    fn a_time_is_in_rfc_3339() {
        assert_eq!(parse_time("a", "1970-01-01T01:00:01+01:00").unwrap(), 1_000);
        assert!(parse_time("a", "yesterday").is_err());
    }

    #[test]
    fn the_wrong_field_is_named() {
        for (text, expected) in [
            (r#"{"spec": {}, "x": 1}"#, "x: expected `spec`"),
            (r#"{"spec": {"resources": {"gpus": 1}}}"#, "spec.resources.gpus: expected one of `cpu_cores`"),
            (r#"{"spec": {"priority": "high"}}"#, "spec.priority: expected i32"),
            (r#"{}"#, "spec: expected a value"),
            (r#"{"spec": {}} {}"#, "body: expected one JSON object"),
            (r#"{"spec": "#, "body: expected a JSON object"),
            ("[]", "body: expected a JSON object"),
        ] {
            let failed = format!("{:?}", parse::<ExampleQuery>(text.as_bytes()).unwrap_err());
            assert!(failed.contains(expected), "{text}: {failed}");
        }
    }
}
