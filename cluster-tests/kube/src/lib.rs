//! A stand-in for the API server of Kubernetes, for faults that a real one does not show on demand: writes without an answer,
//! internal errors, overload, and what the status of a Pod says when its machine is lost.
//! `cluster-tests/system/providers/kubernetes.sh` tests everything else on a real Kubernetes.
//!
//! It keeps the Pods and Secrets of one namespace in memory. Nothing runs: a Pod is pending when it is created, and running
//! from then on. Selectors and preconditions are ignored.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri, header::AUTHORIZATION},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};

/// The only token that the server accepts. It also accepts requests without one.
pub const TOKEN: &str = "right";
const PREFIX: &str = "/api/v1/namespaces/jobs/";

/// An error answer: its status code, reason and message.
#[derive(Clone, Copy, Debug)]
pub struct Refusal(pub u16, pub &'static str, pub &'static str);

const NOT_FOUND: Refusal = Refusal(404, "NotFound", "not found");

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Self(code, reason, message) = self;
        let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason, "message": message});
        (StatusCode::from_u16(code).expect("a status code"), Json(status)).into_response()
    }
}

/// The objects and the faults. Tests read and set them.
#[derive(Debug, Default)]
pub struct Store {
    /// By resource and name.
    pub objects: BTreeMap<(String, String), Value>,
    /// The answers to the next creations of a resource.
    pub refusals: Vec<(&'static str, Refusal)>,
    /// How many more writes are answered. Later ones have no effect and get no answer, as if their client had died before.
    pub writes_left: Option<u32>,
    /// Whether a write has got no answer.
    pub is_silent: bool,
    /// How many more requests are answered with "too many requests".
    pub busy: u32,
    created: u64,
}

/// A server on loopback, without TLS. It takes no new connections once it is dropped.
pub struct Server {
    pub address: SocketAddr,
    store: Arc<Mutex<Store>>,
    task: JoinHandle<()>,
}

impl Server {
    /// # Panics
    /// If loopback has no free port.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
        let (address, store) = (listener.local_addr().expect("a listener has an address"), Arc::default());
        let routes = Router::new().fallback(handle).with_state(Arc::clone(&store));
        let task = tokio::spawn(async move { axum::serve(listener, routes).await.expect("serving does not fail") });
        Self { address, store, task }
    }

    /// # Panics
    /// If the server has panicked.
    pub fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().expect("the server has not panicked")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn handle(
    State(store): State<Arc<Mutex<Store>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    if headers.get(AUTHORIZATION).is_some_and(|given| *given != format!("Bearer {TOKEN}")) {
        return Refusal(401, "Unauthorized", "Unauthorized").into_response();
    }
    let answer = {
        let mut store = store.lock().expect("no test has panicked");
        let body = serde_json::from_slice(&body).unwrap_or_default();
        (method == Method::GET || store.may_write()).then(|| store.answer(&method, uri.path(), body))
    };
    match answer {
        Some(answer) => answer.map(Json).into_response(),
        None => std::future::pending().await,
    }
}

impl Store {
    fn may_write(&mut self) -> bool {
        self.is_silent = self.writes_left == Some(0);
        self.writes_left = self.writes_left.map(|left| left.saturating_sub(1));
        !self.is_silent
    }

    fn answer(&mut self, method: &Method, path: &str, body: Value) -> Result<Value, Refusal> {
        if self.busy > 0 {
            self.busy -= 1;
            return Err(Refusal(429, "TooManyRequests", "Too many requests, please try again later."));
        }
        if path == "/version" {
            return Ok(json!({"major": "1", "minor": "33", "gitVersion": "v1.33.0"}));
        }
        let path = path.strip_prefix(PREFIX).ok_or(NOT_FOUND)?;
        let Some((resource, name)) = path.split_once('/') else {
            if method == Method::POST {
                return self.create(path, body);
            }
            let items = self.objects.iter().filter(|((resource, _), _)| resource == path).map(|(_, object)| object);
            return Ok(json!({"metadata": {}, "items": items.collect::<Vec<_>>()}));
        };
        let key = (resource.to_owned(), name.to_owned());
        if method == Method::DELETE {
            return self.objects.remove(&key).ok_or(NOT_FOUND);
        }
        let object = self.objects.get_mut(&key).ok_or(NOT_FOUND)?;
        if let Some(owners) = body.pointer("/metadata/ownerReferences") {
            object["metadata"]["ownerReferences"] = owners.clone();
        }
        Ok(object.clone())
    }

    fn create(&mut self, resource: &str, mut object: Value) -> Result<Value, Refusal> {
        if let Some(at) = self.refusals.iter().position(|(refused, _)| *refused == resource) {
            return Err(self.refusals.remove(at).1);
        }
        let key = (resource.to_owned(), object["metadata"]["name"].as_str().unwrap_or_default().to_owned());
        if self.objects.contains_key(&key) {
            return Err(Refusal(409, "AlreadyExists", "already exists"));
        }
        self.created += 1;
        object["metadata"]["uid"] = format!("uid-{}", self.created).into();
        let mut stored = object.clone();
        if resource == "pods" {
            stored["spec"]["nodeName"] = "machine".into();
            stored["status"] = json!({"phase": "Running"});
        }
        self.objects.insert(key, stored);
        Ok(object)
    }
}
