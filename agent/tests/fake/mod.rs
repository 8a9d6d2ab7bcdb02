//! A cluster of fake nodes that speak the worker protocol over plain TCP, and an agent that connects to them.
//!
//! Each node and each agent has its own runtime. Dropping the runtime ends all tasks at once, as SIGKILL would.

#![allow(dead_code, unused_imports, reason = "not every test uses all of it")]

mod dir;
mod files;
mod jobs;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use futures::Stream;
use hodei_agent::{
    attempts::{executor::plan::Isolation, shutdown::Shutdown},
    host::{container::Container, error::FatalError, gpu::Gpus, lifetime::Lifetime},
    link::{Dial, renewal::IssueTime, tls},
    log::{LogTotals, entries},
    process::{account::Accounts, spawn::Program},
    startup::serve::Options,
    store::{data_dir::DataDir, key::AttemptKey},
};
use hodei_proto::v1::{
    Ack, Attach, Attached, AttemptRef, JobResult, JobSpec, LeaseExtended, LogEnd, LogWanted, NodeMessage,
    RegisterRequest, RegisterResponse, RunJob, SecretRef, SecretValue, TerminalInput, TerminalOutput,
    UnregisterWorkerRequest, UnregisterWorkerResponse, UpdateWorkerStatusRequest, UpdateWorkerStatusResponse,
    WorkerMessage,
    file_service_server::FileServiceServer,
    node_message::Kind,
    worker_agent_service_server::{WorkerAgentService, WorkerAgentServiceServer},
    worker_message::Kind as Said,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::{Notify, mpsc, oneshot, watch},
    time::timeout,
};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming, transport::Channel, transport::Server};

pub use dir::Dir;
pub use files::{Bundles, pack};
pub use jobs::*;

/// The timeout for everything that a test waits for. It is long enough for a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A lease that a test can wait for, and that a busy machine can extend in time.
pub const SHORT_LEASE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Behaviour {
    /// Whether the nodes answer heartbeats.
    pub extends: bool,
    /// Whether the answer to a heartbeat refuses every attempt.
    pub refuses: bool,
    /// Whether the nodes acknowledge ends.
    pub ends: bool,
    /// Whether the nodes acknowledge log entries as durable.
    pub durable: bool,
    /// Whether the nodes leave the announcement of a drain without an answer.
    pub silent: bool,
}

pub const COOPERATIVE: Behaviour =
    Behaviour { extends: true, refuses: false, ends: true, durable: true, silent: false };

/// The log of an attempt as one node has received it.
#[derive(Clone, Default)]
pub struct NodeLog {
    pub last: u64,
    pub sum: LogTotals,
    pub figures: LogEnd,
    pub out: Vec<u8>,
    pub err: Vec<u8>,
    pub batches: u64,
    pub resumed: Option<u64>,
}

/// What all nodes have received.
#[derive(Default)]
pub struct Seen {
    pub registrations: Vec<RegisterRequest>,
    pub attaches: Vec<(usize, Attach)>,
    pub logs: BTreeMap<(usize, AttemptKey), NodeLog>,
    pub started: BTreeMap<AttemptKey, u32>,
    pub declined: BTreeMap<AttemptKey, String>,
    pub results: BTreeMap<AttemptKey, JobResult>,
    pub ended: BTreeSet<AttemptKey>,
    /// One entry for each `ProcessEnded`.
    pub uploading: Vec<AttemptKey>,
    pub bundles: Bundles,
    pub heartbeats: Vec<(u64, Vec<AttemptKey>)>,
    /// What the agent lacks according to its last heartbeat.
    pub lacks: String,
    pub announced: Vec<UpdateWorkerStatusRequest>,
    pub unregistered: bool,
    stream: Option<(usize, mpsc::Sender<Result<NodeMessage, Status>>)>,
}

pub struct Cluster {
    pub seen: Mutex<Seen>,
    pub behaviour: Mutex<Behaviour>,
    addresses: Mutex<Vec<String>>,
    /// When the cluster of each node was restored; 0 if this does not name the node.
    pub restored: Mutex<Vec<i64>>,
    changed: Notify,
}

