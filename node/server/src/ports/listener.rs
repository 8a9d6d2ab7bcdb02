//! Accepts TLS connections and hands them to the servers of HTTP/2 and HTTP/1.1.
//!
//! Each connection uses the newest configuration from a watch channel, so that one update replaces both the certificate
//! and the CAs. A handshake has a timeout. All handshakes of a listener share one task, so thousands of agents that
//! connect at once take one core and leave the others to Raft.
//!
//! The number of connections is limited, and some are reserved for nodes and users. Connections without a certificate
//! have a much lower limit, and deadlines ([`super::anonymous`]).

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hodei_client::pki::subject::CertifiedIdentity;
use hodei_common::{
    connection::Connection,
    net::{self, Socket},
};
use hodei_state::ids::Caller;
use nix::sys::{
    resource::{Resource, getrlimit, setrlimit},
    socket::{Backlog, listen},
};
use rustls::ServerConfig;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::JoinSet,
    time,
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use super::anonymous::{ConnectionActivity, Limited, Visitors};
use crate::pki::verify::{Chain, HTTP1};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections beyond this limit wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 16_384;
/// The node raises its soft limit of open files to this value. A higher one would slow down child processes, which
/// inherit the limit: some programs close every possible descriptor.
const OPEN_FILES: u64 = 32_768;
/// One in this many connections is reserved for nodes and users, so that agents cannot use up all of them.
const RESERVE_DIVISOR: usize = 16;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The start of the HTTP/2 connection preface. No HTTP/1.1 request begins like this.
const PREFACE: &[u8] = b"PRI";

/// A client's connection.
pub type Incoming = Limited<Connection<Client>>;

/// A TCP listener, or a simulated one.
pub trait Listener: Send + Sync {
    /// The next connection, and where it comes from. Cancel-safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Socket, SocketAddr)>>;
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Socket, SocketAddr)>> {
        Box::pin(async move {
            let (tcp, remote) = Self::accept(self).await?;
            Ok((net::socket(tcp)?, remote))
        })
    }
}

/// Enlarges a listener's backlog, so that many agents can connect at once.
pub fn with_large_backlog(listener: TcpListener) -> Box<dyn Listener> {
    // With the default backlog of 128, the kernel drops packets in a burst, and each agent loses a second or more.
    if let Err(error) = listen(&listener, Backlog::MAXCONN) {
        tracing::warn!(%error, "cannot enlarge the queue of connections");
    }
    Box::new(listener)
}

/// The incoming HTTP/2 connections, with one stream for each of the two [servers](hodei_common::http2).
pub struct Http2Connections {
    pub of_nodes_and_agents: ReceiverStream<io::Result<Incoming>>,
    pub of_clients: ReceiverStream<io::Result<Incoming>>,
}

/// What the node knows about a connection. It is in the extensions of each of the connection's requests.
#[derive(Clone, Debug)]
pub struct ConnInfo {
    /// The identity in the client's certificate, whose chain is verified. `None` if the client showed no certificate.
    pub certified: Option<CertifiedIdentity>,
    /// Empty if the client showed no certificate.
    pub chain: Chain,
    pub remote_ip: Option<IpAddr>,
    /// Tracks the connection's requests, for the limits of [`super::anonymous`].
    pub activity: ConnectionActivity,
}

/// Spawns a task that accepts connections until `stop` is cancelled or [`Http2Connections::of_clients`] is dropped.
///
/// Connections come from `listener`, from the listeners that arrive on `extra_listeners`, and from `http_streams`.
/// The latter belong to the HTTP port, which has its own certificate in `http_config`.
///
/// HTTP/2 connections are returned, and HTTP/1.1 connections go to `http1`. The protocol is chosen by ALPN, because
/// Hodei's HTTP/2 clients send nothing until the server has sent its first bytes. Only for a client without ALPN is the
/// protocol detected from the client's first bytes.
pub fn incoming(
    listener: Box<dyn Listener>,
    mut extra_listeners: mpsc::Receiver<TcpListener>,
    mut http_streams: mpsc::Receiver<TcpStream>,
    http1: mpsc::Sender<Incoming>,
    config: watch::Receiver<Arc<ServerConfig>>,
    http_config: watch::Receiver<Arc<ServerConfig>>,
    stop: CancellationToken,
) -> Http2Connections {
    let (sender, receiver) = mpsc::channel(64);
    let (internal, internal_receiver) = mpsc::channel(64);
    let limit = connection_limit();
    let connections = Arc::new(Semaphore::new(limit));
    let acceptor = Acceptor { config, http1, internal, limit, connections, visitors: Visitors::default() };
    let http_acceptor = Acceptor { config: http_config, ..acceptor.clone() };

    tokio::spawn(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(acceptor.clone().run(listener, sender.clone()));
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = sender.closed() => return,
                Some(listener) = extra_listeners.recv() => {
                    tasks.spawn(acceptor.clone().run(with_large_backlog(listener), sender.clone()));
                }
                Some(tcp) = http_streams.recv() => {
                    tasks.spawn(http_acceptor.clone().adopt(tcp, sender.clone()));
                }
                Some(_) = tasks.join_next() => {}
            }
        }
    });

    Http2Connections {
        of_nodes_and_agents: ReceiverStream::new(internal_receiver),
        of_clients: ReceiverStream::new(receiver),
    }
}

/// Raises the limit of open files if it is low, and returns three quarters of it as the connection limit. The rest is
/// kept for files, because a node that cannot open its write-ahead log exits.
fn connection_limit() -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return MAX_CONNECTIONS };
    let wanted = soft.max(OPEN_FILES).min(hard);
    let files = if setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok() { wanted } else { soft };
    usize::try_from(files / 4 * 3).map_or(MAX_CONNECTIONS, |sockets| sockets.min(MAX_CONNECTIONS))
}

