//! What all clients of a run share: the nodes' addresses, an identity, the history, and the signals that end clients.

pub mod load;
pub mod task;
mod transport;

use std::{
    collections::HashMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

use self::transport::Transport;
use crate::{
    Client,
    history::{Capacity, DRIVER, EventPosition, History, Note, Violation},
};

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How fast a client reads a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The client reads messages as fast as they arrive.
    Steady,
    /// The client pauses before each message, sometimes for so long that the node cannot send any more.
    Slow,
}

/// The ranges of the usual and of the long pause of a slow client.
const REST_MS: [std::ops::Range<u64>; 2] = [0..200, 2_000..6_000];
/// One pause in this many is a long one.
const LONG_REST_ONE_IN: u32 = 20;

/// A node, as clients know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The node's Raft id. Absent while a damaged node may be about to get a new one.
    pub id: Option<u64>,
    pub address: SocketAddr,
    /// How often the node has been started.
    pub starts: u32,
}

/// The path of the program `witness`, and the directory in which it records when each attempt runs.
#[derive(Clone, Debug, Default)]
pub struct Witnesses {
    pub program: String,
    pub dir: String,
}

/// The results of polling one node since [`RunContext::reset_polls`].
#[derive(Clone, Debug, Default)]
struct NodePolls {
    /// How often the node was polled.
    times: u32,
    /// How often the node had been started at its last poll.
    starts: u32,
    /// The index of the last applied entry, and the hash of the state after it.
    state: (u64, String),
}

/// The state that the clients of a run share. All clones refer to the same data.
#[derive(Clone, Debug)]
pub struct RunContext {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    history: History,
    endpoints: Mutex<Vec<NodeEndpoint>>,
    clients: Mutex<HashMap<(SocketAddr, u32), Client>>,
    /// If absent, connections run in the caller's runtime.
    transport: OnceLock<Transport>,
    /// The directory of the identity that clients use.
    identity: PathBuf,
    witnesses: Witnesses,
    seed: u64,
    /// The next number for [`RunContext::process`].
    processes: AtomicU32,
    /// The highest term whose leader is known, and that leader.
    leader: Mutex<Option<(u64, u64)>>,
    node_polls: Mutex<HashMap<u64, NodePolls>>,
    /// Nodes that faults have cut off from a majority.
    minority: Mutex<Vec<u64>>,
    /// The job that was accepted last.
    accepted: Mutex<Option<String>>,
    /// The position that each stream of all events has reached.
    stream_positions: Mutex<HashMap<u32, EventPosition>>,
    /// Whether clients must stop starting new work.
    quiet: AtomicBool,
    /// Whether all clients must end.
    over: AtomicBool,
    /// Whether a cancel was acknowledged.
    cancelled: AtomicBool,
    /// What an agent offers to jobs.
    offered: Capacity,
}

impl RunContext {
    /// `identity` is the directory of the identity that clients use. `offered` is what an agent offers to jobs.
    pub fn new(seed: u64, identity: PathBuf, witnesses: Witnesses, offered: Capacity) -> Self {
        let inner = Inner {
            history: History::default(),
            endpoints: Mutex::default(),
            clients: Mutex::default(),
            transport: OnceLock::new(),
            identity,
            witnesses,
            seed,
            processes: AtomicU32::new(1),
            leader: Mutex::default(),
            node_polls: Mutex::default(),
            minority: Mutex::default(),
            accepted: Mutex::default(),
            stream_positions: Mutex::default(),
            quiet: AtomicBool::new(false),
            over: AtomicBool::new(false),
            cancelled: AtomicBool::new(false),
            offered,
        };
        Self { inner: Arc::new(inner) }
    }

    pub fn history(&self) -> &History {
        &self.inner.history
    }

    /// Records a failure that the checkers could not derive from the rest of the history.
    pub fn violation(&self, what: String) {
        self.history().note(DRIVER, "", Note::Violation(Violation { what }));
    }

    /// What an agent offers to jobs.
    pub fn offered(&self) -> Capacity {
        self.inner.offered
    }

    pub fn witnesses(&self) -> &Witnesses {
        &self.inner.witnesses
    }

    pub fn set_endpoints(&self, endpoints: Vec<NodeEndpoint>) {
        *self.lock_endpoints() = endpoints;
    }

    pub fn endpoints(&self) -> Vec<NodeEndpoint> {
        self.lock_endpoints().clone()
    }

