//! The document, and requests to a node in this process.

mod access;
mod alerts;
mod audit;
mod cas;
mod checkpoints;
mod files;
mod history;
mod keys;
mod limits;
mod metrics;
mod output;
mod pipelines;
mod providers;
mod repeats;
mod round_trip;
mod scheduler;
mod schedules;
mod secret_links;
mod secrets_key;
mod small_files;
mod teams;
mod updates;
mod wait;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension, Router,
    body::Body,
    http::{Request, StatusCode, header},
};
use hodei_client::pki::address_book::AddressBook;
use hodei_raft::Handle;
use hodei_server::{
    api::{
        self,
        cluster::{Cluster, NodeParts},
        fleet::providers::Providers,
        security::keys::Keys,
    },
    backup::Backups,
    config::FinalizeAfter,
    data_dir::DataDir,
    doctor::Doctor,
    members::{
        peers::{
            Peers,
            hello::{LocalNode, inbox},
        },
        upgrade::{Announcer, Finalizer},
    },
    metrics::{Metrics, of_node::Sources},
    operations::{self, BASE},
    pki::{ca_tracker::CaTracker, credentials::Credentials},
    ports::auth::Peer,
    provisioning::Inspector,
    startup::{
        prepare,
        work::{self, Work},
    },
};
use hodei_state::{FEATURE_LEVEL, access::CONFINEMENT_LEVEL, command::Command, ids::Caller, key::Scope};
use hodei_test_support::fixture::{ADMIN, WORKER, founding};
use serde_json::{Value, json};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::{Api, openapi, router};

#[test]
fn the_published_document_is_this_one() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, openapi::text()).unwrap();
    }
    let published = fs::read_to_string(&path).unwrap_or_default();
    assert!(published == openapi::text(), "update it: UPDATE_GOLDENFILES=1 cargo test --workspace --lib");
}

#[test]
fn the_table_has_exactly_the_routes_of_the_document() {
    let document = openapi::document();
    let paths = document["paths"].as_object().unwrap().iter();
    let described: BTreeSet<_> = paths
        .flat_map(|(path, methods)| {
            methods.as_object().unwrap().keys().map(move |method| format!("{} {path}", method.to_uppercase()))
        })
        .collect();
    let served = operations::routes().map(|(route, _)| route).filter(|route| route.path != "/openapi.json");
    assert_eq!(described, served.map(|route| format!("{} {BASE}{}", route.method, route.path)).collect());
}

/// A cluster of one node with a worker that is not connected, and an administrator who calls.
struct Node {
    api: Api,
    router: Router,
    handle: Handle,
    work: Work,
    metrics: Arc<Metrics>,
    dir: tempfile::TempDir,
}

/// The routes for an administrator, or for a narrower key of one.
fn as_admin(api: &Api, scope: Scope) -> Router {
    router(api.clone()).layer(Extension(scope)).layer(Extension(Peer { caller: Caller::Admin(ADMIN), key: [0; 32] }))
}

impl Node {
    async fn start() -> Self {
        Self::with_worker_labels(BTreeMap::new()).await
    }

    /// A cluster that has not been finalized to the level that ends shared rights.
    async fn with_shared_rights() -> Self {
        Self::at_level(CONFINEMENT_LEVEL - 1, BTreeMap::new()).await
    }

    async fn with_worker_labels(labels: BTreeMap<String, String>) -> Self {
        Self::at_level(FEATURE_LEVEL, labels).await
    }