impl Cluster {
    pub fn new(behaviour: Behaviour) -> Arc<Self> {
        Arc::new(Self {
            seen: Mutex::default(),
            behaviour: Mutex::new(behaviour),
            addresses: Mutex::default(),
            restored: Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    /// Waits until `look` returns something.
    pub async fn until<T>(&self, what: &str, mut look: impl FnMut(&Seen) -> Option<T>) -> T {
        let found = timeout(WAIT_TIMEOUT, async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if let Some(found) = look(&self.seen.lock()) {
                    return found;
                }
                changed.await;
            }
        });
        match found.await {
            Ok(found) => found,
            Err(_) => {
                let seen = self.seen.lock();
                let ends: Vec<_> = seen.results.values().filter_map(|result| result.reason.as_ref()).collect();
                panic!("not within {WAIT_TIMEOUT:?}: {what}; declined {:?}; ended {ends:?}", seen.declined)
            }
        }
    }

    pub async fn send(&self, kind: Kind) {
        let stream = self.until("a stream", |seen| seen.stream.clone()).await.1;
        stream.send(Ok(NodeMessage { kind: Some(kind) })).await.unwrap();
    }

    /// Sends an order to run a job, as soon as there has been a heartbeat.
    pub async fn run(&self, spec: JobSpec) -> AttemptKey {
        self.run_for(spec, Duration::from_secs(60)).await
    }

    pub async fn run_for(&self, spec: JobSpec, lost_after: Duration) -> AttemptKey {
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let run = self.request(key, spec, lost_after).await;
        self.send(Kind::RunJob(run)).await;
        key
    }

    /// Runs a job with these secrets.
    pub async fn run_with(&self, spec: JobSpec, secrets: Vec<SecretValue>) -> AttemptKey {
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let refs = secrets.iter().map(|secret| SecretRef { name: secret.name.clone(), env: secret.env.clone() });
        let spec = JobSpec { secrets: refs.collect(), ..spec };
        let run = self.request(key, spec, Duration::from_secs(60)).await;
        self.send(Kind::RunJob(RunJob { secrets, ..run })).await;
        key
    }

    pub async fn request(&self, key: AttemptKey, spec: JobSpec, lost_after: Duration) -> RunJob {
        let look = |seen: &Seen| {
            let session = seen.registrations.last()?.session_id.clone();
            Some((session, seen.heartbeats.last()?.0))
        };
        let (session_id, heartbeat) = self.until("a heartbeat", look).await;
        let lost_after_ms = u64::try_from(lost_after.as_millis()).unwrap();
        RunJob {
            attempt: Some(key.to_wire()),
            session_id,
            spec: Some(spec),
            heartbeat,
            lost_after_ms,
            keeps_all_outputs: true,
            keeps_unconfirmed: true,
            saves_changes: true,
            ..RunJob::default()
        }
    }

    pub async fn result(&self, key: AttemptKey) -> JobResult {
        self.until("a result", |seen| seen.results.get(&key).cloned()).await
    }

    /// Waits until the node has the whole log, and checks it against the figures in the result.
    pub async fn complete_log(&self, node: usize, key: AttemptKey) -> NodeLog {
        let promised = self.result(key).await.log.unwrap();
        let look = |seen: &Seen| {
            let log = seen.logs.get(&(node, key)).cloned().unwrap_or_default();
            (log.last >= promised.last_sequence).then_some(log)
        };
        let log = self.until("the whole log", look).await;
        assert_eq!(log.figures, promised);
        log
    }

    fn notice(&self, act: impl FnOnce(&mut Seen)) {
        act(&mut self.seen.lock());
        self.changed.notify_waiters();
    }
}

/// A node. Dropping it breaks all its connections.
pub struct Node {
    runtime: Option<Runtime>,
    pub address: String,
}

impl Node {
    pub fn start(cluster: &Arc<Cluster>) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let index = {
            let mut addresses = cluster.addresses.lock();
            addresses.push(address.clone());
            addresses.len() - 1
        };
        let service = WorkerAgentServiceServer::new(Service { cluster: Arc::clone(cluster), index });
        let files = FileServiceServer::new(Service { cluster: Arc::clone(cluster), index });
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            let mut server =
                Server::builder().initial_stream_window_size(4 << 20).initial_connection_window_size(8 << 20);
            server
                .add_service(service)
                .add_service(files)
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap();
        });
        Self { runtime: Some(runtime), address }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct Service {
    cluster: Arc<Cluster>,
    index: usize,
}

struct Gateway {
    cluster: Arc<Cluster>,
    index: usize,
    messages: mpsc::Sender<Result<NodeMessage, Status>>,
}

impl Gateway {
    async fn serve(self, mut incoming: Streaming<WorkerMessage>) {
        while let Ok(Some(message)) = incoming.message().await {
            for kind in self.answer(message.kind.unwrap()) {
                if self.messages.send(Ok(NodeMessage { kind: Some(kind) })).await.is_err() {
                    return;
                }
            }
        }
    }

