//! Walks all routes of the HTTP API with each kind of identity, each kind of API key, and with neither, through the
//! layer itself.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use hodei_client::pki::subject::Subject;
use hodei_common::certificate::Validity;
use hodei_state::ids::{UserId, WorkerId};
use http::StatusCode;

use super::*;
use crate::{operations::BASE, ports::anonymous::ConnectionActivity};

const OURS: ClusterId = ClusterId(1);
const USER: Caller = Caller::User(UserId(4));
const ADMIN: Caller = Caller::Admin(UserId(5));

/// Knows the keys `read`, `user` and `admin`, which have these scopes, and `revoked` and `expired`.
struct Known {
    caller_status: CallerStatus,
    /// Whether all keys have been revoked.
    revoked: Arc<AtomicBool>,
}

impl Registry for Known {
    fn is_key_replaced(&self, _: [u8; 32]) -> bool {
        false
    }

    fn view_losses(&self, _: Caller) -> u64 {
        0
    }

    fn cluster(&self) -> ClusterId {
        OURS
    }

    fn caller_status(&self, _: Caller) -> CallerStatus {
        self.caller_status
    }

    fn has_key(&self, _: Caller, _: [u8; 32]) -> bool {
        true
    }

    fn vouches_for(&self, _: &Chain) -> bool {
        false
    }

    fn servers(&self) -> String {
        String::new()
    }

    async fn refresh(&self, _: Instant) -> Result<(), Status> {
        Ok(())
    }

    async fn authenticate(&self, key: &str, _: Instant) -> Result<KeyIdentity, Status> {
        let scope: Scope = key.parse().map_err(|_| error::unauthenticated(format!("this API key is {key}")))?;
        Ok(KeyIdentity { key: KeyId(1), caller: ADMIN, scope })
    }

    fn check_key(&self, _: KeyId) -> Result<(), Status> {
        if self.revoked.load(Ordering::Relaxed) { Err(error::unauthenticated("revoked")) } else { Ok(()) }
    }
}

