//! A reverse proxy on loopback. It serves the dashboard's files itself, and forwards API requests to the cluster with
//! the user's identity, failing over between nodes.
//!
//! A request must carry the proxy's own key or an API key. An API key is forwarded to the node, which verifies it and
//! uses it instead of the user's certificate.

use std::{
    net::Ipv4Addr,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, request::Parts},
    response::{IntoResponse, Response},
};
use hodei_api_types::error;
use hodei_client::{
    Conn,
    net::{REQUEST_ID_KEY, SERVERS_KEY},
};
use hodei_common::sha256;
use hodei_proto::v1::ErrorDetail;
use hodei_web::MAX_REQUEST_BODY_BYTES;
use hodei_web::{error::HttpError, page};
use serde_json::Value;
use tokio::net::TcpListener;
use tonic::{Code, Status, metadata::MetadataMap};
use tower::{Service as _, ServiceExt as _};
use uuid::Uuid;

use crate::commands::same_user::SameUserListener;
use crate::{client::Client, exit::Failure};

/// The header that makes it safe to send a submission to a second node.
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The request headers that are forwarded to the nodes.
const FORWARDED_HEADERS: [&str; 9] = [
    "accept",
    "content-type",
    REQUEST_ID_KEY,
    IDEMPOTENCY_KEY,
    "if-none-match",
    "if-range",
    "last-event-id",
    "range",
    "user-agent",
];
/// The response headers that are removed, because they concern only the connection to the node.
const STRIPPED_HEADERS: [&str; 4] = ["connection", "transfer-encoding", "keep-alive", SERVERS_KEY];

pub struct Proxy {
    listener: TcpListener,
    url: String,
    shared: ProxyState,
}

#[derive(Clone)]
struct ProxyState {
    client: Arc<Client>,
    /// SHA-256 of the proxy's key. Comparing hashes keeps the timing from revealing the key.
    key_hash: [u8; 32],
}

impl Proxy {
    /// Listens on 127.0.0.1. Port 0 selects a free port.
    pub async fn open(client: Client, port: u16) -> Result<Self, Failure> {
        let fail = |error: std::io::Error| Failure::other(format!("cannot listen on 127.0.0.1:{port}: {error}"));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(fail)?;
        let port = listener.local_addr().map_err(fail)?.port();

        let key: String = rand::random::<[u8; 24]>().iter().map(|byte| format!("{byte:02x}")).collect();
        let url = format!("http://127.0.0.1:{port}/#key={key}");
        Ok(Self { listener, url, shared: ProxyState { client: Arc::new(client), key_hash: sha256(key.as_bytes()) } })
    }

    /// The dashboard's URL, including the key.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Serves until the listener fails.
    pub async fn serve(self) -> Failure {
        let router = Router::new().merge(page::router()).fallback(forward).with_state(self.shared);
        match axum::serve(SameUserListener(self.listener), router).await {
            Ok(()) => Failure::other("the dashboard server has stopped"),
            Err(error) => Failure::other(format!("cannot serve the dashboard: {error}")),
        }
    }
}

/// Forwards a request to the cluster, or rejects it if it carries no key.
async fn forward(State(shared): State<ProxyState>, request: Request) -> Result<Response, HttpError> {
    let (head, body) = request.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_REQUEST_BODY_BYTES).await.map_err(|_| {
        HttpError::invalid("body", "at most 1 MiB; upload larger files to a node directly")
            .with_status(StatusCode::PAYLOAD_TOO_LARGE)
    })?;

    let is_download = head.method == Method::POST && head.uri.path().ends_with("/download");
    let key_in_form = if is_download { form_key(&bytes) } else { None };
    let Some(presented_key) = key_in_form.or_else(|| bearer(&head.headers)) else {
        let message = "the key of this `hodei-node ui` or an API key is required, as `Authorization: Bearer KEY`";
        return Err(error::unauthenticated(message).into());
    };

    // Drop the body of a download, which holds only the key.
    let mut outgoing = UpstreamRequest::new(&head, if is_download { Bytes::new() } else { bytes.clone() });
    // Any key other than the proxy's own is an API key, which the node verifies.
    let is_proxy_key = sha256(presented_key.as_bytes()) == shared.key_hash;
    if !is_proxy_key {
        let authorization = format!("Bearer {presented_key}");
        let value = HeaderValue::from_str(&authorization).map_err(|_| error::unauthenticated("invalid API key"))?;
        outgoing.headers.insert(header::AUTHORIZATION, value);
    }

    let sent = shared.client.open(|conn| outgoing.clone().send(conn)).await;
    let mut response = sent.map_err(|failure| {
        let code = if failure.code == "unreachable" { error::code::NOT_READY } else { failure.code.as_str() };
        let detail = ErrorDetail { code: code.to_owned(), ..ErrorDetail::default() };
        HttpError::from(error::with_detail(Code::Unavailable, failure.message, &detail))
    })?;

    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        // The only 503 that `send` passes on means that this node cannot reach the nodes that store a job's output.
        // Switch servers, so that the dashboard's retry goes to another node.
        shared.client.next_server();
    }
    for name in STRIPPED_HEADERS {
        response.headers_mut().remove(name);
    }
    Ok(response)
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Extracts the key from a posted form. Downloads use a form, because browsers send no `Authorization` with them.
fn form_key(body: &[u8]) -> Option<&str> {
    std::str::from_utf8(body).ok()?.split('&').find_map(|field| field.strip_prefix("key="))
}

/// A request that can be sent to several nodes.
#[derive(Clone)]
struct UpstreamRequest {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
}

