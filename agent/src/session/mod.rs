//! A session: one agent process, as the cluster sees it. The session has a new id, is opened once with `Register`, and
//! has one stream at a time.
//!
//! [`Session::run`] keeps a stream to some node. If the stream breaks, the agent opens one to the next node at once.
//! The session continues: the agent's certificate identifies it, and each stream has a larger number than the one
//! before. The agent takes orders only from the newest stream. [`outbound`] sends heartbeats and everything else that
//! the node must know. [`inbound`] handles the node's messages. A node with too many workers asks some to move to
//! another node (`moving`). A process replaces its session only for some changes of its GPUs (`new_gpus`).

pub mod inbound;
mod moving;
mod new_gpus;
pub mod outbound;
pub mod start_checks;
mod terminal;
mod timeouts;

use std::{
    future::pending,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use hodei_proto::v1::{
    Attach, Attached, DrainWorker, NodeMessage, OpenTerminal, RegisterRequest, UnregisterWorkerRequest,
    UpdateWorkerStatusRequest, WorkerMessage, node_message, update_worker_status_request::Wish,
    worker_agent_service_client::WorkerAgentServiceClient, worker_message::Kind,
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status, Streaming, transport::Channel};
use tracing::{Instrument as _, Span};

use self::timeouts::AdaptiveTimeouts;
use crate::{
    attempts::{
        attempt::Phase,
        executor::Executor,
        lease_keeper::Leases,
        roster::{HeartbeatTrigger, Roster},
    },
    host::{
        clock::ClockJumpDetector,
        error::{FatalError, NOT_ALLOWED},
        gpu::Gpus,
        lifetime::{self, Lifetime},
        metrics::Metrics,
    },
    link::{Dial, Timeouts, renewal::IssueTime, rpc, servers::Servers},
    store::data_dir::{DataDir, KnownCluster, discard},
};

/// The maximum size of a message from the node, in bytes. Some messages grow with the number of the worker's attempts.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// How long to wait for the reply to `Register` or `Attach` while there are other nodes to try. Both calls need a
/// quorum, so the timeout outlasts an election. It is not much longer, because the node may be partitioned, and the
/// jobs' leases run out while the agent waits.
const FAST_ATTACH_TIMEOUT: Duration = Duration::from_secs(2);
/// The attach timeout once all nodes have been tried. It is long enough for a slow node.
const SLOW_ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
/// The attach timeout in a large cluster. If thousands of agents gave up on a busy node, its work for them would be
/// wasted, and they would overload the next node.
pub const LARGE_CLUSTER_ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// If any job's lease is shorter than this, the agent ignores requests to move to another node, and does not use the
/// longer timeouts of a large cluster. Otherwise that lease could expire while the agent waits for a hung node.
const MIN_LONG_LEASE: Duration = Duration::from_secs(60);
/// The timeout of `UpdateWorkerStatus`. It bounds how long an unreachable node delays the agent's exit.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest drain timeout that nodes accept. The agent caps the timeout that it announces at this value.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(366 * 24 * 3_600);
/// How long `UnregisterWorker` may take.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// How many outgoing messages may be queued on the stream.
const SEND_QUEUE_LEN: usize = 8;
/// How often the agent checks its stream.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long nodes must refuse the agent before it gives up. One refusal is not enough: a node may not know this agent
/// yet.
const REFUSAL_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The state that the tasks of a session share.
pub struct Shared {
    /// The GPUs that the machine has now.
    pub gpus: tokio::sync::watch::Receiver<Gpus>,
    /// Whether the cluster follows the GPUs in heartbeats.
    pub reports_gpus: AtomicBool,
    /// When the agent's certificate was issued.
    pub issued: IssueTime,
    pub dir: Arc<DataDir>,
    pub leases: Leases,
    pub roster: Arc<Roster>,
    pub executor: Arc<Executor>,
    /// The machine's resource usage, for heartbeats.
    pub metrics: Metrics,
    /// The number of the newest heartbeat.
    pub sequence: AtomicU64,
    /// When the leader last answered a heartbeat.
    pub last_leader_reply: Mutex<Instant>,
    pub allows_exec: bool,
    pub lifetime: Lifetime,
    pub start_checks: start_checks::StartChecks,
    /// Notified when the cluster tells this agent to exit. This is not counted as a shutdown signal: the provider sends
    /// SIGTERM soon afterwards, and a second shutdown signal would abort the drain.
    pub dismissal: tokio::sync::Notify,
    /// Owns every task that this session spawns.
    pub tasks: TaskTracker,
}

/// Maintains this process's session with the cluster.
pub struct Session<D> {
    shared: Arc<Shared>,
    dialer: Arc<D>,
    servers: Mutex<Servers>,
    registration: Mutex<RegisterRequest>,
    /// The GPUs that the session has registered.
    gpus: Mutex<Gpus>,
    /// The connection to the current node, and the span of its log lines.
    connected: Mutex<Option<(Channel, Span)>>,
    /// When the last connection to a node ended, or when the session began.
    disconnected_at: Mutex<Instant>,
    /// The cluster's members and the time of its last restore, as the nodes have reported them.
    cluster: Mutex<KnownCluster>,
    timeouts: Mutex<AdaptiveTimeouts>,
}

/// Why a stream has ended.
#[derive(Debug)]
enum StreamEnd {
    /// The connection or the node failed.
    Broken(String),
    /// The node did not respond in time.
    TimedOut(&'static str),
    /// The node refuses this agent.
    Refused(FatalError),
    /// The agent is moving to another node, to which it already has this connection.
    Moved(Channel),
    /// The GPUs differ from those that the session has registered.
    NewGpus,
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => Self::Refused(FatalError::not_allowed(status.message())),
            // Another process has opened a newer session for the same worker, so this one is over.
            Code::FailedPrecondition => Self::Refused(FatalError::other(status.message())),
            // HTTP/2 drops the connection if a ping is not answered. The stream's error does not name the ping.
            _ if is_dropped(&status) => Self::TimedOut("the node did not answer a ping in time"),
            code => Self::Broken(format!("{code:?}: {}", status.message())),
        }
    }
}

