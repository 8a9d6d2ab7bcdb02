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
    retry::Backoff,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::{sync::watch, time::Instant};
use tonic::transport::Channel;
use tower_service::Service;

use super::liveness::MonitoredStream;

/// Time limit for the TCP connection.
pub const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for the TCP connection and the TLS handshake together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays between TLS handshakes that fail.
const HANDSHAKE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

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
    failed_handshake: Arc<Mutex<Option<FailedHandshake>>>,
}

/// The failure of the last dial, if TLS caused it. A handshake costs both sides CPU time and a line in the log, and a
/// wrong certificate stays wrong for a while. Other failures are not delayed: a follower recognizes a dead leader by a
/// refused connection, which may come right after a reset one.
struct FailedHandshake {
    error: rustls::Error,
    redial_at: Instant,
    backoff: Backoff,
}

impl Connector {
    /// `address` is host:port. `name` must be in the peer's certificate.
    ///
    /// # Errors
    /// `name` is not a DNS name.
    pub fn new(address: &str, name: &str, config: watch::Receiver<Arc<ClientConfig>>) -> io::Result<Self> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Self { address: address.into(), name, config, failed_handshake: Arc::default() })
    }

    async fn connect(self) -> io::Result<Connection<()>> {
        self.check_backoff()?;

        let config = self.config.borrow().clone();
        let name = self.name.clone();
        let dialed = connection::dial(&self.address, name, config, TCP_CONNECT_TIMEOUT, CONNECT_TIMEOUT).await;
        self.record_dial(dialed.as_ref().err());
        dialed
    }

    /// Repeats the last handshake's error until the next dial is due. A caller that waited instead would report a
    /// timeout, which hides the reason.
    fn check_backoff(&self) -> io::Result<()> {
        match &*self.failed_handshake.lock() {
            Some(failed) if Instant::now() < failed.redial_at => {
                Err(io::Error::new(io::ErrorKind::InvalidData, failed.error.clone()))
            }
            _ => Ok(()),
        }
    }

    fn record_dial(&self, error: Option<&io::Error>) {
        let tls_error = error.and_then(|error| error.get_ref()?.downcast_ref::<rustls::Error>());
        let mut failed = self.failed_handshake.lock();
        let mut backoff = failed.take().map_or(HANDSHAKE_BACKOFF, |failed| failed.backoff);

        if let Some(error) = tls_error {
            let redial_at = Instant::now() + backoff.next_delay();
            *failed = Some(FailedHandshake { error: error.clone(), redial_at, backoff });
        }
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

#[cfg(test)]
mod tests {
    use hodei_common::verify::crypto_provider;
    use rustls::{AlertDescription, RootCertStore};
    use tokio::{
        io::{AsyncWriteExt as _, copy, sink},
        net::TcpListener,
        time,
    };

    use super::*;

    /// A TLS record with the fatal alert `unknown_ca`.
    const UNKNOWN_CA_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 48];

    fn connector(address: &str) -> Connector {
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        Connector::new(address, "node", watch::channel(Arc::new(config)).1).unwrap()
    }

    #[tokio::test]
    async fn a_peer_that_rejects_the_handshake_is_not_redialled_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connector = connector(&listener.local_addr().unwrap().to_string());
        let reject_once = async move {
            let (mut tcp, _) = listener.accept().await.unwrap();
            tcp.write_all(&UNKNOWN_CA_ALERT).await.unwrap();
            let _ = copy(&mut tcp, &mut sink()).await;
        };
        let dial = async || ConnectError::from_error(&connector.clone().connect().await.err().unwrap());

        // The clock stops after the first dial. A second dial would be refused, because the listener is closed.
        let dial_and_pause = async {
            let error = dial().await;
            time::pause();
            error
        };
        let (first, ()) = tokio::join!(dial_and_pause, reject_once);
        assert_eq!(first, ConnectError::Identity(AlertDescription::UnknownCA));
        assert_eq!(dial().await, first);
    }

    #[tokio::test(start_paused = true)]
    async fn only_failed_handshakes_delay_the_next_dial() {
        let connector = connector("unused:1");
        let rejected = io::Error::other(rustls::Error::AlertReceived(AlertDescription::UnknownCA));
        let delay_after = async |error: Option<&io::Error>| {
            connector.record_dial(error);
            let started_at = Instant::now();
            while connector.check_backoff().is_err() {
                time::advance(Duration::from_millis(10)).await;
            }
            started_at.elapsed().as_millis()
        };

        for expected in [100, 200, 400, 800, 1_000, 1_000] {
            assert_eq!(delay_after(Some(&rejected)).await, expected);
        }
        assert_eq!(delay_after(None).await, 0);
        assert_eq!(delay_after(Some(&rejected)).await, 100);
        for kind in [io::ErrorKind::ConnectionRefused, io::ErrorKind::ConnectionReset] {
            assert_eq!(delay_after(Some(&kind.into())).await, 0);
        }
    }
}
