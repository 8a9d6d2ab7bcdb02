//! The composition root: builds the parts of a node, starts their tasks, and stops them in order.
//!
//! ```text
//! Credentials ─ Peers ─ raft::Handle ─┬─ services ─ AuthLayer ─ TLS listener
//!                                     ├─ work: gateway, leader's loops, log plane
//!                                     ├─ founding, membership, Hello, upgrades, certificate renewal
//!                                     └─ probes over HTTP
//! ```
//!
//! [`Tasks`] owns every task, and all tasks end with one token. The node stops on a signal, when its replica or one of
//! its tasks fails, or when the cluster has removed it. A leader hands its leadership over first.

mod founding;
pub mod platform;
mod registry;
pub(crate) mod replica;
mod tasks;

use std::{sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_client::{
    failure::{CommandResult, Failure},
    pki::address_book::AddressBook,
    stdio,
};
use hodei_logs::measure;
use hodei_raft::{Handle, Leadership, Topic};
use hodei_state::{State, ids::NodeId};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::{Layer as _, util::MapResponseLayer};

use self::{
    platform::{ListenForStop, OpenStore, Platform, Ports, StartReplica},
    registry::StateRegistry,
    replica::OpenReplica,
    tasks::Tasks,
};
use crate::{
    api::{
        self, Services,
        cluster::{Cluster, NodeParts},
        fleet::providers::Providers,
        peer::Peer,
        scheduling::limits::Limits,
        security::{keys::Keys, secrets::Secrets},
        workflows::{schedules::Schedules, templates::Templates},
    },
    archive::Archive,
    audit,
    backup::{self, Backups},
    config::{AdvertisedAddress, Config},
    data_dir::{DataDir, Identity},
    doctor::Doctor,
    grpc,
    members::{
        membership,
        peers::{
            Peers,
            hello::{self, HelloSender, Inbox, LocalNode},
        },
        twin::{self, TwinDetector},
        upgrade::{Announcer, Finalizer},
    },
    metrics::{Metrics, of_node::Sources},
    notifier::Notifier,
    pki::{
        ca_tracker::CaTracker,
        credentials::{self, Credentials},
        http_port::HttpPort,
        renewal::Renewal,
    },
    ports::{self, auth::AuthLayer, cors::Origins, drain, health, http, listener, measure::Measure},
    provisioning::{self, Inspector},
    startup::{
        opened::Node,
        work::{self, Work},
    },
};

/// Builds the routes of the HTTP API, whose crate depends on this one.
pub type HttpApi = fn(Arc<Services>) -> axum::Router;

/// When the node prints the line `ready` to stdout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ready {
    /// As soon as the node accepts connections, with or without a quorum.
    Accepts,
    /// Once the node can take jobs: it is a voter and answers linearizable reads.
    TakesJobs,
    Never,
}

/// How long a stopping leader waits for another node to take over.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for requests and streams in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the replica may take to flush its pending writes.
const REPLICA_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a removed node waits to leave Raft's membership. Until it has left, the majority may need its vote.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the node until a signal, a fatal error or its removal from the cluster.
///
/// # Errors
/// Why the node could not start, or why it stopped.
#[boxed]
pub async fn serve(mut node: Node, identity: Identity, ready: Ready, http_api: HttpApi) -> CommandResult {
    let reach = node.reach();
    let sockets = node.sockets.take().ok_or_else(|| Failure::other("the node has no listening socket"))?;
    let opened = PreparedNode { config: node.config, dir: node.dir, identity, reach };
    serve_on(Platform::of_this_machine(sockets)?, opened, ready, http_api).await
}

/// Everything that a node needs to run, except its [`Platform`].
pub struct PreparedNode {
    pub config: Config,
    pub dir: DataDir,
    pub identity: Identity,
    pub reach: AdvertisedAddress,
}

