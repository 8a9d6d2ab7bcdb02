//! The table of who may call which route of the HTTP API, beside [`super::table`] for RPCs. Nobody may call a route that
//! is not in the table. [`super::auth`] uses both tables in one check.

use hodei_state::{ids::Role, key::Scope};
use hodei_web::{error::Failed, page};
use http::{HeaderMap, Method, StatusCode, Uri, header};

use super::table::Access;
use crate::{error, http::BASE};

/// Who may use a route with this scope, if they show a certificate.
#[must_use]
pub fn access(scope: Scope) -> Access {
    match scope {
        Scope::Read | Scope::User => Access::Roles(&[Role::User, Role::Admin]),
        Scope::Admin => Access::Roles(&[Role::Admin]),
    }
}

/// A route of the API.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// `GET`, `POST`, …
    pub method: &'static str,
    /// The path below [`BASE`], with names in braces.
    pub path: &'static str,
    /// The least that a caller needs: `Read` to show something, `User` to submit and change jobs, `Admin` to change the
    /// cluster.
    pub scope: Scope,
    /// Whether the path also works without [`BASE`].
    short: bool,
}

const fn short(method: &'static str, path: &'static str, scope: Scope) -> Route {
    Route { method, path, scope, short: true }
}

const fn long(method: &'static str, path: &'static str, scope: Scope) -> Route {
    Route { method, path, scope, short: false }
}

/// All routes.
pub const TABLE: &[Route] = &[
    short("GET", "/pipelines", Scope::Read),
    short("POST", "/pipelines", Scope::User),
    short("GET", "/pipelines/{id}", Scope::Read),
    short("GET", "/jobs", Scope::Read),
    short("POST", "/jobs", Scope::User),
    short("GET", "/jobs/{id}", Scope::Read),
    short("POST", "/jobs/{id}/execute", Scope::User),
    short("POST", "/execute", Scope::User),
    short("GET", "/executions/{id}", Scope::Read),
    short("GET", "/executions/{id}/logs", Scope::Read),
    short("GET", "/executions/{id}/logs/stream", Scope::Read),
    short("POST", "/workers/register", Scope::Admin),
    short("POST", "/assign-job", Scope::User),
    long("POST", "/jobs/check", Scope::Read),
    long("POST", "/jobs/{id}/cancel", Scope::User),
    long("POST", "/jobs/{id}/retry", Scope::User),
    long("GET", "/jobs/{id}/explain", Scope::Read),
    long("GET", "/jobs/{id}/tasks", Scope::Read),
    long("POST", "/pipelines/run", Scope::User),
    long("POST", "/pipelines/check", Scope::Read),
    long("POST", "/pipelines/{id}/retry", Scope::User),
    long("POST", "/pipelines/{id}/cancel", Scope::User),
    long("GET", "/pipelines/{id}/jobs", Scope::Read),
    long("GET", "/jobs/{id}/logs/stream", Scope::Read),
    long("GET", "/executions/{id}/logs/lines", Scope::Read),
    long("GET", "/executions/{id}/logs/search", Scope::Read),
    long("GET", "/executions/{id}/logs/numbers", Scope::Read),
    long("POST", "/executions/{id}/logs/download", Scope::Read),
    long("GET", "/logs", Scope::Read),
    long("GET", "/workers", Scope::Read),
    long("GET", "/workers/{id}", Scope::Read),
    long("POST", "/workers/{id}/drain", Scope::Admin),
    long("POST", "/workers/{id}/undrain", Scope::Admin),
    long("GET", "/queue", Scope::Read),
    long("GET", "/cluster", Scope::Read),
    long("GET", "/events", Scope::Read),
    long("GET", "/events/stream", Scope::Read),
    long("GET", "/providers", Scope::Read),
    long("GET", "/providers/{name}", Scope::Read),
    long("PUT", "/providers/{name}", Scope::Admin),
    long("PATCH", "/providers/{name}", Scope::Admin),
    long("DELETE", "/providers/{name}", Scope::Admin),
    long("GET", "/pools", Scope::Read),
    long("PUT", "/pools/{name}", Scope::Admin),
    long("DELETE", "/pools/{name}", Scope::Admin),
    long("POST", "/jobs/{id}/priority", Scope::User),
    long("GET", "/limits", Scope::Read),
    long("PUT", "/limits/{name}", Scope::User),
    long("DELETE", "/limits/{name}", Scope::User),
    long("GET", "/schedules", Scope::Read),
    long("POST", "/schedules/test", Scope::Read),
    long("GET", "/schedules/{name}", Scope::Read),
    long("PUT", "/schedules/{name}", Scope::User),
    long("DELETE", "/schedules/{name}", Scope::User),
    long("POST", "/schedules/{name}/run", Scope::User),
    long("POST", "/schedules/{name}/pause", Scope::User),
    long("POST", "/schedules/{name}/resume", Scope::User),
    long("GET", "/templates", Scope::Read),
    long("GET", "/templates/{name}", Scope::Read),
    long("PUT", "/templates/{name}", Scope::User),
    long("DELETE", "/templates/{name}", Scope::User),
    long("GET", "/keys", Scope::Read),
    long("POST", "/keys", Scope::User),
    long("DELETE", "/keys/{id}", Scope::User),
    short("GET", "/metrics", Scope::Read),
    long("GET", "/metrics/stream", Scope::Read),
    long("GET", "/metrics/aggregated", Scope::Read),
    long("GET", "/metrics/series", Scope::Read),
    long("GET", "/openapi.json", Scope::Read),
];