/// What a client shows.
#[derive(Clone, Copy, Debug)]
enum Shown {
    Nothing,
    Certificate(Caller),
    Key(&'static str),
}

/// Sends a request through the layer. The service behind it answers with `body`.
async fn send(known: Known, mut request: http::Request<Body>, shown: Shown, body: Body) -> http::Response<Body> {
    let body = Arc::new(Mutex::new(Some(body)));
    let inner = tower::service_fn(move |_| {
        let body = body.lock().unwrap().take().unwrap_or_else(Body::empty);
        async move { Ok::<_, !>(http::Response::new(body)) }
    });
    let certified = match shown {
        Shown::Certificate(caller) => {
            let dates = Validity { role: hodei_client::pki::subject::role(caller), not_before: 0, not_after: i64::MAX };
            Some(CertifiedIdentity { subject: Subject { cluster: OURS, caller }, key: [0; 32], dates })
        }
        Shown::Key(key) => {
            request.headers_mut().insert("authorization", format!("Bearer {key}").parse().unwrap());
            None
        }
        Shown::Nothing => None,
    };
    request.extensions_mut().insert(ConnInfo {
        certified,
        chain: [].into(),
        remote_ip: None,
        activity: ConnectionActivity::default(),
    });
    let origins = Origins::new(&["https://ci.example.com".to_owned()]);
    AuthLayer::new(Arc::new(known), origins, Log::new().0).layer(inner).call(request).await.unwrap()
}

fn known(caller_status: CallerStatus) -> Known {
    Known { caller_status, revoked: Arc::default() }
}

/// The status and the kind of body that a caller gets.
async fn ask(caller_status: CallerStatus, method: &str, path: &str, shown: Shown) -> (StatusCode, String) {
    let request = http::Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
    let response = send(known(caller_status), request, shown, Body::empty()).await;
    let kind = response.headers().get("content-type").map(|kind| kind.to_str().unwrap().to_owned());
    (response.status(), kind.unwrap_or_default())
}

#[tokio::test]
async fn each_route_is_for_those_who_have_its_scope() {
    for (route, operation) in operations::routes() {
        let path = format!("{BASE}{}", route.path.replace("{id}", "x").replace("{name}", "x"));
        let ask = async |shown| ask(CallerStatus::Active, route.method, &path, shown).await;
        let json = "application/json".to_owned();
        for nobody in [Shown::Nothing, Shown::Key("revoked"), Shown::Key("expired")] {
            assert_eq!(ask(nobody).await, (StatusCode::UNAUTHORIZED, json.clone()), "{route:?} {nobody:?}");
        }
        for other in [Caller::Node(2), Caller::Agent(WorkerId(3))] {
            assert_eq!(ask(Shown::Certificate(other)).await, (StatusCode::FORBIDDEN, json.clone()), "{route:?}");
        }
        for (shown, scope) in [
            (Shown::Certificate(USER), Scope::User),
            (Shown::Certificate(ADMIN), Scope::Admin),
            (Shown::Key("read"), Scope::Read),
            (Shown::Key("user"), Scope::User),
            (Shown::Key("admin"), Scope::Admin),
        ] {
            let expected = if scope >= operation.scope() { StatusCode::OK } else { StatusCode::FORBIDDEN };
            assert_eq!(ask(shown).await.0, expected, "{route:?} {shown:?}");
        }
    }
}

#[tokio::test]
async fn only_the_page_is_for_everybody() {
    assert_eq!(ask(CallerStatus::Active, "GET", "/", Shown::Nothing).await.0, StatusCode::OK);
    assert_eq!(ask(CallerStatus::Active, "POST", "/", Shown::Nothing).await.0, StatusCode::NOT_FOUND);
    let user = Shown::Certificate(USER);
    assert_eq!(ask(CallerStatus::Revoked, "GET", "/jobs", user).await.0, StatusCode::UNAUTHORIZED);
    assert_eq!(ask(CallerStatus::Active, "PUT", "/jobs", user).await.0, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn rpcs_take_no_api_key() {
    let path = "/hodei.v1.JobExecutionService/ListJobs";
    let request = http::Request::post(path).header("content-type", "application/grpc").body(Body::empty()).unwrap();
    let response = send(known(CallerStatus::Active), request, Shown::Key("admin"), Body::empty()).await;
    assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), tonic::Code::Unauthenticated);
}

#[tokio::test]
async fn browsers_call_no_rpc_with_the_user_s_certificate() {
    let ask = async |headers: &[(&str, &str)]| {
        let mut request = http::Request::post("/hodei.v1.JobExecutionService/QueueJob").header("host", "node:8080");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::empty()).unwrap();
        let response = send(known(CallerStatus::Active), request, Shown::Certificate(USER), Body::empty()).await;
        response.status().as_u16()
    };
    let grpc = ("content-type", "application/grpc");
    assert_eq!(ask(&[grpc]).await, 200);
    assert_eq!(ask(&[grpc, ("origin", "https://other.example.com")]).await, 403);
    assert_eq!(ask(&[("content-type", "text/plain"), ("sec-fetch-site", "cross-site")]).await, 403);
    assert_eq!(ask(&[("content-type", "text/plain")]).await, 415);
    assert_eq!(ask(&[]).await, 415);
}

#[tokio::test]
async fn pages_of_other_sites_need_a_key_and_a_named_origin() {
    let ask = async |origin: &str, shown| {
        let request = http::Request::get("/jobs").header("host", "node:8080").header("origin", origin);
        let response =
            send(known(CallerStatus::Active), request.body(Body::empty()).unwrap(), shown, Body::empty()).await;
        (response.status().as_u16(), response.headers().contains_key("access-control-allow-origin"))
    };
    let named = "https://ci.example.com";
    let other = "https://other.example.com";
    assert_eq!(ask(named, Shown::Key("read")).await, (200, true));
    assert_eq!(ask(other, Shown::Key("read")).await, (200, false), "the browser keeps the answer from the page");
    for origin in [named, other] {
        assert_eq!(ask(origin, Shown::Certificate(ADMIN)).await.0, 403, "{origin}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_open_stream_ends_with_its_key() {
    let endless = Body::new(axum::body::Body::from_stream(futures::stream::pending::<Result<bytes::Bytes, !>>()));
    let known = known(CallerStatus::Active);
    let revoked = known.revoked.clone();
    let request = http::Request::get("/api/v1/events/stream").body(Body::empty()).unwrap();
    let response = send(known, request, Shown::Key("read"), endless).await;
    assert_eq!(response.headers()[SCOPE_HEADER], "read");
    let mut reading = Box::pin(axum::body::to_bytes(axum::body::Body::new(response.into_body()), 1_000));
    assert!(time::timeout(Duration::from_secs(60), &mut reading).await.is_err(), "it stays open");
    revoked.store(true, Ordering::Relaxed);
    assert!(time::timeout(Duration::from_secs(10), reading).await.is_ok());
}