/// Like [`serve`], on any platform.
///
/// # Errors
/// Why the node could not start, or why it stopped.
#[boxed]
pub async fn serve_on(platform: Platform, node: PreparedNode, ready: Ready, http_api: HttpApi) -> CommandResult {
    let Platform { ports, start_replica, open_archive, listen_for_stop } = platform;
    let (app, tasks) = App::start(node, ports, &start_replica, &open_archive, http_api).await?;
    let result = tokio::select! {
        result = app.run(ready, listen_for_stop) => result,
        failure = tasks.failed() => Err(failure),
    };

    app.drain(tasks).await;
    result
}

struct App {
    config: Config,
    dir: Arc<DataDir>,
    identity: Identity,
    reach: AdvertisedAddress,
    /// Where another process with this node's identity may run.
    twin_address: Option<String>,
    myself: Arc<LocalNode>,
    credentials: Credentials,
    ca_tracker: CaTracker,
    peers: Arc<Peers>,
    handle: Handle,
    work: Work,
    metrics: Arc<Metrics>,
    backups: Arc<Backups>,
    doctor: Arc<Doctor>,
    finalizer: Finalizer,
    /// Cancelled when the node stops; ends all tasks.
    stop: CancellationToken,
    /// Cancelled when another member reports that this node was removed.
    removed: CancellationToken,
    /// Signals that founding is complete. It is cancelled once this node has founded the cluster, or at once if this
    /// node is not the founder.
    founded: CancellationToken,
}

impl App {
    /// Opens the replica, builds all parts of the node, and starts their tasks.
    async fn start(
        PreparedNode { config, dir, identity, reach }: PreparedNode,
        ports: Ports,
        start_replica: &StartReplica,
        open_archive: &OpenStore,
        http_api: HttpApi,
    ) -> Result<(Self, Tasks), Failure> {
        // Open the replica. If it has lost data, the node gets a new identity here.
        let previous_address = hodei_client::pki::node_files::saved_address(&dir);
        let advertise = advertised_address(&reach, &config, &dir, previous_address.as_deref()).await?;
        let previous_start = identity.start_counter;
        let OpenReplica { mut identity, credentials, client_tls, peers, handle } =
            replica::open_or_replace(&config, &dir, identity, &advertise, start_replica).await?;
        let pki_failure =
            |error: hodei_client::pki::PkiError| Failure::other(format!("{}: {error}", dir.path().display()));
        let server_tls = watch::Sender::new(Arc::new(credentials.server_config().map_err(pki_failure)?));
        if !identity.log_begun {
            identity.log_begun = true;
            dir.write_identity(&identity)?;
        }

        let dir = Arc::new(dir);
        let subject = credentials::node_subject(identity.cluster_id, identity.node_id);
        let http_port = HttpPort::new(dir.clone(), credentials.ca.clone(), subject, &advertise, &config.web);
        let http_tls = watch::Sender::new(Arc::new(http_port.load()?));

        let announcer = Arc::new(Announcer::start(&dir, &identity, &advertise, previous_start, config.finalize_after)?);
        let founding = credentials.key_ring.founding();
        let myself = Arc::new(LocalNode {
            cluster: identity.cluster_id,
            founding,
            node: identity.node_id,
            announcer: announcer.clone(),
        });

        // Stay silent if a copy of this node may run at its previous address. Earlier releases did not record that
        // address in the data directory, so fall back to the state.
        let previous_address =
            previous_address.or_else(|| handle.inspect(|state| Some(state.member(myself.node)?.address.clone())));
        let twin_address = twin::address_to_probe(previous_address.as_deref(), &advertise);
        if twin_address.is_none() {
            peers.resume_sending();
        }

        // Start the parts that run jobs.
        let stop = CancellationToken::new();
        let removed = CancellationToken::new();
        let founded = CancellationToken::new();
        let work = work::start(
            handle.clone(),
            peers.clone(),
            dir.path(),
            credentials.key_ring.clone(),
            peers.warnings.clone(),
            Archive::new(identity.cluster_id, config.archive.as_ref(), open_archive),
            stop.child_token(),
        )
        .map_err(|error| Failure::other(format!("{}: {error}", dir.join("logs").display())))?;
        let bundles = work.peer.bundles.clone();
        let pressure = peers.warnings.pressure.clone();
        let log_space_bytes = config.log_space.map(|mb| mb << 20);
        work.peer.background.spawn(measure::run(bundles, log_space_bytes, pressure));
        backup::remove_unfinished(&dir);

        // Build the parts for operators: backups, upgrades, the doctor and metrics.
        let ca_tracker = CaTracker::new(handle.clone(), &credentials);
        let background = work.peer.background.clone();
        let backup_config = config.backup.clone();
        let backups = Backups::new(
            handle.clone(),
            identity.cluster_id,
            dir.clone(),
            ca_tracker.clone(),
            backup_config,
            background,
        );
        let backups = Arc::new(backups);
        let finalizer =
            Finalizer { myself: myself.clone(), handle: handle.clone(), peers: peers.clone(), dir: dir.clone() };
        let doctor = Doctor::new(
            finalizer.clone(),
            backups.clone(),
            ca_tracker.clone(),
            config.alerts.clone(),
            work.peer.hub.clone(),
            work.files.archive.clone(),
        );
        let doctor = Arc::new(doctor);
        let sources = Sources {
            handle: handle.clone(),
            warnings: peers.warnings.clone(),
            dir: dir.path().to_owned(),
            cas: ca_tracker.clone(),
            doctor: doctor.clone(),
        };
        let metrics = Arc::new(Metrics::new(sources, work.peer.leader.clone()));

        let app = Self {
            config,
            dir,
            identity,
            reach,
            twin_address,
            myself,
            credentials,
            ca_tracker,
            peers,
            handle,
            work,
            metrics,
            backups,
            doctor,
            finalizer,
            stop,
            removed,
            founded,
        };

        // Serve, and keep the certificates fresh.
        let mut tasks = app.spawn(ports, http_api, server_tls.subscribe(), http_tls.subscribe())?;
        tasks.run(
            "HTTP certificate renewal",
            http_port.run(http_tls, app.ca_tracker.subscribe(), announcer.clone(), app.stop.clone()),
        );

        let renewal = Renewal {
            dir: app.dir.clone(),
            credentials: app.credentials.clone(),
            ca_tracker: app.ca_tracker.clone(),
            server: server_tls,
            client: client_tls,
            warnings: app.peers.warnings.clone(),
            handle: app.handle.clone(),
            announcer,
        };
        tasks.run("node certificate renewal", renewal.run(app.stop.clone()));
        Ok((app, tasks))
    }