    fn answer(&self, said: Said) -> Vec<Kind> {
        match said {
            Said::Attach(attach) => self.attach(attach),
            Said::Heartbeat(heartbeat) => {
                self.cluster.notice(|seen| seen.lacks.clone_from(&heartbeat.lacks));
                self.heartbeat(heartbeat.sequence, &heartbeat.attempts)
            }
            Said::LogBatch(_) if self.is_replaced() => Vec::new(),
            Said::LogBatch(batch) => self.log(&batch),
            Said::LogResume(resume) => {
                let key = AttemptKey::from_wire(resume.attempt.as_ref()).unwrap();
                self.cluster.notice(|seen| {
                    let log = seen.logs.entry((self.index, key)).or_default();
                    log.resumed = Some(resume.first_available);
                    log.last = resume.first_available - 1;
                });
                Vec::new()
            }
            Said::JobStarted(started) => {
                let key = AttemptKey::from_wire(started.attempt.as_ref()).unwrap();
                self.cluster.notice(|seen| {
                    seen.started.insert(key, started.pid);
                });
                vec![Kind::Ack(Ack { attempt: started.attempt, started: true, ..Ack::default() })]
            }
            Said::JobDeclined(declined) => {
                let key = AttemptKey::from_wire(declined.attempt.as_ref()).unwrap();
                self.cluster.notice(|seen| {
                    seen.declined.insert(key, declined.reason);
                });
                Vec::new()
            }
            Said::JobResult(result) => {
                let key = AttemptKey::from_wire(result.attempt.as_ref()).unwrap();
                self.cluster.notice(|seen| {
                    seen.results.insert(key, result);
                });
                self.ack(key)
            }
            Said::ProcessEnded(ended) => {
                self.cluster.notice(|seen| seen.uploading.extend(AttemptKey::from_wire(ended.attempt.as_ref())));
                Vec::new()
            }
            Said::Stats(_) => Vec::new(),
        }
    }

    /// Whether the agent has opened a newer stream to this node. It sends again what this stream has not delivered.
    fn is_replaced(&self) -> bool {
        let seen = self.cluster.seen.lock();
        seen.stream.as_ref().is_some_and(|(node, newest)| *node == self.index && !newest.same_channel(&self.messages))
    }

    fn attach(&self, attach: Attach) -> Vec<Kind> {
        let mut replies = vec![Kind::Attached(Attached {
            node_id: self.index.to_string(),
            stream: attach.stream,
            peers: self.cluster.addresses(),
            recovered_at_ms: self.cluster.restored.lock().get(self.index).copied().unwrap_or(0),
            ..Attached::default()
        })];
        self.cluster.notice(|seen| {
            for status in &attach.attempts {
                let key = AttemptKey::from_wire(status.attempt.as_ref()).unwrap();
                let have = seen.logs.get(&(self.index, key)).map_or(0, |log| log.last);
                replies.push(Kind::LogWanted(LogWanted { attempt: status.attempt.clone(), from_sequence: have + 1 }));
            }
            // `Attached` comes before whatever a test sends.
            let _ = self.messages.try_send(Ok(NodeMessage { kind: Some(replies.remove(0)) }));
            seen.stream = Some((self.index, self.messages.clone()));
            seen.attaches.push((self.index, attach));
        });
        replies
    }

    fn heartbeat(&self, sequence: u64, attempts: &[AttemptRef]) -> Vec<Kind> {
        let keys = attempts.iter().map(|attempt| AttemptKey::from_wire(Some(attempt)).unwrap()).collect();
        self.cluster.notice(|seen| {
            assert!(seen.heartbeats.last().is_none_or(|(last, _)| sequence == 1 || *last < sequence));
            seen.heartbeats.push((sequence, keys));
        });
        let behaviour = *self.cluster.behaviour.lock();
        let answer = match (behaviour.extends, behaviour.refuses) {
            (_, true) => LeaseExtended { sequence, refused: attempts.to_vec(), ..Default::default() },
            (true, _) => LeaseExtended { sequence, extended: attempts.to_vec(), ..Default::default() },
            _ => return Vec::new(),
        };
        vec![Kind::LeaseExtended(answer)]
    }

