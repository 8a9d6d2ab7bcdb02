//! The session of one simulated worker. It opens, serves and moves its stream as `hodei_agent::session` does.

use std::{error::Error, future::pending, rc::Rc, time::Duration};

use futures::future::LocalBoxFuture;
use hodei_agent::{
    host::{clock::BootTime, error::FatalError},
    link::{
        Dial as _, Timeouts, VERSION,
        identity::Identity,
        servers::Servers,
        tls::{TlsDialer, client_config},
    },
    session::LARGE_CLUSTER_ATTACH_TIMEOUT,
    startup::serve::{ISOLATION, KIND, LIMITS},
};
use hodei_proto::v1::{
    Attach, Capacity, NodeMessage, RegisterRequest, WorkerMessage, node_message,
    worker_agent_service_client::WorkerAgentServiceClient, worker_message::Kind,
};
use tokio::{
    sync::{Notify, Semaphore, mpsc, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};
use uuid::Uuid;

use crate::{
    attempts::Attempts,
    process::{Launcher, Program},
    tally::SharedTally,
};

/// For a node's answer while there are other nodes to try, and for that of the last one.
const ATTACH_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];
/// A worker with jobs leaves a node through which the leader has not answered for half a lease, but at most so long: in a small
/// cluster, and in a large one.
const ANSWER_TIMEOUTS: [Duration; 2] = [Duration::from_secs(12), Duration::from_secs(30)];
/// How many messages the connection takes before it has sent them.
const AHEAD: usize = 8;

type Failure = Box<dyn Error>;

pub struct Worker {
    dialer: TlsDialer,
    servers: Servers,
    registration: RegisterRequest,
    is_registered: bool,
    /// The number of the newest stream.
    stream: u64,
    attempts: Attempts,
    tally: SharedTally,
    gateway: watch::Sender<Option<Channel>>,
    /// Notified when a process has printed or ended.
    changed: Rc<Notify>,
    /// Keeps a stream open that the worker has moved away from, until its node ends it.
    leaving: JoinSet<()>,
}

struct Stream {
    outgoing: mpsc::Sender<WorkerMessage>,
    incoming: Streaming<NodeMessage>,
}

impl Worker {
    pub fn new(number: usize, identity: Identity, servers: &[String], slots: u32) -> Result<Self, FatalError> {
        let (session_id, tally, scale) = (Uuid::now_v7().to_string(), SharedTally::default(), u64::from(slots));
        let labels = [KIND, (ISOLATION, "process-tree"), (LIMITS, "none")];
        let registration = RegisterRequest {
            session_id: session_id.clone(),
            capacity: Some(Capacity {
                slots,
                cpu_millis: scale * 1_000,
                memory_mb: scale * 1_024,
                storage_mb: scale * 1_024,
                gpu: 0,
            }),
            labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            version: VERSION.to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            hostname: format!("simulated-{number}"),
            boot_id: Uuid::now_v7().to_string(),
            ..RegisterRequest::default()
        };
        Ok(Self {
            dialer: TlsDialer::new(watch::channel(client_config(identity)?).1),
            servers: Servers::new(servers.to_vec(), &[]),
            registration,
            is_registered: false,
            stream: 0,
            attempts: Attempts::new(session_id, Rc::clone(&tally)),
            tally,
            gateway: watch::Sender::new(None),
            changed: Rc::default(),
            leaving: JoinSet::new(),
        })
    }

    /// Runs this program for each attempt.
    #[must_use]
    pub fn running(mut self, program: Program) -> Self {
        let changed = Rc::clone(&self.changed);
        self.attempts.launcher = Some(Launcher { program, gateway: self.gateway.subscribe(), changed });
        self
    }

    pub fn tally(&self) -> SharedTally {
        Rc::clone(&self.tally)
    }

    /// Keeps a stream for ever. Takes a permit of `starting` until the first one is open.
    pub async fn run(mut self, starting: Rc<Semaphore>) {
        let (mut permit, mut dialed) = (starting.acquire().await.ok(), None);
        loop {
            let moved = match self.open(dialed.take()).await {
                Ok(stream) => {
                    drop(permit.take());
                    let moved = self.serve(stream).await;
                    self.tally.borrow_mut().streams_lost += u64::from(moved.is_err());
                    moved
                }
                Err(failure) => Err(failure),
            };
            match moved {
                Ok(channel) => dialed = Some(channel),
                Err(failure) => {
                    let server = self.servers.current().unwrap_or_default();
                    eprintln!("{} is not connected to {server}: {failure}", self.registration.hostname);
                    self.tally.borrow_mut().gateway = None;
                    self.gateway.send_replace(None);
                    sleep(self.servers.record_stream_loss(self.attempts.shortest_lease())).await;
                }
            }
        }
    }