    /// Starts the servers and the loops that run beside [`App::run`].
    fn spawn(
        &self,
        Ports { grpc, grpc_address, http }: Ports,
        http_api: HttpApi,
        tls: watch::Receiver<Arc<rustls::ServerConfig>>,
        http_tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    ) -> Result<Tasks, Failure> {
        let mut tasks = Tasks::new(self.stop.clone());
        let (inbox, hellos) = hello::inbox();
        self.spawn_loops(&mut tasks, inbox.clone(), hellos);
        let services = Arc::new(self.services(inbox));
        let cluster = services.cluster.clone();
        let unready: health::ReadinessCheck = Arc::new(move || cluster.unready_reason());

        // Provisioning may open additional listeners for its workers.
        let (listeners, extra_listeners) = mpsc::channel(4);
        let agents = provisioning::Agents::new(&self.dir.join("providers"));
        let provisioner = provisioning::Provisioner {
            sources: self.work.sources.clone(),
            handle: self.handle.clone(),
            cluster: self.identity.cluster_id,
            key_ring: self.credentials.key_ring.clone(),
            ca_tracker: self.ca_tracker.clone(),
            directory: self.dir.join("providers"),
            listeners: provisioning::WorkerListeners::new(grpc_address, listeners),
            agents: agents.clone(),
            bundles: self.work.files.bundles.clone(),
            notes: self.work.peer.explainer.notes.clone(),
        };
        let initial_providers = provisioning::initial_providers()?;
        tasks.run("worker provisioning", provisioning::run(provisioner, initial_providers, self.stop.clone()));

        // Accept TLS connections, including those that the HTTP port passes on. HTTP/2 connections arrive in
        // `incoming`, and HTTP/1.1 connections have a channel to their own server.
        let (http1_sender, http1_receiver) = mpsc::channel(64);
        let (http_port_sender, http_port_receiver) = mpsc::channel(64);
        let incoming = listener::incoming(
            grpc,
            extra_listeners,
            http_port_receiver,
            http1_sender,
            tls,
            http_tls,
            self.stop.clone(),
        );

        // All servers share the same routes and layers.
        let api = http_api(services.clone());
        let rpcs = grpc::routes(&services, &self.handle, unready.clone()).into_axum_router();
        let routes = Routes::from(rpcs.merge(api).merge(ports::agents::routes(self.handle.clone(), agents))).prepare();
        let stop = self.stop.clone();
        let quorum = self.watch_quorum(&mut tasks);
        let drain_layer = MapResponseLayer::new(move |response| {
            drain::end_on_stop(&stop, drain::end_without_quorum(&quorum, response))
        });
        let registry = StateRegistry::new(self.identity.cluster_id, self.handle.clone(), self.ca_tracker.clone());

        let (log, lines) = audit::Log::new();
        let directory = self.dir.join(audit::DIRECTORY);
        let keep = self.config.audit.keep;
        let writer = audit::Writer { directory, handle: self.handle.clone(), keep, lines };
        tasks.run("audit log", writer.run(self.stop.clone()));

        let auth = AuthLayer::new(Arc::new(registry), Origins::new(&self.config.web.http_allow_origins), log);
        let service = Measure.layer(drain_layer.layer(auth.layer(routes.clone())));

        if let Some(socket) = http {
            let plain = http::serve(socket, http_port_sender, unready, service.clone(), self.stop.clone());
            tasks.spawn("plain HTTP server", async move { plain.await.map_err(|error| error.to_string()) });
        }
        tasks.run("HTTP/1.1 server", ports::http1::serve(http1_receiver, service, self.stop.clone()));
        for (name, server, incoming) in [
            (
                "HTTP/2 server for nodes and agents",
                hodei_common::http2::internal_server(),
                incoming.of_nodes_and_agents,
            ),
            ("HTTP/2 server for clients", hodei_common::http2::public_server(), incoming.of_clients),
        ] {
            let serving = server
                .layer(Measure)
                .layer(drain_layer.clone())
                .layer(auth.clone())
                .add_routes(routes.clone())
                .serve_with_incoming_shutdown(incoming, self.stop.clone().cancelled_owned());
            tasks.spawn(name, async move { serving.await.map_err(|error| error.to_string()) });
        }
        Ok(tasks)
    }