/// Whether a path is that of an RPC: `/package.Service/Method`.
#[must_use]
pub fn is_rpc(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

/// What a caller needs for a request. `None`: the files of the page are for everybody.
///
/// # Errors
/// There is no such path, or not with this method.
pub fn scope(method: &Method, path: &str) -> Result<Option<Scope>, Failed> {
    Ok(find(method, path)?.map(|route| route.scope))
}

/// The route of a request. `None` for the files of the page.
///
/// # Errors
/// As [`scope`].
pub fn find(method: &Method, path: &str) -> Result<Option<&'static Route>, Failed> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    if page::has(path) && method == "GET" {
        return Ok(None);
    }
    let (below, is_long) = path.strip_prefix(BASE).map_or((path, false), |below| (below, true));
    let mut named: Vec<_> = TABLE.iter().filter(|route| (route.short || is_long) && fits(route.path, below)).collect();
    // `/jobs/check` is not a job with this id.
    if named.iter().any(|route| route.path == below) {
        named.retain(|route| route.path == below);
    }
    if let Some(route) = named.iter().find(|route| route.method == method) {
        return Ok(Some(route));
    }
    if named.is_empty() {
        return Err(error::not_found("unknown_path", format!("there is no {path}")).into());
    }
    Err(Failed::other_method(named.iter().map(|route| route.method).collect()))
}

/// The path of the route that a path belongs to, as it stands in the table.
#[must_use]
pub fn path(path: &str) -> Option<&'static str> {
    let (below, is_long) = path.strip_prefix(BASE).map_or((path, false), |below| (below, true));
    TABLE.iter().find(|route| (route.short || is_long) && fits(route.path, below)).map(|route| route.path)
}

/// Whether a path is one of a route. A name in braces stands for one part that is not empty.
fn fits(route: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    let same = route
        .split('/')
        .all(|wanted| parts.next().is_some_and(|part| part == wanted || (wanted.starts_with('{') && !part.is_empty())));
    same && parts.next().is_none()
}

/// Refuses requests that a page of another site has made. A browser sends the user's certificate with them.
///
/// # Errors
/// The request is from another site.
pub fn check_origin(headers: &HeaderMap, uri: &Uri) -> Result<(), Failed> {
    let text = |name| headers.get(name).and_then(|value: &http::HeaderValue| value.to_str().ok());
    let host = uri.authority().map(http::uri::Authority::as_str).or_else(|| text(header::HOST));
    let is_own = |origin: &str| origin.split_once("://").map(|(_, host)| host) == host;
    let from_elsewhere = headers.get(header::ORIGIN).is_some() && !text(header::ORIGIN).is_some_and(is_own);
    let cross_site = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    if from_elsewhere || cross_site {
        return Err(error::not_allowed("the request is from a page of another site").into());
    }
    Ok(())
}

/// Refuses requests to the path of an RPC that no client of gRPC has made. A page of any site can send forms and texts
/// without being asked first.
///
/// # Errors
/// The request has another content type.
pub fn check_rpc(headers: &HeaderMap) -> Result<(), Failed> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split([';', '+']).next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/grpc") {
        return Ok(());
    }
    Err(Failed::invalid("Content-Type", "application/grpc").with(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::http::openapi;

    #[test]
    fn the_table_has_exactly_the_routes_of_the_document() {
        let document = openapi::document();
        let paths = document["paths"].as_object().unwrap().iter();
        let described: BTreeSet<_> = paths
            .flat_map(|(path, methods)| {
                methods.as_object().unwrap().keys().map(move |method| format!("{} {path}", method.to_uppercase()))
            })
            .collect();
        let served = TABLE.iter().filter(|route| route.path != "/openapi.json");
        assert_eq!(described, served.map(|route| format!("{} {BASE}{}", route.method, route.path)).collect());
    }

    #[test]
    fn a_path_has_one_answer() {
        let ask =
            |method: &str, path: &str| scope(&method.parse().unwrap(), path).map_err(|error| format!("{error:?}"));
        assert_eq!(ask("GET", "/jobs/1"), Ok(Some(Scope::Read)));
        assert_eq!(ask("HEAD", "/api/v1/jobs/1"), Ok(Some(Scope::Read)));
        assert_eq!(ask("POST", "/api/v1/workers/1/drain"), Ok(Some(Scope::Admin)));
        assert_eq!(ask("GET", "/"), Ok(None));
        assert!(ask("DELETE", "/api/v1/jobs").unwrap_err().contains("GET or POST"));
        assert!(ask("GET", "/api/v1/jobs/check").unwrap_err().contains("expected POST"));
        for unknown in ["/workers", "/api/v1", "/api/v1/jobs/", "/api/v1/jobs/1/2", "/api/v1/nothing", "/api/v1jobs"] {
            assert!(ask("GET", unknown).unwrap_err().contains("there is no"), "{unknown}");
        }
    }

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