/// Whether the agent's own HTTP/2 layer has dropped the connection, as opposed to the node closing or resetting it.
fn is_dropped(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| cause.to_string().contains("broken pipe") || cause.to_string().contains("timed out"))
}

/// The state that the session keeps from one stream to the next.
#[derive(Default)]
struct StreamHistory {
    registered: bool,
    stream: u64,
    refused_since: Option<Instant>,
}

impl<D: Dial> Session<D> {
    pub fn new(shared: Arc<Shared>, dialer: Arc<D>, servers: Servers, registration: RegisterRequest) -> Self {
        let gpus = Mutex::new(shared.gpus.borrow().clone());
        Self {
            dialer,
            servers: Mutex::new(servers),
            registration: Mutex::new(registration),
            gpus,
            connected: Mutex::new(None),
            disconnected_at: Mutex::new(Instant::now()),
            cluster: Mutex::new(shared.dir.known_cluster()),
            shared,
            timeouts: Mutex::default(),
        }
    }

    /// Keeps a stream open, reconnecting as needed. Returns when the cluster has permanently refused this agent.
    pub async fn run(&self) -> FatalError {
        let mut history = StreamHistory::default();
        let mut dialed = None;
        loop {
            let Some(server) = self.servers.lock().current() else {
                return FatalError::bad_input("no server to connect to");
            };

            // The span has level `ERROR`, so that warnings name the node even if `INFO` is filtered out.
            let span = tracing::error_span!("session", worker = %self.shared.executor.settings.worker_id, %server);
            let end = self.stream(&server, dialed.take(), &mut history).instrument(span.clone()).await;
            let was_connected = self.connected.lock().take().is_some();
            if was_connected {
                *self.disconnected_at.lock() = Instant::now();
            }

            if let Some(exit) = span.in_scope(|| self.handle_stream_end(&server, &end, &mut history)) {
                return exit;
            }

            match end {
                StreamEnd::NewGpus => {
                    span.in_scope(|| self.replace_for_new_gpus());
                    history = StreamHistory::default();
                }
                StreamEnd::Moved(channel) => dialed = Some(channel),
                StreamEnd::Broken(_) | StreamEnd::TimedOut(_) | StreamEnd::Refused(_) => {
                    let shortest_lease = self.shared.leases.shortest();
                    let delay = self.servers.lock().record_stream_loss(shortest_lease);
                    sleep(delay).await;
                }
            }
        }
    }