    /// Starts the task that checks the quorum for all idle streams.
    fn watch_quorum(&self, tasks: &mut Tasks) -> drain::QuorumWatch {
        let handle = self.handle.clone();
        let loss = self.work.peer.hub.quorum_loss().clone();
        let quorum = drain::QuorumWatch { loss, slack: Arc::new(move || handle.slack()) };

        let handle = self.handle.clone();
        let monitor = quorum.clone().monitor(move |deadline| {
            let handle = handle.clone();
            async move { handle.read(deadline).await.is_ok() }
        });
        let stop = self.stop.clone();
        tasks.run("quorum monitor", async move {
            stop.run_until_cancelled(monitor).await;
        });
        quorum
    }

    fn spawn_loops(&self, tasks: &mut Tasks, inbox: Inbox, hellos: mpsc::Receiver<hodei_state::command::NodeHello>) {
        // A cluster that was restored as a copy must not repeat the original's notifications.
        if !self.backups.is_copy() {
            let command = self.config.notify.clone().map(|hook| hook.command);
            let notifier = Notifier::new(self.handle.clone(), command, self.peers.warnings.clone());
            tasks.run("notifications", notifier.run(self.stop.clone()));
        }

        let hello_sender = HelloSender {
            myself: (*self.myself).clone(),
            peers: self.peers.clone(),
            seeds: self.config.peers.clone(),
            handle: self.handle.clone(),
            dir: self.dir.clone(),
            inbox,
            removed: self.removed.clone(),
            met_other_founding: false,
        };
        tasks.run("Hello", hello_sender.run(self.stop.clone()));

        let announcer = self.myself.announcer.clone();
        let peers = self.peers.clone();
        let dir = self.dir.clone();
        tasks.run("address monitor", self.reach.clone().monitor(announcer, peers, dir, self.stop.clone()));
        tasks.run("Hello committer", hello::commit(self.handle.clone(), hellos, self.stop.clone()));
        tasks.run("upgrade finalizer", self.finalizer.clone().run(self.stop.clone()));
        tasks.run("doctor", self.doctor.clone().run(self.stop.clone()));
        tasks.run("backups", self.backups.clone().run(self.stop.clone()));
        tasks.run("metrics", self.metrics.clone().run(self.stop.clone()));
        tasks.run("membership loop", membership::run(self.handle.clone(), self.peers.clone(), self.stop.clone()));
    }