impl UpstreamRequest {
    fn new(head: &Parts, body: Bytes) -> Self {
        let forwarded = |name| Some((header::HeaderName::from_static(name), head.headers.get(name)?.clone()));
        let mut headers: HeaderMap = FORWARDED_HEADERS.into_iter().filter_map(forwarded).collect();

        // If the client identifies its tries, a new key or time would make each of them another request.
        let is_identified = headers.contains_key(IDEMPOTENCY_KEY) || headers.contains_key(REQUEST_ID_KEY);
        if head.method == Method::POST && !is_identified {
            let key = HeaderValue::from_str(&format!("ui-{}", Uuid::new_v4()));
            headers.insert(IDEMPOTENCY_KEY, key.expect("a UUID is ASCII"));
        }
        if !head.method.is_safe() && !headers.contains_key(REQUEST_ID_KEY) {
            let id = HeaderValue::from_str(&Uuid::new_v4().to_string());
            headers.insert(REQUEST_ID_KEY, id.expect("a UUID is ASCII"));
        }

        let path = head.uri.path_and_query().cloned().map_or_else(Uri::default, Uri::from);
        let uri = if is_identified { path } else { with_run_time(path, SystemTime::now()) };
        Self { method: head.method.clone(), uri, headers, body }
    }

    /// Sends the request to one node. A 503 response becomes an error, so that the client tries another node.
    async fn send(self, conn: Conn) -> Result<tonic::Response<Response>, Status> {
        let mut request = http::Request::new(tonic::body::Body::new(Body::from(self.body)));
        *request.method_mut() = self.method;
        *request.uri_mut() = self.uri;
        *request.headers_mut() = self.headers;

        let mut channel = conn.channel;
        let transport_error = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        let response = channel.ready().await.map_err(transport_error)?.call(request).await.map_err(transport_error)?;
        let mut response = response.map(Body::new);

        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            let (head, body) = response.into_parts();
            let bytes = axum::body::to_bytes(body, MAX_REQUEST_BODY_BYTES).await.unwrap_or_default();
            let error: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            // `OUTPUT_AWAY` means that this node works, but the nodes that store the job's output do not answer. Pass
            // that response on, so that the user sees which nodes are down.
            if error["code"] != error::code::OUTPUT_AWAY {
                return Err(unavailable(&error));
            }
            response = http::Response::from_parts(head, Body::from(bytes));
        }

        let metadata = MetadataMap::from_headers(response.headers().clone());
        Ok(tonic::Response::from_parts(metadata, response.into_response(), http::Extensions::new()))
    }
}

/// Gives a manual run of a schedule the time `now`, unless it has one. Nodes recognize a repeated run by its time.
fn with_run_time(path: Uri, now: SystemTime) -> Uri {
    let is_run = matches!(path.path().split('/').collect::<Vec<_>>()[..], ["", "api", "v1", "schedules", _, "run"]);
    let query = path.query().unwrap_or_default();
    if !is_run || query.split('&').any(|field| field.starts_with("at_ms=")) {
        return path;
    }

    let at_ms = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let separator = if query.is_empty() { "" } else { "&" };
    format!("{}?{query}{separator}at_ms={at_ms}", path.path()).parse().unwrap_or(path)
}

/// Converts the JSON body of a 503 response to a gRPC status.
fn unavailable(error: &Value) -> Status {
    let text = |field: &str| error[field].as_str().unwrap_or_default().to_owned();
    let detail = ErrorDetail { code: text("code"), not_done: error["not_done"] == true, ..ErrorDetail::default() };
    error::with_detail(Code::Unavailable, text("message"), &detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_only_what_it_needs() {
        let request = http::Request::post("http://127.0.0.1:1/api/v1/jobs?a=b")
            .header("authorization", "Bearer k")
            .header("origin", "http://127.0.0.1:1")
            .header("content-type", "application/json");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let outgoing = UpstreamRequest::new(&head, Bytes::new());
        assert_eq!(outgoing.uri, "/api/v1/jobs?a=b");
        let names: Vec<_> = outgoing.headers.keys().map(header::HeaderName::as_str).collect();
        assert_eq!(names, ["content-type", IDEMPOTENCY_KEY, REQUEST_ID_KEY]);
        assert_eq!((bearer(&head.headers), form_key(b"x=1&key=k")), (Some("k"), Some("k")));
    }

    #[test]
    fn a_request_with_an_id_gets_no_key_and_no_time() {
        let request = http::Request::post("/api/v1/schedules/a/run").header(REQUEST_ID_KEY, "1");
        let outgoing = UpstreamRequest::new(&request.body(()).unwrap().into_parts().0, Bytes::new());

        assert_eq!(outgoing.uri, "/api/v1/schedules/a/run");
        assert!(!outgoing.headers.contains_key(IDEMPOTENCY_KEY));
    }

    #[test]
    fn only_the_run_of_a_schedule_without_a_time_gets_one() {
        for (path, forwarded) in [
            ("/api/v1/schedules/a/run", "/api/v1/schedules/a/run?at_ms=0"),
            ("/api/v1/schedules/a/run?due=b", "/api/v1/schedules/a/run?due=b&at_ms=0"),
            ("/api/v1/schedules/a/run?at_ms=5", "/api/v1/schedules/a/run?at_ms=5"),
            ("/api/v1/schedules/run", "/api/v1/schedules/run"),
        ] {
            assert_eq!(with_run_time(Uri::from_static(path), UNIX_EPOCH), forwarded);
        }
    }
}
