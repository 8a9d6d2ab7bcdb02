//! A small Kubernetes cluster for tests.
//!
//! [`Cluster::start`] serves the part of the API that workers need on a port of loopback: Pods with their logs and
//! evictions, Secrets, Events, quotas and namespaces. Objects have resource versions, labels, owners and finalizers.
//! Deletes have preconditions and grace periods, and watches have bookmarks. Errors have the messages of real servers.
//! The cluster's only machine runs Pods on a Docker engine of the test.
//!
//! ```text
//! provider, kubectl ── HTTP ── api ── store ◄── scheduler (and garbage collector)
//!                               │       ▲
//!                               └─ log ─┴────── kubelet ── runtime ── docker ── engine
//! ```
//!
//! Not supported: TLS, other API groups, controllers, services, probes, restarts, and patches that name entries of
//! lists.

mod admission;
mod api;
mod discovery;
mod kubelet;
mod refusal;
mod rights;
mod runtime;
mod scheduler;
mod select;
mod store;
mod watching;

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering},
    },
    time::Duration,
};

use axum::Router;
use serde_json::{Value, json};

pub use self::refusal::Refusal;
use self::{api::Server, runtime::Runtime};

/// The namespace that each cluster has.
pub const NAMESPACE: &str = "jobs";

/// A running cluster. Dropping it ends the server; its containers end with the engine.
pub struct Cluster {
    server: Arc<Server>,
    address: SocketAddr,
    dir: PathBuf,
    tasks: Option<tokio::runtime::Runtime>,
}

impl Cluster {
    /// Starts a cluster whose machine uses the engine at `socket`. Volumes are in `dir`, which the engine must see too.
    ///
    /// # Panics
    /// If no port of loopback can be had.
    #[must_use]
    pub fn start(socket: &Path, dir: &Path) -> Self {
        Self::start_at(TcpListener::bind("127.0.0.1:0").expect("loopback has a free port"), socket, dir)
    }

    /// Starts a cluster on a listener that the test has opened, perhaps on another network.
    ///
    /// # Panics
    /// If the listener cannot be used.
    #[must_use]
    pub fn start_at(listener: TcpListener, socket: &Path, dir: &Path) -> Self {
        let dir = dir.join("kube");
        fs::create_dir_all(&dir).expect("a directory can be made");
        let server = Arc::new(Server {
            store: store::Store::default(),
            runtime: Runtime { socket: socket.to_owned(), dir: dir.clone() },
            users: std::sync::Mutex::default(),
            refusals: std::sync::Mutex::default(),
            writes: AtomicI64::new(-1),
            is_silent: AtomicBool::new(false),
            busy: AtomicU32::new(0),
        });
        let tasks = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let tasks = tasks.expect("threads can be started");
        listener.set_nonblocking(true).expect("a socket can be set so");
        let address = listener.local_addr().expect("a listener has an address");
        let routes = Router::new().fallback(api::handle).with_state(server.clone());
        tasks.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("the listener does not block");
            axum::serve(listener, routes).await
        });
        tasks.spawn(scheduler::run(server.clone()));
        tasks.spawn(kubelet::run(server.clone()));
        let cluster = Self { server, address, dir, tasks: Some(tasks) };
        cluster.put("namespaces", "", &json!({"metadata": {"name": NAMESPACE}, "status": {"phase": "Active"}}));
        cluster
    }

    /// Where the server listens, without TLS.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// A kubeconfig for the user with this token.
    #[must_use]
    pub fn kubeconfig(&self, token: &str) -> String {
        json!({
            "kind": "Config", "apiVersion": "v1", "current-context": "tests",
            "clusters": [{"name": "tests", "cluster": {"server": format!("http://{}", self.address)}}],
            "users": [{"name": "tests", "user": {"token": token}}],
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "tests", "namespace": NAMESPACE}}],
        })
        .to_string()
    }

    /// Gives the user with this token the rights of a Role, in YAML, and no others.
    ///
    /// # Panics
    /// If the Role cannot be read.
    pub fn add_user(&self, token: &str, role: &str) {
        let role: Value = serde_saphyr::from_str(role).expect("the Role is YAML");
        assert!(role["rules"].is_array(), "a Role has rules");
        let mut users = self.server.users.lock().unwrap_or_else(PoisonError::into_inner);
        users.insert(token.to_owned(), role["rules"].clone());
    }

    /// Creates an object of `resource`, such as a ResourceQuota, without any check.
    ///
    /// # Panics
    /// If the name is taken.
    pub fn put(&self, resource: &str, namespace: &str, object: &Value) {
        let name = object["metadata"]["name"].as_str().expect("the object has a name").to_owned();
        let mut object = object.clone();
        object["kind"] = discovery::kind(resource).expect("the server has this resource").into();
        object["apiVersion"] = "v1".into();
        let made = self.server.store.create(&(resource.to_owned(), namespace.to_owned(), name), object);
        made.expect("the name is free");
    }

    /// Changes the status of a Pod, as a kubelet or a controller does.
    ///
    /// # Panics
    /// If there is no such Pod.
    pub fn set_status(&self, pod: &str, change: impl FnOnce(&mut Value)) {
        let changed = self.server.store.update(&("pods".to_owned(), NAMESPACE.to_owned(), pod.to_owned()), |pod| {
            change(&mut pod["status"]);
            Ok(())
        });
        changed.expect("the Pod is there");
    }

    #[must_use]
    pub fn list(&self, resource: &str) -> Vec<Value> {
        self.server.store.list(resource, None).0
    }

    /// Refuses the next creation of a resource.
    pub fn refuse(&self, resource: &str, refusal: Refusal) {
        self.server.refusals.lock().unwrap_or_else(PoisonError::into_inner).push((resource.to_owned(), refusal));
    }

    /// Answers the next requests with "too many requests".
    pub fn be_busy(&self, requests: u32) {
        self.server.busy.store(requests, Ordering::Relaxed);
    }

    /// Answers this many more writes. Later writes have no effect and get no answer, as if their client had died
    /// before.
    pub fn answer_writes(&self, count: i64) {
        self.server.is_silent.store(false, Ordering::Relaxed);
        self.server.writes.store(count, Ordering::Relaxed);
    }

    pub fn answer_all_writes(&self) {
        self.server.writes.store(-1, Ordering::Relaxed);
    }

    /// Whether a write has got no answer since [`Cluster::answer_writes`].
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.server.is_silent.load(Ordering::Relaxed)
    }

    /// Forgets all changes, so that clients have to list objects again before they watch.
    pub fn compact(&self) {
        self.server.store.compact();
    }

    /// Runs `kubectl` with all rights and returns its output.
    ///
    /// # Errors
    /// If it fails, with its errors.
    ///
    /// # Panics
    /// If it is not installed.
    pub fn kubectl(&self, args: &[&str]) -> Result<String, String> {
        let config = self.dir.join("kubeconfig");
        fs::write(&config, self.kubeconfig("")).expect("a file can be written");
        let mut command = Command::new("kubectl");
        // Keep the user's own settings out.
        command.env("KUBECONFIG", &config).env("HOME", &self.dir).args(args).stdin(Stdio::null());
        let output = command.output().expect("kubectl runs: install kubernetes-client");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(tasks) = self.tasks.take() {
            std::thread::spawn(move || tasks.shutdown_timeout(Duration::from_secs(5)))
                .join()
                .expect("a runtime can be shut down");
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}