    fn services(&self, inbox: Inbox) -> Services {
        let myself = self.myself.clone();
        let handle = self.handle.clone();
        let peers = self.peers.clone();
        let key_ring = self.credentials.key_ring.clone();
        let directory = self.dir.join("providers");
        let inspector = Inspector::new(
            handle.clone(),
            peers.clone(),
            self.identity.cluster_id,
            key_ring,
            self.work.sources.clone(),
            directory,
        );

        Services {
            cluster: Arc::new(Cluster::new(
                self.finalizer.clone(),
                &self.credentials,
                self.ca_tracker.clone(),
                NodeParts {
                    backups: self.backups.clone(),
                    census: self.work.peer.census.clone(),
                    doctor: self.doctor.clone(),
                    metrics: self.metrics.clone(),
                    settings: self.config.dump().unwrap_or_default(),
                },
                self.founded.clone(),
            )),
            audit: api::security::audit::Audit::new(handle.clone(), peers.clone(), self.dir.join(audit::DIRECTORY)),
            secrets_keys: api::security::secrets_key::SecretsKeys::new(
                handle.clone(),
                self.credentials.key_ring.clone(),
            ),
            files: self.work.files.clone(),
            jobs: self.work.jobs.clone(),
            keys: Keys::new(self.handle.clone()),
            cas: api::security::cas::Cas::new(
                handle.clone(),
                self.identity.cluster_id,
                self.ca_tracker.clone(),
                self.credentials.key_ring.clone(),
            ),
            limits: Limits::new(self.handle.clone()),
            logs: self.work.logs.clone(),
            pipelines: self.work.pipelines.clone(),
            schedules: Schedules::new(handle.clone(), self.work.pipelines.clone()),
            terminals: self.work.peer.terminals.clone(),
            templates: Templates::new(handle.clone()),
            metrics: api::metrics::Metrics::new(
                self.metrics.clone(),
                handle.clone(),
                peers.clone(),
                self.work.peer.background.clone(),
            ),
            providers: Providers::new(self.work.files.clone(), inspector.clone()),
            peer: Peer::new(myself, handle, peers, inbox, self.work.peer.clone(), self.metrics.clone(), inspector),
            scheduler: self.work.scheduler.clone(),
            secrets: Secrets::new(self.handle.clone(), self.credentials.key_ring.clone(), self.work.sources.clone()),
            workers: self.work.workers.clone(),
        }
    }

