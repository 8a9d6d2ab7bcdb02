//! Extracts the API key of a request: from `Authorization: Bearer KEY`, or from the posted form of a download, because
//! a browser cannot add that header to a form. A key is never in a URL, so it stays out of logs and browser histories.

use hodei_web::error::HttpError;
use http::{HeaderMap, Method, StatusCode, header};
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;

use crate::error;

/// The size limit for the form of a download, which contains only the key.
const MAX_FORM_BYTES: usize = 4_096;

/// The API key of a request, if any. This consumes the body of a download's form.
///
/// # Errors
/// The `Authorization` header is malformed, or the form is too long or does not arrive in time.
pub async fn extract_key(request: &mut http::Request<Body>, deadline: Instant) -> Result<Option<String>, HttpError> {
    if let Some(value) = request.headers().get(header::AUTHORIZATION) {
        let key = value.to_str().ok().and_then(key_in_header);
        let key = key.ok_or_else(|| error::unauthenticated("expected `Authorization: Bearer KEY`"))?;
        return Ok(Some(key.to_owned()));
    }

    let is_download = request.method() == Method::POST && request.uri().path().ends_with("/download");
    if !is_download || !is_form(request.headers()) {
        return Ok(None);
    }

    let body = std::mem::replace(request.body_mut(), Body::empty());
    let reading = axum::body::to_bytes(axum::body::Body::new(body), MAX_FORM_BYTES);
    let bytes =
        timeout_at(deadline, reading).await.map_err(|_| error::unavailable("the form did not arrive in time"))?;
    let too_long =
        || HttpError::invalid("body", "a form with the field `key`").with_status(StatusCode::PAYLOAD_TOO_LARGE);
    let bytes = bytes.map_err(|_| too_long())?;
    Ok(key_in_form(&bytes).map(str::to_owned))
}

fn key_in_header(value: &str) -> Option<&str> {
    let (scheme, key) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| key.trim())
}

fn is_form(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/x-www-form-urlencoded"))
}

/// The `key` field of a form. It needs no decoding, because keys have only URL-safe characters.
fn key_in_form(body: &[u8]) -> Option<&str> {
    let fields = std::str::from_utf8(body).ok()?.split('&');
    fields.filter_map(|field| field.strip_prefix("key=")).find(|key| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ask(path: &str, header: (&str, &str), body: &'static str) -> Result<Option<String>, u16> {
        let body = Body::new(axum::body::Body::from(body));
        let mut request = http::Request::post(path).header(header.0, header.1).body(body).unwrap();
        let found = extract_key(&mut request, Instant::now() + std::time::Duration::from_secs(5)).await;
        found.map_err(|failed| axum::response::IntoResponse::into_response(failed).status().as_u16())
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_in_the_header_or_in_the_form_of_a_download() {
        let key = Some("hodei-key-a".to_owned());
        assert_eq!(ask("/jobs", ("authorization", "Bearer hodei-key-a"), "").await, Ok(key.clone()));
        assert_eq!(ask("/jobs", ("authorization", "bearer  hodei-key-a "), "").await, Ok(key.clone()));
        assert_eq!(ask("/jobs", ("authorization", "Basic eA=="), "").await, Err(401));
        let form = ("content-type", "application/x-www-form-urlencoded");
        assert_eq!(ask("/jobs/x/files/download?path=a", form, "key=hodei-key-a").await, Ok(key.clone()));
        assert_eq!(ask("/executions/x/logs/download", form, "x=1&key=hodei-key-a").await, Ok(key));
        assert_eq!(ask("/executions/x/logs/download", form, "key=").await, Ok(None), "a certificate will do");
        assert_eq!(ask("/jobs", form, "key=hodei-key-a").await, Ok(None));
    }
}
