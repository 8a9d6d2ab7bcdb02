//! Opens gRPC channels over TLS. A channel has an address, which only says where to connect, and a name, which the
//! certificate of the peer has to prove.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
pub use hodei_common::refusal::{ConnectError, root_cause};
use hodei_common::{
    connection::{self, Connection},
    http2::{self, Keepalive},
};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::watch;
use tonic::transport::Channel;
use tower_service::Service;

use super::liveness::MonitoredStream;

/// Time limit for the TCP connection.
pub const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for the TCP connection and the TLS handshake together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// What a client's connection carries. This decides when a silent node counts as dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Calls that can resume on another node. A few seconds of silence close the connection.
    Resumable,
    /// Sessions that would be lost with the connection, such as a shell. The connection survives a short
    /// [network outage](hodei_common::gap).
    Sessions,
}

/// Connects to one address and verifies one name, with the newest TLS configuration.
#[derive(Clone)]
pub struct Connector {
    address: Arc<str>,
    name: ServerName<'static>,
    config: watch::Receiver<Arc<ClientConfig>>,
}

impl Connector {
    /// `address` is host:port. `name` must be in the peer's certificate.
    ///
    /// # Errors
    /// `name` is not a DNS name.
    pub fn new(address: &str, name: &str, config: watch::Receiver<Arc<ClientConfig>>) -> io::Result<Self> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Self { address: address.into(), name, config })
    }

    async fn connect(self) -> io::Result<Connection<()>> {
        let config = self.config.borrow().clone();
        connection::dial(&self.address, self.name, config, TCP_CONNECT_TIMEOUT, CONNECT_TIMEOUT).await
    }
}

impl Service<http::Uri> for Connector {
    type Response = TokioIo<Connection<()>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect().await.map(TokioIo::new) })
    }
}

/// A [`Connector`] that wraps each connection in a [`MonitoredStream`].
struct MonitoredConnector(Connector);

impl Service<http::Uri> for MonitoredConnector {
    type Response = TokioIo<MonitoredStream<Connection<()>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let connector = self.0.clone();
        Box::pin(async move { connector.connect().await.map(MonitoredStream::new).map(TokioIo::new) })
    }
}

/// A channel that connects when it is first used, and again when the connection broke.
///
/// # Errors
/// The address or the name is malformed.
pub fn lazy_channel(address: &str, name: &str, config: watch::Receiver<Arc<ClientConfig>>) -> io::Result<Channel> {
    Ok(http2::endpoint(address, Keepalive::FAST)?.connect_with_connector_lazy(Connector::new(address, name, config)?))
}

/// Connects now, and returns the channel.
pub fn connect<'a>(
    address: &'a str,
    name: &'a str,
    config: Arc<ClientConfig>,
) -> BoxFuture<'a, Result<Channel, ConnectError>> {
    Box::pin(async move {
        let other = |error: io::Error| ConnectError::Other(error.to_string());
        let connector = Connector::new(address, name, watch::channel(config).1).map_err(other)?;
        let endpoint = http2::endpoint(address, Keepalive::FAST).map_err(other)?;
        endpoint.connect_with_connector(connector).await.map_err(|error| ConnectError::from_error(&error))
    })
}

/// Like [`connect`], for a client whose link may be slow or have short outages.
pub fn connect_client(
    address: &str,
    config: Arc<ClientConfig>,
    traffic: Traffic,
) -> BoxFuture<'_, Result<Channel, ConnectError>> {
    Box::pin(async move {
        let other = |error: io::Error| ConnectError::Other(error.to_string());
        let connector = Connector::new(address, super::tls::ANY_NODE, watch::channel(config).1).map_err(other)?;

        let connected = match traffic {
            Traffic::Resumable => {
                let endpoint = http2::endpoint(address, Keepalive::WATCHED).map_err(other)?;
                endpoint.connect_with_connector(MonitoredConnector(connector)).await
            }
            Traffic::Sessions => {
                let endpoint = http2::endpoint(address, Keepalive::GAP_TOLERANT).map_err(other)?;
                endpoint.connect_with_connector(connector).await
            }
        };
        connected.map_err(|error| ConnectError::from_error(&error))
    })
}