    fn log(&self, batch: &hodei_proto::v1::LogBatch) -> Vec<Kind> {
        let key = AttemptKey::from_wire(batch.attempt.as_ref()).unwrap();
        self.cluster.notice(|seen| {
            let log = seen.logs.entry((self.index, key)).or_default();
            log.batches += 1;
            for entry in entries(batch).expect("a well-formed batch") {
                assert_eq!(entry.sequence, log.last + 1, "the node gets each entry once and in order");
                log.last = entry.sequence;
                log.sum.add(entry.sequence, entry.kind, &entry.data);
                log.figures = log.sum.end;
                match entry.kind {
                    1 => log.out.extend_from_slice(&entry.data),
                    2 => log.err.extend_from_slice(&entry.data),
                    _ => {}
                }
            }
        });
        self.ack(key)
    }

    fn ack(&self, key: AttemptKey) -> Vec<Kind> {
        let behaviour = *self.cluster.behaviour.lock();
        let (received, ended) = {
            let mut seen = self.cluster.seen.lock();
            let received = seen.logs.get(&(self.index, key)).map_or(0, |log| log.last);
            let promised = seen.results.get(&key).and_then(|result| result.log).map(|log| log.last_sequence);
            let ended = behaviour.ends && promised.is_some_and(|promised| received >= promised);
            if ended {
                seen.ended.insert(key);
            }
            (received, ended)
        };
        self.cluster.changed.notify_waiters();
        let durable = if behaviour.durable { received } else { 0 };
        vec![Kind::Ack(Ack { attempt: Some(key.to_wire()), received, durable, started: true, ended })]
    }
}

/// Connects without TLS.
pub struct WithoutTls;

impl Dial for WithoutTls {
    async fn dial(&self, address: &str) -> io::Result<Channel> {
        tls::channel_from_stream(TokioIo::new(TcpStream::connect(address).await?)).await
    }

    /// Without pings, so that a busy machine breaks no transfer.
    async fn dial_for_files(&self, address: &str) -> io::Result<Channel> {
        let endpoint = Channel::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
        endpoint.connect().await.map_err(io::Error::other)
    }
}

/// An agent. Dropping it stops all its tasks and leaves its jobs running, as SIGKILL would.
pub struct Agent {
    runtime: Option<Runtime>,
    pub shutdown: watch::Sender<u32>,
    ended: Option<oneshot::Receiver<Result<(), FatalError>>>,
}

impl Agent {
    pub fn start(dir: &Path, servers: Vec<String>) -> Self {
        Self::changed(dir, servers, |_| {})
    }

    pub fn with(dir: &Path, servers: Vec<String>, capacity: u32, drain_timeout: Duration) -> Self {
        Self::changed(dir, servers, |options| (options.capacity, options.drain_timeout) = (capacity, drain_timeout))
    }

    pub fn changed(dir: &Path, servers: Vec<String>, change: impl FnOnce(&mut Options)) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (requests, shutdown) = Shutdown::new();
        let (tell, ended) = oneshot::channel();
        let dir = dir.to_owned();
        let mut options = Options {
            worker_id: "w-1".to_owned(),
            issued: IssueTime::default(),
            servers,
            capacity: 4,
            cpus: None,
            memory_mb: None,
            // A busy machine must not decide which attempts are declined.
            capacity_wait: Duration::from_secs(60),
            max_frozen: Some(Duration::from_secs(3_600)),
            gpus: watch::channel(Gpus::default()).1,
            gpu_isolation: None,
            health_check: None,
            labels: BTreeMap::new(),
            drain_timeout: Duration::from_secs(60),
            lifetime: Lifetime::UNLIMITED,
            allows_exec: true,
            input_cache_mb: None,
            accounts: Accounts::default(),
            isolation: Isolation::Off,
            cluster_id: "1".to_owned(),
            cgroup: None,
            watchdog: Program(env!("CARGO_BIN_EXE_hodei-agent").into()),
            container: Container::of_this_process(),
            abandoned_after: None,
        };
        change(&mut options);
        runtime.spawn(async move {
            let dir = loop {
                // An agent that was just dropped may still hold the lock of the directory.
                match DataDir::open(&dir) {
                    Ok(dir) => break Arc::new(dir),
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            let _ = tell.send(hodei_agent::startup::serve::serve(dir, WithoutTls, options, shutdown).await);
        });
        Self { runtime: Some(runtime), shutdown: requests, ended: Some(ended) }
    }

    pub async fn ended(&mut self) -> Result<(), FatalError> {
        timeout(WAIT_TIMEOUT, self.ended.take().unwrap()).await.expect("the agent ends").unwrap()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Blocking tasks cannot be aborted, and a test's runtime must not be blocked by waiting for them.
            let ended = std::thread::spawn(move || runtime.shutdown_timeout(WAIT_TIMEOUT));
            let _ = ended.join();
        }
    }
}
