//! CORS: lets web pages from the origins in `--http-allow-origin` use the API with a key. Browsers hide the responses
//! from the pages of all other sites.
//!
//! Such pages cannot use a client certificate: no answer has `Access-Control-Allow-Credentials`, and
//! [`super::origin::check_origin`] refuses their requests if these have no key.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use tonic::body::Body;

const ALLOWED_METHODS: HeaderValue = HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE");
const ALLOWED_HEADERS: HeaderValue = HeaderValue::from_static(
    "authorization, content-type, hodei-request-id, idempotency-key, last-event-id, range, if-range, if-none-match",
);
/// The response headers that the dashboard reads, besides those that CORS always exposes.
const EXPOSED_HEADERS: HeaderValue =
    HeaderValue::from_static("hodei-scope, hodei-caller, date, retry-after, etag, content-range, content-disposition");
/// How long a browser may cache a preflight response, in seconds.
const MAX_AGE: HeaderValue = HeaderValue::from_static("600");

/// The origins whose pages may use the API, such as `https://ci.example.com`.
#[derive(Clone, Debug, Default)]
pub struct Origins(Arc<[String]>);

impl Origins {
    pub fn new(named: &[String]) -> Self {
        Self(named.into())
    }

    /// The origin of a request, if its pages may use the API.
    pub fn allowed(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let origin = headers.get(header::ORIGIN)?;
        self.0.iter().any(|named| named.as_bytes() == origin.as_bytes()).then(|| origin.clone())
    }

    /// The response to a CORS preflight from an allowed origin; `None` for any other request.
    pub fn preflight(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let is_preflight = request.method() == Method::OPTIONS
            && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        let origin = self.allowed(request.headers()).filter(|_| is_preflight)?;

        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, MAX_AGE);
        allow_origin(headers, origin);
        Some(response)
    }
}

/// Lets pages from `origin` read a response.
pub fn allow_origin(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
    headers.append(header::VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_origins_may_ask() {
        let origins = Origins::new(&["https://ci.example.com".to_owned()]);
        let ask = |method: &str, origin: &str| {
            let request = Request::builder().method(method).uri("/api/v1/jobs").header("origin", origin);
            let request = request.header("access-control-request-method", "POST").body(Body::empty()).unwrap();
            origins.preflight(&request).map(|answer| answer.headers()["access-control-allow-origin"].clone())
        };
        assert_eq!(ask("OPTIONS", "https://ci.example.com").unwrap(), "https://ci.example.com");
        for other in ["https://ci.example.com.evil.example", "http://ci.example.com", "null"] {
            assert_eq!(ask("OPTIONS", other), None, "{other}");
        }
        assert_eq!(ask("POST", "https://ci.example.com"), None);
    }
}