    /// Tells the cluster, if a node is connected, that this session accepts no more jobs, and that jobs still running
    /// after `drain_timeout` are evicted. The drain ends with the session: the next session accepts jobs again.
    pub async fn announce_drain(&self, drain_timeout: Duration) {
        let Some((channel, span)) = self.connected.lock().clone() else { return };

        let deadline_ms = u64::try_from(drain_timeout.min(MAX_DRAIN_TIMEOUT).as_millis()).unwrap_or(u64::MAX).max(1);
        let drain = DrainWorker { request_id: uuid::Uuid::now_v7().to_string(), deadline_ms, ..DrainWorker::default() };
        let session_id = self.shared.id();
        let wish = Some(Wish::Drain(drain));
        let request = UpdateWorkerStatusRequest { session_id, wish, ..Default::default() };

        let call = rpc::unary(channel, rpc::UPDATE_WORKER_STATUS, request.encode_to_vec());
        match timeout(self.shutdown_timeout(ANNOUNCE_TIMEOUT), call).await {
            Ok(Ok(_)) => tracing::info!(parent: &span, "announced the drain to the cluster"),
            Ok(Err(status)) => tracing::warn!(parent: &span, %status, "could not announce the drain"),
            Err(_) => tracing::warn!(parent: &span, "timed out announcing the drain"),
        }
    }

    /// Tells the cluster that the session is over, if a node is connected.
    pub async fn unregister(&self) {
        let Some((channel, span)) = self.connected.lock().take() else { return };
        let request = UnregisterWorkerRequest { session_id: self.shared.id(), ..Default::default() };

        let call = rpc::unary(channel, rpc::UNREGISTER_WORKER, request.encode_to_vec());
        match timeout(self.shutdown_timeout(UNREGISTER_TIMEOUT), call).await {
            Ok(Ok(_)) => tracing::info!(parent: &span, "unregistered"),
            Ok(Err(status)) => tracing::warn!(parent: &span, %status, "could not unregister"),
            Err(_) => tracing::warn!(parent: &span, "timed out unregistering"),
        }
    }

    fn shutdown_timeout(&self, usual: Duration) -> Duration {
        self.timeouts.lock().attach_timeout(usual, None)
    }

    /// Logs why a stream has ended. Returns an error if the agent must exit.
    fn handle_stream_end(&self, server: &str, end: &StreamEnd, history: &mut StreamHistory) -> Option<FatalError> {
        match end {
            StreamEnd::Broken(reason) => tracing::info!(why = reason, "not connected to this node"),
            StreamEnd::TimedOut(reason) => tracing::info!(why = reason, "not connected to this node"),
            StreamEnd::Moved(_) => tracing::info!("moving the stream, as the node has asked"),
            StreamEnd::NewGpus => {}
            StreamEnd::Refused(refusal) => return self.handle_refusal(server, refusal, history),
        }
        None
    }

    fn handle_refusal(&self, server: &str, refusal: &FatalError, history: &mut StreamHistory) -> Option<FatalError> {
        tracing::warn!(why = refusal.message, "this node refuses the agent");
        let since = *history.refused_since.get_or_insert_with(Instant::now);

        if since.elapsed() < REFUSAL_GRACE_PERIOD {
            return None;
        }

        // Wait for running jobs until their leases expire. None is extended without a session.
        self.shared.leases.refuse_expired();
        if self.runs_jobs() {
            return None;
        }

        let hint = match refusal.code {
            NOT_ALLOWED => "; to enroll this machine again, start the agent with a new --token",
            _ => "",
        };
        Some(FatalError { code: refusal.code, message: format!("refused by {server}: {}{hint}", refusal.message) })
    }

    /// Connects to `server`, registers the session if necessary, and serves a stream until it ends. `dialed` is an
    /// existing connection to `server`, if the agent is moving there from another node.
    async fn stream(&self, server: &str, dialed: Option<Channel>, history: &mut StreamHistory) -> StreamEnd {
        let timeouts = self.link_timeouts();
        let started_at = Instant::now();
        let dial_result = match dialed {
            Some(channel) => Ok(channel),
            None => self.dial(server).await,
        };
        let channel = match dial_result {
            Ok(channel) => channel,
            Err(error) => {
                self.record_if_timed_out(started_at, timeouts.connect);
                return StreamEnd::Broken(error.to_string());
            }
        };
        *self.connected.lock() = Some((channel.clone(), Span::current()));

        if !history.registered {
            if let Err(end) = self.register(channel.clone()).await {
                return end;
            }
            history.registered = true;
        }

        history.stream += 1;
        let (messages, incoming) = match self.with_attach_timeout(self.attach(channel, history.stream)).await {
            Some(Ok(attached)) => attached,
            Some(Err(end)) => return end,
            None => return StreamEnd::TimedOut("the node did not attach in time"),
        };

        let end = self.serve(server, messages, incoming, history).await;
        let exceeded_timeout = matches!(end, StreamEnd::TimedOut(_)).then_some(timeouts.ping);
        self.timeouts.lock().stream_ended(started_at.elapsed(), exceeded_timeout);
        end
    }