    async fn at_level(level: u32, labels: BTreeMap<String, String>) -> Self {
        hodei_client::install_crypto();
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(root.path()).unwrap());
        let identity = prepare::found_cluster(&dir).unwrap();
        let credentials = Credentials::load(&dir, &identity, None).unwrap();
        let tls = watch::channel(Arc::new(credentials.client_config().unwrap())).1;
        let peers = Arc::new(Peers::new(1, tls, AddressBook::default(), Duration::from_secs(1)));
        let config = hodei_raft::Config::new(1, identity.cluster_id, root.path().to_owned());
        let handle = hodei_raft::start(config, peers.clone()).await.unwrap();
        handle.initialize().await.unwrap();
        for mut envelope in founding() {
            match &mut envelope.command {
                Command::Init(init) => init.feature_level = level,
                Command::UseToken(used) => used.feature_level = level,
                Command::OpenSession(open) => open.info.labels.clone_from(&labels),
                _ => {}
            }
            handle.propose(envelope, Instant::now() + Duration::from_secs(20)).await.unwrap();
        }
        let key_ring = credentials.key_ring.clone();
        let stop = CancellationToken::new();
        let work =
            work::start(handle.clone(), peers.clone(), root.path(), key_ring, Arc::default(), None, stop).unwrap();
        let own = Arc::new(Announcer::start(&dir, &identity, "127.0.0.1:1", 0, FinalizeAfter::Never).unwrap());
        let myself = Arc::new(LocalNode {
            cluster: identity.cluster_id,
            founding: credentials.key_ring.founding(),
            node: 1,
            announcer: own,
        });
        let finalizer = Finalizer { myself: myself.clone(), handle: handle.clone(), peers: peers.clone(), dir };
        let ca_tracker = CaTracker::new(handle.clone(), &credentials);
        let background = work.peer.background.clone();
        let backups = Backups::new(
            handle.clone(),
            identity.cluster_id,
            finalizer.dir.clone(),
            ca_tracker.clone(),
            None,
            background,
        );
        let backups = Arc::new(backups);
        let doctor = Arc::new(Doctor::new(
            finalizer.clone(),
            backups.clone(),
            ca_tracker.clone(),
            None,
            work.peer.hub.clone(),
            None,
        ));
        let sources = Sources {
            handle: handle.clone(),
            warnings: peers.warnings.clone(),
            dir: root.path().to_owned(),
            cas: ca_tracker.clone(),
            doctor: doctor.clone(),
        };
        let metrics = Arc::new(Metrics::new(sources, work.peer.leader.clone()));
        let background = work.peer.background.clone();
        let key_ring = credentials.key_ring.clone();
        let engines = root.path().join("providers");
        let inspector =
            Inspector::new(handle.clone(), peers.clone(), identity.cluster_id, key_ring, work.sources.clone(), engines);
        let all_metrics = api::metrics::Metrics::new(metrics.clone(), handle.clone(), peers.clone(), background);
        let api = Arc::new(api::Services {
            cluster: Arc::new(Cluster::new(
                finalizer,
                &credentials,
                ca_tracker.clone(),
                NodeParts {
                    census: work.peer.census.clone(),
                    backups,
                    doctor,
                    metrics: metrics.clone(),
                    settings: String::new(),
                },
                CancellationToken::new(),
            )),
            audit: api::security::audit::Audit::new(handle.clone(), peers.clone(), root.path().join("audit")),
            secrets_keys: api::security::secrets_key::SecretsKeys::new(handle.clone(), credentials.key_ring.clone()),
            files: work.files.clone(),
            jobs: work.jobs.clone(),
            cas: api::security::cas::Cas::new(
                handle.clone(),
                identity.cluster_id,
                ca_tracker.clone(),
                credentials.key_ring.clone(),
            ),
            limits: api::scheduling::limits::Limits::new(handle.clone()),
            schedules: api::workflows::schedules::Schedules::new(handle.clone(), work.pipelines.clone()),
            templates: api::workflows::templates::Templates::new(handle.clone()),
            keys: Keys::new(handle.clone()),
            logs: work.logs.clone(),
            pipelines: work.pipelines.clone(),
            metrics: all_metrics,
            providers: Providers::new(work.files.clone(), inspector.clone()),
            peer: api::peer::Peer::new(
                myself,
                handle.clone(),
                peers,
                inbox().0,
                work.peer.clone(),
                metrics.clone(),
                inspector,
            ),
            secrets: api::security::secrets::Secrets::new(
                handle.clone(),
                credentials.key_ring.clone(),
                work.sources.clone(),
            ),
            terminals: work.peer.terminals.clone(),
            scheduler: work.scheduler.clone(),
            workers: work.workers.clone(),
        });
        let router = as_admin(&api, Scope::Admin);
        Self { api, router, handle, work, metrics, dir: root }
    }

    async fn send(&self, request: Request<Body>) -> (StatusCode, Value) {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let status = response.status();
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        (status, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    async fn get(&self, path: &str) -> (StatusCode, Value) {
        self.send(Request::get(path).body(Body::empty()).unwrap()).await
    }

    async fn post(&self, path: &str, key: &str, body: &Value) -> (StatusCode, Value) {
        let mut request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
        if !key.is_empty() {
            request = request.header("Idempotency-Key", key);
        }
        self.send(request.body(Body::from(body.to_string())).unwrap()).await
    }

    async fn jobs(&self, query: &str) -> Vec<Value> {
        let (status, page) = self.get(&format!("/api/v1/jobs?{query}")).await;
        assert_eq!(status, 200, "{page}");
        page["items"].as_array().unwrap().clone()
    }

    async fn stop(self) {
        self.work.shutdown().await;
        self.handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_submitted_once_and_listed_in_pages() {
    let node = Node::start().await;
    let job = json!({"command": "make", "name": "build", "labels": {"team": "x"}, "spec": {"priority": 3}});
    let (status, first) = node.post("/api/v1/jobs", "k", &job).await;
    assert_eq!((status.as_u16(), &first["status"], &first["priority"]), (201, &json!("PENDING"), &json!(3)), "{first}");
    assert_eq!(first["spec"]["command"]["script"]["content"], "make");
    let (status, again) = node.post("/jobs", "k", &job).await;
    assert_eq!((status.as_u16(), &again["id"]), (201, &first["id"]), "the short path is the same route");
    let (status, other) = node.post("/jobs", "k", &json!({"command": "false"})).await;
    assert_eq!((status.as_u16(), &other["error"]), (409, &json!("CONFLICT")), "{other}");

    for name in ["test", "lint"] {
        assert_eq!(node.post("/jobs", "", &json!({"command": ":", "name": name})).await.0, 201);
    }
    let (_, page) = node.get("/api/v1/jobs?limit=2").await;
    let names =
        |page: &Value| page["items"].as_array().unwrap().iter().map(|job| job["name"].clone()).collect::<Vec<_>>();
    assert_eq!(names(&page), ["lint", "test"]);
    node.post("/jobs", "", &json!({"command": ":", "name": "ship"})).await;
    let (_, page) = node.get(&format!("/api/v1/jobs?limit=2&cursor={}", page["next_cursor"].as_str().unwrap())).await;
    assert_eq!((names(&page), &page["next_cursor"]), (vec![json!("build")], &Value::Null), "new jobs shift nothing");

    for (query, count) in [
        ("name=build", 1),
        ("label=team=x", 1),
        ("label=team=y", 0),
        ("status=PENDING", 4),
        ("status=RUNNING,COMPLETED", 0),
        ("since=2020-01-01T00:00:00Z", 4),
        ("until=2020-01-01T00:00:00Z", 0),
        (&format!("worker=worker_{WORKER}"), 0),
        (&format!("worker={}", &WORKER.to_string()[28..]), 0),
    ] {
        assert_eq!(node.jobs(query).await.len(), count, "{query}");
    }

    let path = format!("/api/v1/jobs/{}", first["id"].as_str().unwrap());
    let (status, retried) = node.post(&format!("{path}/retry"), "r", &json!({})).await;
    assert_eq!((status.as_u16(), &retried["resource_id"]), (409, &first["id"]), "it has not ended: {retried}");
    let (_, cancelled) = node.post(&format!("{path}/cancel"), "", &json!({"reason": "no need"})).await;
    assert_eq!((&cancelled["status"], &cancelled["reason"]["message"]), (&json!("CANCELLED"), &json!("no need")));
    let (status, retried) = node.post(&format!("{path}/retry"), "r", &json!({})).await;
    assert_eq!((status.as_u16(), &retried["retry_of"]), (201, &first["id"]), "{retried}");
    assert_eq!(node.post(&format!("{path}/retry"), "r", &json!({})).await.1["id"], retried["id"]);
    let (_, explained) = node.get(&format!("/api/v1/jobs/{}/explain", retried["id"].as_str().unwrap())).await;
    assert_eq!((&explained["job_id"], &explained["standing"]), (&retried["id"], &json!("pending")), "{explained}");
    let (_, events) = node.get("/api/v1/events?kind=job&limit=1").await;
    assert_eq!(events["items"][0]["job_id"], retried["id"], "newest first: {events}");
    let (_, events) = node.get("/api/v1/events?job=ship").await;
    assert_eq!(events["items"].as_array().unwrap().len(), 1, "a filter takes a name: {events}");
    let (_, larger) = node.post(&format!("{path}/retry"), "larger", &json!({"memory_mb": 8_192})).await;
    assert_eq!((&larger["retry_of"], &larger["spec"]["resources"]["memory_mb"]), (&first["id"], &json!(8_192)));
    let file = json!({"file": "name = \"toml\"\n[command.shell]\ncmd = \"true\""});
    assert_eq!(node.post("/jobs", "", &file).await.1["name"], "toml");
    let bad = node.post("/api/v1/jobs/check", "", &json!({"file": "timout: 1m"})).await.1;
    assert_eq!(bad["details"]["field"], "file.timout", "{bad}");
    for query in ["jobs?worker=nowhere", "workers?worker=nowhere", "jobs?pipeline=none", "events?job=none"] {
        let field = query.split(['?', '=']).nth(1).unwrap();
        assert_eq!(node.get(&format!("/api/v1/{query}")).await.1["details"]["field"], field);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_is_named_and_writes_nothing() {
    let node = Node::start().await;
    let before = node.handle.status().applied;
    for (path, body, field) in [
        ("/jobs", json!({"comand": "x"}), "comand"),
        ("/jobs", json!({"command": 1}), "command"),
        ("/jobs", json!({}), "command"),
        ("/jobs", json!({"command": "x", "name": "n".repeat(129)}), "name"),
        ("/jobs", json!({"spec": {"resources": {"cpu_cores": "many"}}}), "spec.resources.cpu_cores"),
        ("/jobs", json!({"spec": {"timeout": "0s"}}), "spec.timeout"),
        ("/jobs", json!([]), "body"),
        ("/api/v1/jobs/check", json!({"command": "x", "environment": {"A=B": ""}}), "environment"),
        ("/execute", json!({"environment": {}}), "command"),
    ] {
        let (status, error) = node.post(path, "", &body).await;
        assert_eq!((status.as_u16(), &error["error"]), (400, &json!("VALIDATION_ERROR")), "{body}: {error}");
        assert_eq!(error["details"]["field"], field, "{error}");
        assert!(error["details"]["issue"].as_str().unwrap().starts_with("expected "), "{error}");
    }
    for (query, field) in [
        ("jobs?colour=red", "colour"),
        ("jobs?limit=many", "limit"),
        ("jobs?limit=0", "limit"),
        ("jobs?cursor=x", "cursor"),
        ("jobs?status=Succeeded", "status"),
        ("jobs?since=yesterday", "since"),
        ("events?kind=weather", "kind"),
        ("events?cursor=1", "cursor"),
        ("workers?cursor=x", "cursor"),
    ] {
        let (status, error) = node.get(&format!("/api/v1/{query}")).await;
        assert_eq!((status.as_u16(), &error["details"]["field"]), (400, &json!(field)), "{query}: {error}");
    }
    for path in ["jobs/1", "jobs/job_0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b", "executions/x", "workers/last"] {
        let (status, error) = node.get(&format!("/api/v1/{path}")).await;
        assert_eq!((status.as_u16(), &error["error"]), (404, &json!("NOT_FOUND")), "{path}: {error}");
        assert_eq!(error["resource_id"], path.split_once('/').unwrap().1);
    }
    let long = json!({"command": "x".repeat(1 << 20)});
    assert_eq!(node.post("/jobs", "", &long).await.0, 413);
    let form = Request::post("/jobs").header(header::CONTENT_TYPE, "text/plain").body(Body::from("{}")).unwrap();
    assert_eq!(node.send(form).await.0, 415);
    assert_eq!(node.handle.status().applied, before, "nothing was written");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_and_the_cluster_are_shown() {
    let node = Node::start().await;
    let (_, page) = node.get("/api/v1/workers").await;
    let worker = &page["items"][0];
    assert_eq!((&worker["id"], &worker["type"]), (&json!(format!("worker_{WORKER}")), &Value::Null), "{page}");
    for selector in [&WORKER.to_string()[..], &WORKER.to_string()[28..]] {
        assert_eq!(node.get(&format!("/api/v1/workers?worker={selector}")).await.1, page);
    }
    let path = format!("/api/v1/workers/{WORKER}");
    let (status, drained) = node.post(&format!("{path}/drain"), "", &json!({"deadline": "30m"})).await;
    assert_eq!((status.as_u16(), &drained["details"]["drain"]["requeue"]), (200, &json!(false)), "{drained}");

    let deadline_after = async |body: Value| {
        node.post(&format!("{path}/drain"), "", &body).await.1["details"]["drain"]["deadline"].take()
    };
    assert_eq!(deadline_after(json!({})).await, drained["details"]["drain"]["deadline"]);
    assert!(deadline_after(json!({"reason": "fan"})).await.is_string());
    assert!(deadline_after(json!({"let_finish": true})).await.is_null());
    let (_, undrained) = node.post(&format!("{path}/undrain"), "", &json!({})).await;
    assert_eq!(undrained["details"]["drain"], Value::Null);

    let at = hodei_api_types::json::time((hodei_api_types::clock::unix_seconds() + 3_600) * 1_000);
    let (_, planned) = node.post(&format!("{path}/drain"), "", &json!({"at": at, "reason": "fans"})).await;
    let shown = ["drain", "drains_at", "drain_reason"].map(|key| &planned["details"][key]);
    assert_eq!(json!(shown), json!([null, at, "fans"]), "{planned}");
    let (_, refused) = node.post(&format!("{path}/drain"), "", &json!({"at": "1970-01-01T00:00:00Z"})).await;
    assert_eq!(refused["details"]["field"], "at", "{refused}");
    let (status, refused) = node.post(&format!("{path}/gpus/0/drain"), "", &json!({"reason": "ECC"})).await;
    assert!(status.is_client_error() && status != 404, "the worker has no GPUs: {refused}");

    for (path, field) in [("cluster", "leader"), ("queue", "pending"), ("providers", "items"), ("pools", "items")] {
        let (status, answer) = node.get(&format!("/api/v1/{path}")).await;
        assert!(status == 200 && !answer[field].is_null(), "{path}: {answer}");
    }
    node.stop().await;
}