    /// Prints `ready` when the node is ready, then waits for a reason to stop.
    async fn run(&self, ready: Ready, listen_for_stop: ListenForStop) -> CommandResult {
        let stop_signal =
            listen_for_stop().map_err(|error| Failure::other(format!("cannot listen for signals: {error}")))?;
        let myself = self.myself.clone();
        let peers = self.peers.clone();
        let dir = self.dir.clone();
        let twin = TwinDetector { myself, peers, dir };
        tracing::info!(node = self.myself.node, cluster = %self.myself.cluster, address = self.myself.address(), "serving");

        // This future resolves only on an error, so that becoming ready does not end the `select!` below.
        let becoming_ready = async {
            founding::complete(&self.handle, &self.dir, &self.identity, &self.credentials, &self.myself).await?;
            self.founded.cancel();
            if ready == Ready::TakesJobs {
                wait_until_ready(&self.handle, self.myself.node).await;
                stdio::line("ready")?;
            }
            std::future::pending::<Result<(), Failure>>().await
        };
        if ready == Ready::Accepts {
            stdio::line("ready")?;
        }

        tokio::select! {
            () = stop_signal => Ok(0),
            other = twin.detect(self.twin_address.clone()) => Err(other),
            fatal = self.handle.fatal() => Err(Failure::other(fatal.to_string())),
            () = wait_until_removed(&self.handle, self.myself.node, &self.removed) => {
                Err(Failure::not_allowed(format!("node {} was removed from the cluster", self.myself.node)))
            }
            result = becoming_ready => result.map(|()| 0),
        }
    }

    /// Hands the leadership over, waits for requests in flight, and stops. Every step has a timeout.
    async fn drain(self, tasks: Tasks) {
        tracing::info!("stopping");
        let is_leader = matches!(*self.handle.leadership().borrow(), Leadership::Leading { .. });
        if is_leader && self.handle.status().voters.len() > 1 {
            match timeout(LEADER_TRANSFER_TIMEOUT + self.handle.slack(), self.handle.transfer_leader(None)).await {
                Ok(Ok(_)) => tracing::info!("transferred leadership"),
                Ok(Err(error)) => tracing::warn!(%error, "cannot transfer leadership"),
                Err(_) => tracing::warn!("leadership transfer timed out"),
            }
        }

        self.stop.cancel();
        self.work.shutdown().await;
        tasks.shutdown(DRAIN_TIMEOUT).await;
        if timeout(REPLICA_SHUTDOWN_TIMEOUT, self.handle.shutdown()).await.is_err() {
            tracing::error!("the replica did not stop in time");
        }
    }
}

/// The address at which others reach this node.
async fn advertised_address(
    reach: &AdvertisedAddress,
    config: &Config,
    dir: &DataDir,
    previous_address: Option<&str>,
) -> Result<String, Failure> {
    let book = dir.read_toml::<AddressBook>("peers.toml")?.unwrap_or_default();
    let members: Vec<_> =
        book.entries().map(|(_, address, _)| address.to_owned()).chain(config.peers.iter().cloned()).collect();
    reach.find(&members, previous_address, None).await
}

/// Resolves once this node answers linearizable reads and is a voter.
async fn wait_until_ready(handle: &Handle, me: NodeId) {
    let mut changes = handle.subscribe(Topic::Any);
    loop {
        let read = handle.read(Instant::now() + Duration::from_secs(1)).await;
        let is_voter = handle.status().voters.contains(&me);
        if is_voter && read.is_ok_and(|view| view.state.cluster().is_some()) {
            return;
        }
        // A change of Raft's membership is not a change of the state and causes no notification, so poll as well.
        let _ = timeout(Duration::from_millis(50), changes.changed()).await;
    }
}

/// Resolves once this node has left the cluster: its removal is committed, and Raft no longer counts it as a voter or
/// learner. Until then the others may need its vote, even for the change that removes it. `removal_reported` is
/// cancelled when another member reports that the node was removed, which ends the wait at once.
async fn wait_until_removed(handle: &Handle, me: NodeId, removal_reported: &CancellationToken) {
    let mut members = handle.subscribe(Topic::Members);
    let removed = |state: &State| state.member(me).is_some_and(|member| member.removed_at.is_some());
    while !removal_reported.is_cancelled() && !handle.inspect(removed) {
        tokio::select! {
            () = removal_reported.cancelled() => {}
            changed = members.changed() => if changed.is_err() { return std::future::pending().await },
        }
    }

    let leaving = async {
        while handle.status().has_member(me) && !removal_reported.is_cancelled() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let _ = timeout(LEAVE_TIMEOUT, leaving).await;
}
