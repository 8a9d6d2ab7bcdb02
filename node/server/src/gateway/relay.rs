//! Passes the heartbeats of this node's workers to the leader, and the leader's lease extensions back.
//!
//! One task per node keeps one link to the leader. The link is a call over the network or, if this node leads, the
//! leader's [`LeaderClient`]. Heartbeats are batched for up to [`BATCH_DELAY`], but an urgent heartbeat waits for at
//! most [`MIN_BATCH_INTERVAL`]. The relay keeps only the newest heartbeat of each worker. Heartbeats that are lost with
//! a broken link are not resent: after reconnecting, the relay asks every agent for a new one. Only the leader extends
//! leases, after it has confirmed its leadership with a read index.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use hodei_api_types::convert::from_proto;
use hodei_proto::v1::{
    CheckOrder, LeaseExtended, LivenessRequest, LivenessResponse, OpenTerminal, RelayedHeartbeat, WorkerHeartbeat,
    peer_service_client::PeerServiceClient,
};
use hodei_raft::{Dialer, Handle, Leadership};
use hodei_state::ids::{NodeId, SessionId, WorkerId};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::{
    instruments::instruments,
    leader::client::{Connection, LeaderClient},
    size,
};

/// How long a heartbeat may wait, so that it is sent in one batch with those of other workers.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The minimum time between two batches. Each batch costs the leader a read index.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(25);
/// How many messages from sessions may wait for the relay.
const QUEUE_CAPACITY: usize = 1024;
/// The timeout for connecting to the leader, and for sending it a message.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_BATCH: usize = 4096;
/// The maximum number of answers to start checks ("could this worker start that job?") in one heartbeat.
const MAX_CHECKED: usize = 512;

/// What the leader or a handler asks of a worker's session.
#[derive(Debug)]
pub enum WorkerOrder {
    ListUndeliveredLogs(tokio::sync::oneshot::Sender<Vec<hodei_state::ids::AttemptRef>>),
    AskHeartbeat,
    CheckStarts(Vec<CheckOrder>),
    /// A user runs a command inside a job.
    OpenTerminal(Box<OpenTerminal>),
    /// The answer to a heartbeat of this session: the leases that were extended or refused.
    Grants(SessionId, LeaseExtended),
}

/// Gives streams access to the relay; cheap to clone.
#[derive(Clone)]
pub struct Relay {
    inputs: mpsc::Sender<RelayInput>,
}

#[expect(clippy::large_enum_variant, reason = "nearly all inputs are heartbeats")]
enum RelayInput {
    Register { worker: WorkerId, registration_id: u64, orders: mpsc::Sender<WorkerOrder> },
    Heartbeat { worker: WorkerId, heartbeat: WorkerHeartbeat, urgent: bool },
    Unregister { worker: WorkerId, registration_id: u64 },
}

/// The registration of a stream with the relay. Dropping it ends the registration.
pub struct Registration {
    inputs: mpsc::Sender<RelayInput>,
    worker: WorkerId,
    registration_id: u64,
}

impl Registration {
    /// Passes a heartbeat on; as soon as possible if it is `urgent`.
    pub async fn heartbeat(&self, heartbeat: WorkerHeartbeat, urgent: bool) {
        // Fails only when the node stops.
        let _ = self.inputs.send(RelayInput::Heartbeat { worker: self.worker, heartbeat, urgent }).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // If the queue is full, the registration stays until the worker's next stream replaces it.
        let _ =
            self.inputs.try_send(RelayInput::Unregister { worker: self.worker, registration_id: self.registration_id });
    }
}

impl Relay {
    /// Returns the relay and its task, which the caller has to spawn.
    pub fn new(
        handle: &Handle,
        dialer: Arc<dyn Dialer>,
        leader: LeaderClient,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (inputs, queue) = mpsc::channel(QUEUE_CAPACITY);
        let task = RelayTask {
            leadership: handle.leadership(),
            handle: handle.clone(),
            dialer,
            leader,
            workers: HashMap::new(),
            pending: HashMap::new(),
            flush_at: None,
            earliest_flush_at: Instant::now(),
            link: Link::None,
        };

        let run = async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = task.run(queue) => {}
            }
        };
        (Self { inputs }, run)
    }

    /// Registers a worker's stream. `orders` receives what the leader sends for the worker.
    pub async fn register(&self, worker: WorkerId, orders: mpsc::Sender<WorkerOrder>) -> Registration {
        let registration_id = rand::random();
        let _ = self.inputs.send(RelayInput::Register { worker, registration_id, orders }).await;
        Registration { inputs: self.inputs.clone(), worker, registration_id }
    }
}