    /// Awaits a call that needs a quorum, and records its latency. Returns `None` on a timeout.
    async fn with_attach_timeout<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> Option<Result<T, E>> {
        let limit = self.attach_timeout();
        let started_at = Instant::now();
        let answer = timeout(limit, call).await.ok();

        match answer {
            Some(Ok(_)) => self.timeouts.lock().record_attach_time(started_at.elapsed()),
            _ => self.record_if_timed_out(started_at, limit),
        }
        answer
    }

    /// Lengthens the timeouts if the last untried node has timed out. A single timeout may mean that one node is hung
    /// or partitioned, but if all nodes fail, the cluster or the network is slow.
    fn record_if_timed_out(&self, started_at: Instant, limit: Duration) {
        if started_at.elapsed() >= limit && !self.servers.lock().has_untried() {
            self.timeouts.lock().record_attach_time(limit);
        }
    }

    async fn dial(&self, server: &str) -> io::Result<Channel> {
        self.dialer.dial_with_timeouts(server, self.link_timeouts()).await
    }

    fn link_timeouts(&self) -> Timeouts {
        let usual = if self.uses_long_timeouts() { Timeouts::LARGE_CLUSTER } else { Timeouts::DEFAULT };
        let lease = self.shared.leases.shortest();
        self.timeouts.lock().link_timeouts(usual, lease)
    }

    fn has_long_leases(&self) -> bool {
        self.shared.leases.shortest().is_none_or(|shortest| shortest >= MIN_LONG_LEASE)
    }

    fn uses_long_timeouts(&self) -> bool {
        self.has_long_leases() && self.servers.lock().is_large()
    }

    fn attach_timeout(&self) -> Duration {
        let usual = if self.uses_long_timeouts() {
            LARGE_CLUSTER_ATTACH_TIMEOUT
        } else if self.servers.lock().has_untried() {
            FAST_ATTACH_TIMEOUT
        } else {
            SLOW_ATTACH_TIMEOUT
        };

        let lease = self.shared.leases.shortest();
        self.timeouts.lock().attach_timeout(usual, lease)
    }

    fn registration(&self) -> RegisterRequest {
        let mut registration = self.registration.lock().clone();
        if self.shared.lifetime != Lifetime::UNLIMITED {
            // The cluster counts the lifetime from the registration, so recompute it for each try.
            registration
                .labels
                .insert(lifetime::LABEL.to_owned(), self.shared.lifetime.remaining().as_secs().to_string());
        }
        self.gpus.lock().add_model_label(&mut registration.labels);
        registration
    }

    async fn register(&self, channel: Channel) -> Result<(), StreamEnd> {
        crate::failpoint!("agent::before-register");
        let call = rpc::unary(channel, rpc::REGISTER, self.registration().encode_to_vec());
        self.with_attach_timeout(call).await.ok_or(StreamEnd::TimedOut("no answer to Register in time"))??;

        // After registration, the attempts that an earlier process has declined need no more reports. Forget them.
        let dir = Arc::clone(&self.shared.dir);
        let declined = self.shared.roster.declined();
        self.shared.tasks.spawn_blocking(move || {
            if let Err(error) = dir.reserve().retry_when_full(|| dir.journal().mark_registered()) {
                tracing::warn!(%error, "cannot start a new journal yet");
                return;
            }
            for key in declined {
                dir.journal().forget(key);
                discard(&dir.attempt_dirs(key).record);
            }
        });
        Ok(())
    }

    async fn attach(
        &self,
        channel: Channel,
        stream: u64,
    ) -> Result<(mpsc::Sender<WorkerMessage>, Streaming<NodeMessage>), StreamEnd> {
        let attempts = self.shared.roster.attach();
        let registration = RegisterRequest { adopted: Vec::new(), dead: Vec::new(), ..self.registration() };
        let attach = Attach { session_id: self.shared.id(), stream, attempts, registration: Some(registration) };

        let (messages, outgoing) = mpsc::channel(SEND_QUEUE_LEN);
        let first = WorkerMessage { kind: Some(Kind::Attach(attach)) };
        messages
            .try_send(first)
            .map_err(|_| StreamEnd::Broken("cannot send a message on the new stream".to_owned()))?;

        let mut client = WorkerAgentServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut incoming = client.worker_stream(ReceiverStream::new(outgoing)).await?.into_inner();
        self.wait_for_attached(&mut incoming).await?;
        Ok((messages, incoming))
    }