    fn lock_endpoints(&self) -> MutexGuard<'_, Vec<NodeEndpoint>> {
        self.inner.endpoints.lock().expect("no holder of this lock panics")
    }

    /// A random node.
    ///
    /// # Panics
    /// If there are no nodes.
    pub fn any_node(&self, rng: &mut SmallRng) -> NodeEndpoint {
        *self.endpoints().choose(rng).expect("there are nodes")
    }

    /// A random node other than `than`, for a client that retries after a failure there.
    ///
    /// # Panics
    /// If there is no other node.
    pub fn another_node(&self, than: Option<u64>, rng: &mut SmallRng) -> NodeEndpoint {
        let others: Vec<NodeEndpoint> =
            self.endpoints().into_iter().filter(|endpoint| than.is_none() || endpoint.id != than).collect();
        *others.choose(rng).expect("there are other nodes")
    }

    /// Notes that a fault has cut these nodes off from the majority.
    pub fn record_cut(&self, minority: &[u64]) {
        self.inner.minority.lock().expect("changing a list does not panic").extend(minority);
    }

    /// Notes that these nodes are no longer cut off.
    pub fn record_heal(&self, minority: &[u64]) {
        self.inner.minority.lock().expect("changing a list does not panic").retain(|node| !minority.contains(node));
    }

    /// The nodes on both sides of a network cut. `None` if there is no cut.
    pub fn cut_sides(&self) -> Option<[Vec<NodeEndpoint>; 2]> {
        let minority = self.inner.minority.lock().expect("changing a list does not panic").clone();
        let (these, those): (Vec<_>, Vec<_>) =
            self.endpoints().into_iter().partition(|endpoint| endpoint.id.is_some_and(|id| minority.contains(&id)));
        (!these.is_empty() && !those.is_empty()).then_some([these, those])
    }

    pub fn record_leader(&self, term: u64, leader: u64) {
        let mut known = self.inner.leader.lock().expect("comparing terms does not panic");
        *known = (*known).max(Some((term, leader)));
    }

    /// The leader of the highest term that is known.
    pub fn leader(&self) -> Option<u64> {
        self.inner.leader.lock().expect("comparing terms does not panic").map(|(_, leader)| leader)
    }

    /// Notes the result of a poll: the index of the last applied entry, and the hash of the state after it.
    pub fn record_poll(&self, node: u64, starts: u32, applied: u64, hash: &str) {
        let mut node_polls = self.node_polls();
        let polls = node_polls.entry(node).or_default();
        polls.times += 1;
        polls.starts = starts;
        polls.state = (applied, hash.to_owned());
    }

    pub fn reset_polls(&self) {
        self.node_polls().clear();
    }

    /// Whether every node was polled this often since [`RunContext::reset_polls`].
    pub fn was_polled(&self, times: u32) -> bool {
        let node_polls = self.node_polls();
        self.endpoints().iter().all(|endpoint| polls(&node_polls, *endpoint).is_some_and(|polls| polls.times >= times))
    }

    /// Whether a node has answered no poll since it was last started.
    pub fn is_starting(&self, node: u64) -> bool {
        let answered = self.node_polls().get(&node).map(|polls| polls.starts);
        self.endpoints().iter().any(|endpoint| endpoint.id == Some(node) && answered != Some(endpoint.starts))
    }

    /// Whether all nodes had the same state at their last polls since [`RunContext::reset_polls`].
    pub fn have_same_state(&self) -> bool {
        let node_polls = self.node_polls();
        let states: Vec<_> =
            self.endpoints().iter().map(|endpoint| polls(&node_polls, *endpoint).map(|polls| &polls.state)).collect();
        states.iter().all(|state| state.is_some() && *state == states[0])
    }

    fn node_polls(&self) -> MutexGuard<'_, HashMap<u64, NodePolls>> {
        self.inner.node_polls.lock().expect("counting polls does not panic")
    }

    /// Notes that a job was accepted.
    pub fn record_accepted(&self, job: &str) {
        *self.inner.accepted.lock().expect("replacing a name does not panic") = Some(job.to_owned());
    }

    /// The job that was accepted last.
    pub fn last_accepted(&self) -> Option<String> {
        self.inner.accepted.lock().expect("replacing a name does not panic").clone()
    }

    /// Notes the position that a stream of all events has reached.
    pub fn record_stream_position(&self, stream: u32, position: EventPosition) {
        self.inner.stream_positions.lock().expect("comparing positions does not panic").insert(stream, position);
    }

    /// Whether exactly `streams` event streams have recorded a position, and all positions are equal.
    pub fn streams_agree(&self, streams: usize) -> bool {
        let stream_positions = self.inner.stream_positions.lock().expect("comparing positions does not panic");
        stream_positions.len() == streams
            && stream_positions.values().all(|position| stream_positions.values().next() == Some(position))
    }

    /// Gives all later connections a thread of their own, in the caller's network namespace. They then receive answers
    /// while a fault blocks the caller's thread.
    pub fn start_transport(&self) {
        self.inner.transport.get_or_init(Transport::start);
    }

    fn connect<T>(&self, connect: impl FnOnce() -> T) -> T {
        match self.inner.transport.get() {
            Some(transport) => transport.adopt(connect),
            None => connect(),
        }
    }

    /// A client for a node. Clients share up to 16 connections to each node, and `lane` chooses one of them.
    ///
    /// # Panics
    /// If the identity cannot be used.
    pub fn client(&self, endpoint: NodeEndpoint, lane: u32) -> Client {
        let mut clients = self.inner.clients.lock().expect("making a client does not panic");
        clients.entry((endpoint.address, lane % 16)).or_insert_with(|| self.new_client(endpoint)).clone()
    }

    /// A client with a connection of its own.
    ///
    /// # Panics
    /// If the identity cannot be used.
    pub fn new_client(&self, endpoint: NodeEndpoint) -> Client {
        self.connect(|| Client::new(endpoint.address, &self.inner.identity)).expect("the identity is usable")
    }

    /// A client with a connection of its own and another identity. The last three arguments are PEM.
    ///
    /// # Panics
    /// If the identity cannot be used.
    pub fn client_with_identity(&self, endpoint: NodeEndpoint, ca: &str, certificate: &str, key: &str) -> Client {
        self.connect(|| Client::with_identity(endpoint.address, ca, certificate, key)).expect("the identity is usable")
    }

    /// The directory of the identity that clients use.
    pub fn identity(&self) -> &Path {
        &self.inner.identity
    }

    /// A client without an identity, for a node.
    ///
    /// # Panics
    /// If the certificate of the cluster's CA is missing.
    pub fn client_without_identity(&self, endpoint: NodeEndpoint) -> Client {
        self.connect(|| Client::without_identity(endpoint.address, &self.inner.identity))
            .expect("there is a CA to trust")
    }

    /// Allocates a process number for the history, and a random generator that is seeded for that process.
    pub fn process(&self) -> (u32, SmallRng) {
        let proc = self.inner.processes.fetch_add(1, Ordering::Relaxed);
        (proc, SmallRng::seed_from_u64(self.inner.seed ^ (u64::from(proc) << 32)))
    }

    /// Whether clients must stop starting new work.
    pub fn is_quiet(&self) -> bool {
        self.inner.quiet.load(Ordering::Relaxed)
    }

    /// Tells clients to finish their current work and to start no more.
    pub fn quieten(&self) {
        self.inner.quiet.store(true, Ordering::Relaxed);
    }

    /// Whether all clients must exit, including the readers of streams.
    pub fn is_over(&self) -> bool {
        self.inner.over.load(Ordering::Relaxed)
    }

    /// Tells all clients to end.
    pub fn end(&self) {
        self.inner.over.store(true, Ordering::Relaxed);
    }

    pub fn record_cancel(&self) {
        self.inner.cancelled.store(true, Ordering::Relaxed);
    }

    pub fn has_cancelled(&self) -> bool {
        self.inner.cancelled.load(Ordering::Relaxed)
    }

    /// Wraps a message in a request with the usual deadline. Wait for the answer with [`within`], because a paused node
    /// does not enforce deadlines.
    pub fn ask<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(REQUEST_TIMEOUT);
        request
    }

    /// Pauses a slow client before it reads the next message. Once the run is quiet, no client pauses.
    pub async fn rest(&self, rng: &mut SmallRng, pace: Pace) {
        if pace == Pace::Slow && !self.is_quiet() {
            let rest = REST_MS[usize::from(rng.random_ratio(1, LONG_REST_ONE_IN))].clone();
            tokio::time::sleep(Duration::from_millis(rng.random_range(rest))).await;
        }
    }

    /// Sleeps for between half and one and a half times `about`, or longer under a light [`load`].
    pub async fn pause(rng: &mut SmallRng, about: Duration) {
        let millis = u64::try_from(load::stretched(about).as_millis()).unwrap_or(u64::MAX).max(2);
        tokio::time::sleep(Duration::from_millis(rng.random_range(millis / 2..=millis * 3 / 2))).await;
    }
}

fn polls(node_polls: &HashMap<u64, NodePolls>, endpoint: NodeEndpoint) -> Option<&NodePolls> {
    node_polls.get(&endpoint.id?)
}

/// Waits for a response, and gives up shortly after [`REQUEST_TIMEOUT`].
///
/// # Errors
/// The request's own error, or `DeadlineExceeded` if no response arrives.
pub async fn within<T>(answer: impl Future<Output = Result<T, tonic::Status>>) -> Result<T, tonic::Status> {
    let limit = REQUEST_TIMEOUT + Duration::from_millis(300);
    tokio::time::timeout(limit, answer)
        .await
        .unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no answer at all")))
}