struct Stream {
    registration_id: u64,
    orders: mpsc::Sender<WorkerOrder>,
}

struct RelayTask {
    leadership: watch::Receiver<Leadership>,
    handle: Handle,
    dialer: Arc<dyn Dialer>,
    leader: LeaderClient,
    workers: HashMap<WorkerId, Stream>,
    /// The newest heartbeat of each worker, if it is not sent yet.
    pending: HashMap<WorkerId, WorkerHeartbeat>,
    flush_at: Option<Instant>,
    /// The earliest time for the next batch.
    earliest_flush_at: Instant,
    link: Link,
}

type Responses = BoxStream<'static, LivenessResponse>;

enum Uplink {
    Local(Connection),
    Remote(mpsc::Sender<LivenessRequest>),
}

enum Link {
    None,
    Connecting(BoxFuture<'static, Option<(Uplink, Responses)>>),
    Open(Uplink, Responses),
}

/// What can happen to the link.
enum LinkEvent {
    Connected(Uplink, Responses),
    Response(LivenessResponse),
    Broken,
}

impl Link {
    async fn next_event(&mut self) -> LinkEvent {
        match self {
            Self::None => std::future::pending().await,
            Self::Connecting(connecting) => match connecting.await {
                Some((uplink, responses)) => LinkEvent::Connected(uplink, responses),
                None => LinkEvent::Broken,
            },
            Self::Open(_, responses) => responses.next().await.map_or(LinkEvent::Broken, LinkEvent::Response),
        }
    }
}

impl RelayTask {
    /// The relay's event loop: collects heartbeats, sends them in batches, and keeps a link to the current leader.
    async fn run(mut self, mut queue: mpsc::Receiver<RelayInput>) {
        self.connect(Duration::ZERO);
        loop {
            let flush_at = self.flush_at;
            tokio::select! {
                input = queue.recv() => match input {
                    Some(input) => {
                        self.handle_input(input);
                        for _ in 0..QUEUE_CAPACITY {
                            let Ok(input) = queue.try_recv() else { break };
                            self.handle_input(input);
                        }
                    }
                    None => return,
                },
                changed = self.leadership.changed() => match changed {
                    Ok(()) => self.connect(Duration::ZERO),
                    Err(_) => return,
                },
                event = self.link.next_event() => match event {
                    LinkEvent::Connected(uplink, responses) => self.on_connected(uplink, responses),
                    LinkEvent::Response(response) => self.dispatch(response),
                    LinkEvent::Broken => self.connect(RECONNECT_DELAY),
                },
                () = sleep_until(flush_at.unwrap_or_else(Instant::now)), if flush_at.is_some() => self.flush().await,
            }
        }
    }

    fn handle_input(&mut self, input: RelayInput) {
        match input {
            RelayInput::Register { worker, registration_id, orders } => {
                self.workers.insert(worker, Stream { registration_id, orders });
            }
            RelayInput::Heartbeat { worker, mut heartbeat, urgent } => {
                // The new heartbeat replaces an unsent one. Keep the older heartbeat's answers to the leader's start
                // checks, which would otherwise be lost.
                if let Some(older) = self.pending.remove(&worker) {
                    heartbeat.checked.extend(older.checked);
                }
                heartbeat.checked.truncate(MAX_CHECKED);
                self.pending.insert(worker, heartbeat);

                let at = if urgent { self.earliest_flush_at } else { Instant::now() + BATCH_DELAY };
                self.flush_at = Some(self.flush_at.map_or(at, |flush_at| flush_at.min(at)));
            }
            RelayInput::Unregister { worker, registration_id } => {
                if self.workers.get(&worker).is_some_and(|stream| stream.registration_id == registration_id) {
                    self.workers.remove(&worker);
                    self.pending.remove(&worker);
                }
            }
        }
    }

    /// Drops the link, and starts connecting to the current leader after `delay`.
    fn connect(&mut self, delay: Duration) {
        let leadership = *self.leadership.borrow_and_update();
        self.link = match leadership {
            Leadership::Leading { .. } => {
                let leader = self.leader.clone();
                let node = self.handle.node_id();
                Link::Connecting(
                    async move {
                        sleep(delay).await;
                        let (connection, responses) = leader.connect(node).await?;
                        Some((Uplink::Local(connection), ReceiverStream::new(responses).boxed()))
                    }
                    .boxed(),
                )
            }
            Leadership::Following { leader: Some(leader) } => {
                let dialer = self.dialer.clone();
                let connect_timeout = LINK_TIMEOUT + self.handle.slack();
                Link::Connecting(
                    async move {
                        sleep(delay).await;
                        timeout(connect_timeout, dial(&*dialer, leader)).await.ok().flatten()
                    }
                    .boxed(),
                )
            }
            Leadership::Following { leader: None } | Leadership::Preparing { .. } => Link::None,
        };
    }