    async fn open(&mut self, dialed: Option<Channel>) -> Result<Stream, Failure> {
        let server = self.servers.current().ok_or("there is no server")?;
        let channel = match dialed {
            Some(channel) => channel,
            None => dial(&self.dialer, &server, self.servers.is_large()).await?,
        };
        let mut client = WorkerAgentServiceClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let patience = if self.servers.is_large() {
            LARGE_CLUSTER_ATTACH_TIMEOUT
        } else {
            ATTACH_TIMEOUTS[usize::from(!self.servers.has_untried())]
        };
        if !self.is_registered {
            timeout(patience, client.register(self.registration.clone())).await??;
            self.is_registered = true;
        }
        let stream = timeout(patience, self.attach(client)).await??;
        self.gateway.send_replace(Some(channel));
        Ok(stream)
    }

    async fn attach(&mut self, mut client: WorkerAgentServiceClient<Channel>) -> Result<Stream, Failure> {
        self.stream += 1;
        let attach = Attach {
            session_id: self.registration.session_id.clone(),
            stream: self.stream,
            attempts: self.attempts.attach(BootTime::now()),
            registration: Some(self.registration.clone()),
        };
        let (outgoing, messages) = mpsc::channel(AHEAD);
        outgoing.try_send(WorkerMessage { kind: Some(Kind::Attach(attach)) })?;
        let mut incoming = client.worker_stream(ReceiverStream::new(messages)).await?.into_inner();
        loop {
            match receive(&mut incoming).await? {
                node_message::Kind::Attached(attached) => {
                    self.servers.set_failover(attached.next);
                    self.servers.update_members(&attached.peers);
                    self.servers.record_success();
                    self.tally.borrow_mut().gateway = self.servers.current();
                    return Ok(Stream { outgoing, incoming });
                }
                order => self.attempts.obey(order, BootTime::now()),
            }
        }
    }

    /// Serves a stream until it is lost, or until the worker has a connection to the node to which it moves.
    async fn serve(&mut self, Stream { outgoing, mut incoming }: Stream) -> Result<Channel, Failure> {
        let mut moving: LocalBoxFuture<'_, (String, Channel)> = Box::pin(pending());
        let channel = loop {
            let now = BootTime::now();
            let longest = ANSWER_TIMEOUTS[usize::from(self.servers.is_large())];
            if self.attempts.shortest_lease().is_some_and(|lease| self.attempts.silence(now) > longest.min(lease / 2)) {
                return Err("the leader does not answer heartbeats through this node".into());
            }
            let pause = self.attempts.due(now).duration_since(now);
            let room = async {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                outgoing.reserve().await
            };
            tokio::select! {
                order = receive(&mut incoming) => match order? {
                    node_message::Kind::Spread(spread) => {
                        let addresses = self.servers.apply_spread(spread);
                        if !addresses.is_empty() {
                            moving = Box::pin(dial_any(self.dialer.clone(), addresses, self.servers.is_large()));
                        }
                    }
                    order => self.attempts.obey(order, BootTime::now()),
                },
                room = room => if let (room, Some(kind)) = (room?, self.attempts.next(BootTime::now())) {
                    room.send(WorkerMessage { kind: Some(kind) });
                },
                () = self.changed.notified() => {}
                (address, channel) = &mut moving => {
                    if self.servers.move_to(&address) {
                        break channel;
                    }
                    moving = Box::pin(pending());
                }
            }
        };
        self.leaving = JoinSet::new();
        self.leaving.spawn_local(async move {
            let _open = outgoing;
            let _ =
                timeout(LARGE_CLUSTER_ATTACH_TIMEOUT, async { while receive(&mut incoming).await.is_ok() {} }).await;
        });
        Ok(channel)
    }
}

async fn receive(incoming: &mut Streaming<NodeMessage>) -> Result<node_message::Kind, Failure> {
    let message = incoming.message().await?.ok_or("the node closed the stream")?;
    Ok(message.kind.ok_or("the node sent an unknown message")?)
}

async fn dial(dialer: &TlsDialer, address: &str, is_large: bool) -> std::io::Result<Channel> {
    dialer.dial_with_timeouts(address, if is_large { Timeouts::LARGE_CLUSTER } else { Timeouts::DEFAULT }).await
}

/// Connects to the first of these nodes that answers. Never returns if none does.
async fn dial_any(dialer: TlsDialer, addresses: Vec<String>, is_large: bool) -> (String, Channel) {
    for address in addresses {
        if let Ok(channel) = dial(&dialer, &address, is_large).await {
            return (address, channel);
        }
    }
    pending().await
}
