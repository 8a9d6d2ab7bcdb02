//! What a node needs from its machine. A simulation supplies its own platform, and replaces [`hodei_common::net`] and
//! [`hodei_common::blocking`], too.

use std::{io, net::SocketAddr, sync::Arc};

use futures::future::BoxFuture;
use hodei_client::failure::Failure;
use hodei_common::hangup;
use hodei_object_store::{Store, StoreConfig};
use hodei_raft::{Dialer, Handle, StartError};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

use crate::{
    ports::listener::{self, Listener},
    startup::opened::Sockets,
};

pub type StartReplica =
    dyn Fn(hodei_raft::Config, Arc<dyn Dialer>) -> BoxFuture<'static, Result<Handle, StartError>> + Send + Sync;

pub type OpenStore = dyn Fn(&StoreConfig) -> Result<Store, String> + Send + Sync;

/// Installs the handlers for stop signals. The returned future resolves when such a signal arrives.
pub type ListenForStop = Box<dyn FnOnce() -> io::Result<BoxFuture<'static, ()>> + Send>;

pub struct Platform {
    pub ports: Ports,
    pub start_replica: Box<StartReplica>,
    pub open_archive: Box<OpenStore>,
    pub listen_for_stop: ListenForStop,
}

pub struct Ports {
    /// The gRPC port's listener, for peers, agents and clients.
    pub grpc: Box<dyn Listener>,
    pub grpc_address: SocketAddr,
    /// The HTTP port's listener, for health probes, the HTTP API and the dashboard.
    pub http: Option<TcpListener>,
}

impl Platform {
    pub(super) fn of_this_machine(Sockets { grpc, http }: Sockets) -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::other(format!("cannot listen: {error}"));
        let ports = Ports {
            grpc_address: grpc.local_addr().map_err(failed)?,
            grpc: listener::with_large_backlog(TcpListener::from_std(grpc).map_err(failed)?),
            http: http.map(TcpListener::from_std).transpose().map_err(failed)?,
        };

        Ok(Self {
            ports,
            start_replica: Box::new(hodei_raft::start),
            open_archive: Box::new(Store::open),
            listen_for_stop: Box::new(signals),
        })
    }
}

/// SIGTERM, SIGINT and a closed terminal stop a node.
fn signals() -> io::Result<BoxFuture<'static, ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let terminal_closed = hangup::terminal_closed()?;

    Ok(Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = terminal_closed => {}
        }
    }))
}