    /// Starts to use a new link. A new leader knows nothing of any worker, so every agent is asked for a heartbeat.
    fn on_connected(&mut self, uplink: Uplink, responses: Responses) {
        self.link = Link::Open(uplink, responses);
        for stream in self.workers.values() {
            // A full queue means that the agent is not reading. It will send its next regular heartbeat anyway.
            let _ = stream.orders.try_send(WorkerOrder::AskHeartbeat);
        }

        if !self.pending.is_empty() {
            self.flush_at = Some(Instant::now());
        }
    }

    /// Sends all pending heartbeats to the leader. Without a link they stay pending. Reconnects if a send fails.
    async fn flush(&mut self) {
        self.flush_at = None;
        self.earliest_flush_at = Instant::now() + MIN_BATCH_INTERVAL;
        let Link::Open(uplink, _) = &self.link else { return };

        while !self.pending.is_empty() {
            let workers: Vec<WorkerId> = self.pending.keys().copied().take(MAX_BATCH).collect();
            let heartbeats = workers.into_iter().filter_map(|worker| {
                let heartbeat = Some(self.pending.remove(&worker)?);
                Some(RelayedHeartbeat { worker_id: worker.to_string(), heartbeat })
            });

            for heartbeats in size::split(heartbeats.collect::<Vec<_>>()) {
                let request = LivenessRequest { heartbeats };
                let sent = match uplink {
                    Uplink::Local(connection) => connection.send(request).await,
                    Uplink::Remote(requests) => {
                        matches!(timeout(LINK_TIMEOUT + self.handle.slack(), requests.send(request)).await, Ok(Ok(())))
                    }
                };
                if !sent {
                    return self.connect(RECONNECT_DELAY);
                }
            }
        }
    }

    /// Splits a response of the leader by worker, and passes each part to that worker's session.
    fn dispatch(&self, response: LivenessResponse) {
        for grants in response.grants {
            let (Ok(worker), Ok(session)) =
                (from_proto::id(&grants.worker_id, "worker_id"), from_proto::id(&grants.session_id, "session_id"))
            else {
                continue;
            };
            self.send_order(worker, WorkerOrder::Grants(session, grants.extended.unwrap_or_default()));
        }

        for worker in response.ask_heartbeat {
            if let Ok(worker) = worker.parse() {
                self.send_order(worker, WorkerOrder::AskHeartbeat);
            }
        }

        let mut checks: HashMap<WorkerId, Vec<CheckOrder>> = HashMap::new();
        for check in response.checks {
            if let Ok(worker) = check.worker_id.parse() {
                checks.entry(worker).or_default().push(check);
            }
        }
        for (worker, checks) in checks {
            self.send_order(worker, WorkerOrder::CheckStarts(checks));
        }
    }

    /// Passes an order to a worker's session. Drops it if the queue is full, so a slow agent cannot block the relay.
    fn send_order(&self, worker: WorkerId, order: WorkerOrder) {
        if let Some(stream) = self.workers.get(&worker)
            && stream.orders.try_send(order).is_err()
        {
            instruments().dropped_messages.inc();
        }
    }
}

async fn dial(dialer: &dyn Dialer, leader: NodeId) -> Option<(Uplink, Responses)> {
    let channel = dialer.channel(leader)?;
    let (requests, body) = mpsc::channel(8);
    // Send an empty first message to open the call. Otherwise the response headers, which the call below waits for,
    // would only arrive with the leader's first answer.
    requests.try_send(LivenessRequest::default()).ok()?;

    let mut client = PeerServiceClient::new(channel).max_decoding_message_size(hodei_proto::MAX_MESSAGE_BYTES);
    let call = client.liveness(ReceiverStream::new(body)).await;
    let responses = call.inspect_err(|status| tracing::debug!(leader, %status, "no link to the leader")).ok()?;

    let responses = stream::unfold(responses.into_inner(), |mut responses| async move {
        let response = responses.message().await.ok().flatten()?;
        Some((response, responses))
    });
    Some((Uplink::Remote(requests), responses.boxed()))
}
