//! The dashboard: static files that are embedded in the binary. They are public, and get all data from the API.

use axum::{
    Router,
    http::{HeaderName, header},
    response::IntoResponse,
    routing::get,
};

/// Path and content of each file, made by the build script from `node/page`.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

/// The page may load its own files and nothing else.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src 'self'; \
                      connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Whether a path is a file of the page.
#[must_use]
pub fn has(path: &str) -> bool {
    let name = path.strip_prefix('/').unwrap_or(path);
    name.is_empty() || FILES.iter().any(|(known, _)| *known == name)
}

/// Serves the files. `/` is `index.html`.
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(name, content)| {
        let router = router.route(&format!("/{name}"), get(async move || file(name, content)));
        if name == "index.html" { router.route("/", get(async move || file(name, content))) } else { router }
    })
}

fn file(name: &str, content: &'static [u8]) -> impl IntoResponse {
    let kind = match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "ico" => "image/x-icon",
        "png" => "image/png",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    };
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    (headers, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_for_browsers_are_served() {
        assert!(has("/") && has("/index.html"));
        assert!(!has("/tests/server.js") && !has("/package.json") && !has("/api/v1/jobs"));
        assert!(FILES.iter().all(|(name, _)| !name.contains("node_modules")));
        let looks_like_rpc = |name: &str| name.split_once('/').is_some_and(|(directory, _)| directory.contains('.'));
        assert!(!FILES.iter().any(|(name, _)| looks_like_rpc(name)));
    }
}