    /// Exchanges messages on an attached stream, and returns why the stream ended.
    async fn serve(
        &self,
        server: &str,
        messages: mpsc::Sender<WorkerMessage>,
        mut incoming: Streaming<NodeMessage>,
        history: &mut StreamHistory,
    ) -> StreamEnd {
        tracing::info!(stream = history.stream, "attached");
        history.refused_since = None;
        self.servers.lock().record_success();
        self.shared.executor.files.nodes.follow(self.servers.lock().clone());
        *self.shared.last_leader_reply.lock() = Instant::now();
        self.shared.roster.schedule_heartbeat(HeartbeatTrigger::Requested);

        let pump = outbound::pump(Arc::clone(&self.shared), messages.clone());
        tokio::pin!(pump);
        let mut check_timer = interval(STREAM_CHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut jumps = ClockJumpDetector::new();
        // Completes with a connection to another node, after a `Spread` message has asked the agent to move there.
        let mut moving: BoxFuture<'_, Channel> = Box::pin(pending());

        loop {
            tokio::select! {
                message = incoming.message() => match message {
                    Ok(Some(NodeMessage { kind: Some(node_message::Kind::Spread(spread)) })) => {
                        let addresses = self.servers.lock().apply_spread(spread);
                        if !addresses.is_empty() {
                            moving = Box::pin(self.move_to(addresses));
                        }
                    }
                    Ok(Some(message)) => {
                        if let Err(end) = self.check_cluster(&message) {
                            return end;
                        }
                        self.handle_message(message);
                    }
                    Ok(None) => return StreamEnd::Broken("the node closed the stream".to_owned()),
                    Err(status) => return status.into(),
                },
                channel = &mut moving => {
                    self.leave(server.to_owned(), messages, incoming);
                    return StreamEnd::Moved(channel);
                }
                // Sending has failed. The receiving half may have a more precise error.
                () = &mut pump => return match incoming.message().now_or_never() {
                    Some(Err(status)) => status.into(),
                    _ => StreamEnd::Broken("cannot send messages on this connection any more".to_owned()),
                },
                _ = check_timer.tick() => if let Some(end) = self.check_stream(&mut jumps) {
                    return end;
                },
            }
        }
    }

    /// Runs the periodic checks of an open stream. Returns the reason if the stream should be closed.
    fn check_stream(&self, jumps: &mut ClockJumpDetector) -> Option<StreamEnd> {
        inbound::sweep(&self.shared);

        // A clock jump means that the machine was paused, so leases may have expired unnoticed. Send a heartbeat: the
        // leader then refuses those leases, which stops their attempts.
        if jumps.has_jumped() {
            self.shared.roster.schedule_heartbeat(HeartbeatTrigger::Requested);
        }

        if self.has_new_gpus() {
            return Some(StreamEnd::NewGpus);
        }
        self.is_cut_off().then_some(StreamEnd::TimedOut("the leader does not answer heartbeats through this node"))
    }

    /// Handles messages until `Attached` has arrived.
    async fn wait_for_attached(&self, incoming: &mut Streaming<NodeMessage>) -> Result<(), StreamEnd> {
        loop {
            let Some(message) = incoming.message().await? else {
                return Err(StreamEnd::Broken("the node closed the stream".to_owned()));
            };
            self.check_cluster(&message)?;
            let done = matches!(message.kind, Some(node_message::Kind::Attached(_)));
            self.handle_message(message);
            if done {
                return Ok(());
            }
        }
    }

    fn handle_message(&self, message: NodeMessage) {
        match message.kind {
            Some(node_message::Kind::Attached(attached)) => self.update_cluster(attached),
            Some(node_message::Kind::OpenTerminal(order)) => {
                let Some(server) = self.servers.lock().current() else { return };
                self.shared.open_terminal(Arc::clone(&self.dialer), server, order);
            }
            Some(kind) => inbound::handle_message(&self.shared, kind),
            None => {}
        }
    }

    /// Rejects a node of the old cluster after the cluster has been restored from a backup on other nodes. Such a node
    /// would start jobs that the restored cluster also runs.
    fn check_cluster(&self, message: &NodeMessage) -> Result<(), StreamEnd> {
        let Some(node_message::Kind::Attached(attached)) = &message.kind else { return Ok(()) };
        if attached.recovered_at_ms < self.cluster.lock().recovered_at_ms {
            let reason = "this node is outdated: its cluster was restored from a backup on other nodes";
            return Err(StreamEnd::Broken(reason.to_owned()));
        }
        Ok(())
    }

    /// Updates the known nodes, and saves them for the next agent process.
    fn update_cluster(&self, Attached { peers, recovered_at_ms, next, removed_cas, takes_gpu_reports, .. }: Attached) {
        self.shared.reports_gpus.store(takes_gpu_reports, Ordering::Relaxed);
        self.dialer.distrust(removed_cas);

        // A restored cluster may not know that a frozen attempt was freed.
        if recovered_at_ms != self.cluster.lock().recovered_at_ms {
            self.shared.leases.refuse_expired();
        }
        if peers.is_empty() {
            return;
        }

        let members_changed = {
            let mut servers = self.servers.lock();
            servers.set_failover(next);
            servers.update_members(&peers)
        };

        let reported = KnownCluster { peers, recovered_at_ms };
        let mut cluster = self.cluster.lock();
        let needs_saving = members_changed || cluster.recovered_at_ms != recovered_at_ms;
        if !needs_saving {
            return;
        }
        cluster.clone_from(&reported);
        drop(cluster);

        let dir = Arc::clone(&self.shared.dir);
        self.shared.tasks.spawn_blocking(move || {
            if let Err(error) = dir.save_known_cluster(&reported) {
                tracing::warn!(%error, "cannot save the node addresses");
            }
        });
    }

    /// Whether to try another node, because the leader has not answered heartbeats through this one for too long. A
    /// gateway without a majority extends no lease, so the agent must leave it while its leases still last.
    fn is_cut_off(&self) -> bool {
        let Some(shortest) = self.shared.leases.shortest() else { return false };
        let ping = self.link_timeouts().ping;
        let servers = self.servers.lock();

        // Wait longer in a large cluster: if it is merely slow, thousands of reconnecting agents would make it slower.
        let longest = Duration::from_secs(if servers.is_large() { 30 } else { 12 }).max(3 * ping);
        let max_silence = (shortest / 2).clamp(Duration::from_secs(2), longest);
        servers.has_alternative() && self.shared.last_leader_reply.lock().elapsed() > max_silence
    }

    /// Returns once the agent has had neither a job nor a connection to a node for `idle_timeout`; never if that is
    /// `None`. A provisioned machine that has lost its cluster must not cost money forever.
    ///
    /// The agent also waits out its longest lease, because the leader accepts an unacknowledged result until then.
    pub async fn wait_until_abandoned(&self, idle_timeout: Option<Duration>) -> FatalError {
        let Some(idle_timeout) = idle_timeout else { return pending().await };
        let mut last_job_at = Instant::now();
        loop {
            sleep(STREAM_CHECK_INTERVAL).await;
            if self.runs_jobs() {
                last_job_at = Instant::now();
            }

            let without_node = self.without_node();
            let idle_time = last_job_at.elapsed().min(without_node);
            if idle_time >= idle_timeout && without_node >= self.shared.leases.longest().unwrap_or_default() {
                let minutes = idle_time.as_secs() / 60;
                return FatalError::unreachable(format!(
                    "no job and no node for {minutes} minutes: the cluster is lost"
                ));
            }
        }
    }

    fn runs_jobs(&self) -> bool {
        self.shared.roster.all().iter().any(|attempt| attempt.phase() != Phase::Ended)
    }

    /// How long the agent has had no connection to any node.
    fn without_node(&self) -> Duration {
        if self.connected.lock().is_some() { Duration::ZERO } else { self.disconnected_at.lock().elapsed() }
    }
}

impl Shared {
    /// The id of the session.
    pub fn id(&self) -> String {
        self.dir.journal().session().to_string()
    }

    fn open_terminal(self: &Arc<Self>, dialer: Arc<impl Dial>, server: String, order: OpenTerminal) {
        let terminal = terminal::serve(dialer, server, Arc::clone(self), order);
        self.tasks.spawn(terminal.in_current_span());
    }

    pub fn next_sequence(&self) -> u64 {
        self.sequence.fetch_add(1, Ordering::Relaxed) + 1
    }
}