enum Protocol {
    Http1,
    Http2,
}

#[derive(Clone)]
struct Acceptor {
    http1: mpsc::Sender<Incoming>,
    /// Takes the HTTP/2 connections of nodes and agents.
    internal: mpsc::Sender<io::Result<Incoming>>,
    config: watch::Receiver<Arc<ServerConfig>>,
    limit: usize,
    /// Has `limit` permits. Each open connection holds one.
    connections: Arc<Semaphore>,
    visitors: Visitors,
}

impl Acceptor {
    /// Accepts connections forever. Dropping this future cancels the handshakes in progress.
    async fn run(self, listener: Box<dyn Listener>, sender: mpsc::Sender<io::Result<Incoming>>) {
        let mut handshakes = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Handshakes that have begun come first, so that an overloaded node still completes some in time.
                biased;
                Some(()) = handshakes.next() => {}
                Some((tcp, remote, permit)) = self.accept(&*listener) => {
                    handshakes.push(self.clone().dispatch(tcp, remote, permit, sender.clone()));
                }
            }
        }
    }

    /// The next connection. `None` only if the semaphore is closed, which never happens. Cancel-safe.
    async fn accept(&self, listener: &dyn Listener) -> Option<(Socket, SocketAddr, OwnedSemaphorePermit)> {
        let permit = self.connections.clone().acquire_owned().await.ok()?;
        loop {
            match listener.accept().await {
                Ok((tcp, remote)) => return Some((tcp, remote, permit)),
                // Most likely, the process has no free file descriptors. Other connections will be closed meanwhile.
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }
            time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }

    /// Takes a connection that another listener has accepted.
    async fn adopt(self, tcp: TcpStream, sender: mpsc::Sender<io::Result<Incoming>>) {
        let (Ok(permit), Ok(remote)) = (self.connections.clone().acquire_owned().await, tcp.peer_addr()) else {
            return;
        };
        if let Ok(tcp) = net::socket(tcp) {
            self.dispatch(tcp, remote, permit, sender).await;
        }
    }

    /// Performs the TLS handshake, and hands the connection to its server.
    async fn dispatch(
        self,
        tcp: Socket,
        remote: SocketAddr,
        permit: OwnedSemaphorePermit,
        sender: mpsc::Sender<io::Result<Incoming>>,
    ) {
        let acceptor = TlsAcceptor::from(self.config.borrow().clone());
        match time::timeout(HANDSHAKE_TIMEOUT, self.handshake(acceptor, tcp, remote, permit)).await {
            // The receivers are gone when the servers stop.
            Ok(Ok((connection, Protocol::Http1))) => drop(self.http1.send(connection).await),
            Ok(Ok((connection, Protocol::Http2))) => {
                let server = if is_internal(&connection) { &self.internal } else { &sender };
                drop(server.send(Ok(connection)).await);
            }
            Ok(Err(error)) => tracing::info!(%remote, %error, "TLS handshake refused"),
            Err(_) => tracing::info!(%remote, "TLS handshake timed out"),
        }
    }

    /// Performs the TLS handshake, applies the limits for agents and visitors, and detects the client's protocol.
    async fn handshake(
        &self,
        acceptor: TlsAcceptor,
        tcp: Socket,
        remote: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<(Incoming, Protocol)> {
        let from = Some(remote.ip().to_canonical());
        let tls = acceptor.accept(tcp).await?;
        let (_, session) = tls.get_ref();
        let alpn = session.alpn_protocol().map(<[u8]>::to_vec);
        let chain = Chain::from(session.peer_certificates().unwrap_or_default());
        let certified =
            chain.first().map(|leaf| CertifiedIdentity::read(leaf)).transpose().map_err(io::Error::other)?;

        // Agents may not use the last connections, which are reserved for nodes and users.
        let is_agent = certified.as_ref().is_some_and(|certified| matches!(certified.subject.caller, Caller::Agent(_)));
        if is_agent && self.connections.available_permits() < self.limit / RESERVE_DIVISOR {
            let limit = self.limit;
            return Err(io::Error::other(format!(
                "too many agents for {limit} connections: add nodes, or raise the limit of open files"
            )));
        }

        // A client without a certificate is a visitor, and gets the limits of `anonymous`.
        let activity = if certified.is_some() { ConnectionActivity::default() } else { self.visitors.admit() };
        let visitor_activity = certified.is_none().then(|| activity.clone());
        let client = Client { info: ConnInfo { certified, chain, remote_ip: from, activity }, _permit: permit };
        let mut connection = Connection::new(tls, client);

        let is_http1 = match alpn {
            Some(protocol) => protocol == HTTP1,
            None => !connection.peek().await?.starts_with(PREFACE),
        };
        let protocol = if is_http1 { Protocol::Http1 } else { Protocol::Http2 };
        Ok((Limited::new(connection, visitor_activity), protocol))
    }
}

fn is_internal(connection: &Incoming) -> bool {
    let certified = connection.connect_info().certified;
    certified.is_some_and(|certified| matches!(certified.subject.caller, Caller::Node(_) | Caller::Agent(_)))
}

/// Data that is kept as long as a client's connection.
pub struct Client {
    info: ConnInfo,
    /// Released when the connection ends.
    _permit: OwnedSemaphorePermit,
}

impl Connected for Client {
    type ConnectInfo = ConnInfo;

    fn connect_info(&self) -> ConnInfo {
        self.info.clone()
    }
}
