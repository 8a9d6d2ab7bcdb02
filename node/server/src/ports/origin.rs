//! Prevents cross-site request forgery (CSRF) with the user's client certificate.

use hodei_web::error::HttpError;
use http::{HeaderMap, StatusCode, Uri, header};

use crate::error;

/// Refuses requests that a page of another site has made. A browser sends the user's certificate with them.
///
/// # Errors
/// The request is from another site.
pub fn check_origin(headers: &HeaderMap, uri: &Uri) -> Result<(), HttpError> {
    let text = |name| headers.get(name).and_then(|value: &http::HeaderValue| value.to_str().ok());
    let host = uri.authority().map(http::uri::Authority::as_str).or_else(|| text(header::HOST));
    let is_own = |origin: &str| origin.split_once("://").map(|(_, host)| host) == host;

    let from_elsewhere = headers.get(header::ORIGIN).is_some() && !text(header::ORIGIN).is_some_and(is_own);
    let cross_site = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    if from_elsewhere || cross_site {
        return Err(error::not_allowed("cross-origin request refused").into());
    }
    Ok(())
}

/// Refuses non-gRPC requests to the path of an RPC. A page of any site can post forms and plain text without a CORS
/// preflight.
///
/// # Errors
/// The request has another content type.
pub fn check_rpc(headers: &HeaderMap) -> Result<(), HttpError> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split([';', '+']).next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/grpc") {
        return Ok(());
    }
    Err(HttpError::invalid("Content-Type", "application/grpc").with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_other_sites_are_refused() {
        let asks = |headers: &[(&'static str, &str)], uri: &'static str| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            check_origin(&headers, &Uri::from_static(uri)).is_ok()
        };
        assert!(asks(&[("host", "a:1")], "/jobs"));
        assert!(asks(&[("host", "a:1"), ("origin", "https://a:1"), ("sec-fetch-site", "same-origin")], "/jobs"));
        assert!(asks(&[("origin", "https://a:1")], "https://a:1/jobs"));
        assert!(!asks(&[("host", "a:1"), ("origin", "https://b:1")], "/jobs"));
        assert!(!asks(&[("host", "a:1"), ("origin", "null")], "/jobs"));
        assert!(!asks(&[("host", "a:1"), ("sec-fetch-site", "cross-site")], "/jobs"));
    }

    #[test]
    fn only_clients_of_grpc_call_rpcs() {
        let is_rpc = |kind: &str| check_rpc(&HeaderMap::from_iter([(header::CONTENT_TYPE, kind.parse().unwrap())]));
        for kind in ["application/grpc", "application/grpc+proto", "application/grpc; charset=utf-8"] {
            assert!(is_rpc(kind).is_ok(), "{kind}");
        }
        for kind in ["", "text/plain", "application/json", "application/grpc-web", "application/grpc-web+proto"] {
            assert!(is_rpc(kind).is_err(), "{kind}");
        }
        assert!(check_rpc(&HeaderMap::new()).is_err());
    }
}
