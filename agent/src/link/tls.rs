//! Connections to nodes. The agent connects to every node under the name [`ANY_NODE`], whatever the node's address is.

use std::{io, sync::Arc, time::Duration};

use hodei_common::{
    connection, http2,
    refusal::ConnectError,
    token::Token,
    verify::{ANY_NODE, NodeVerifier},
};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::{Dial, RemovedCas, Timeouts, identity::Identity};
use crate::host::error::FatalError;

/// The connect timeout for file transfers, enrollment and renewal. It allows for a slow link, because no job's lease
/// depends on these connections.
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time to establish the TCP connection.
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// TLS with the agent's identity. The newest configuration is used for each new connection, so that a renewed
/// certificate takes effect without a restart.
#[derive(Clone)]
pub struct TlsDialer {
    config: watch::Receiver<Arc<ClientConfig>>,
    removed_cas: watch::Sender<RemovedCas>,
}

impl TlsDialer {
    /// Connects with the newest configuration in the channel.
    pub fn new(config: watch::Receiver<Arc<ClientConfig>>) -> Self {
        Self { config, removed_cas: watch::Sender::new(Vec::new()) }
    }

    /// The CAs that nodes have reported as removed. A change triggers a certificate renewal if the agent trusts one.
    pub fn removed_cas(&self) -> watch::Receiver<RemovedCas> {
        self.removed_cas.subscribe()
    }
}

impl Dial for TlsDialer {
    fn distrust(&self, removed: RemovedCas) {
        self.removed_cas.send_replace(removed);
    }

    async fn dial(&self, address: &str) -> io::Result<Channel> {
        let config = Arc::clone(&self.config.borrow());
        connect(address, config).await
    }

    async fn dial_with_timeouts(&self, address: &str, timeouts: Timeouts) -> io::Result<Channel> {
        let config = Arc::clone(&self.config.borrow());
        connect_with(address, config, http2::agent_endpoint(timeouts.ping)?, timeouts.connect).await
    }

    async fn dial_for_files(&self, address: &str) -> io::Result<Channel> {
        let config = Arc::clone(&self.config.borrow());
        connect_with(address, config, http2::agent_files_endpoint()?, SLOW_CONNECT_TIMEOUT).await
    }
}

/// The TLS configuration of an agent that has an identity.
pub fn client_config(identity: Identity) -> Result<Arc<ClientConfig>, FatalError> {
    let failed = |error: String| FatalError::bad_input(format!("identity: {error}"));
    let verifier = NodeVerifier::trusting(identity.ca).map_err(|error| failed(error.to_string()))?;
    let own = Some((identity.chain, identity.key));
    verifier.client_config(own).map(Arc::new).map_err(|error| failed(error.to_string()))
}

/// The TLS configuration of an agent that has only a token. After a failed handshake, the verifier reports whether
/// the node's CA differed from the token's.
pub fn enrolling_config(token: &Token) -> Result<(Arc<ClientConfig>, Arc<NodeVerifier>), FatalError> {
    let verifier = NodeVerifier::pinned(token.ca_hash);
    let config = verifier.client_config(None).map_err(|error| FatalError::other(error.to_string()))?;
    Ok((Arc::new(config), verifier))
}

/// Connects to a node and waits until it has accepted this agent. Errors have a one-line message.
pub async fn connect(address: &str, config: Arc<ClientConfig>) -> io::Result<Channel> {
    connect_with(address, config, http2::agent_endpoint(Timeouts::DEFAULT.ping)?, SLOW_CONNECT_TIMEOUT).await
}

async fn connect_with(
    address: &str,
    config: Arc<ClientConfig>,
    endpoint: Endpoint,
    timeout: Duration,
) -> io::Result<Channel> {
    let name = ServerName::try_from(ANY_NODE).map_err(io::Error::other)?;
    let connected = connection::dial(address, name, config, timeout.min(TCP_CONNECT_TIMEOUT), timeout).await;
    channel_over(TokioIo::new(connected.map_err(|error| ConnectError::from_error(&error))?), endpoint).await
}

/// Runs HTTP/2 over an established connection. The channel never reconnects, so the caller notices a disconnect.
pub async fn channel_from_stream<S>(stream: TokioIo<S>) -> io::Result<Channel>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    channel_over(stream, http2::agent_endpoint(Timeouts::DEFAULT.ping)?).await
}

async fn channel_over<S>(stream: TokioIo<S>, endpoint: Endpoint) -> io::Result<Channel>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    let mut once = Some(stream);
    let connector = service_fn(move |_| {
        let stream = once.take();
        async move { stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)) }
    });
    endpoint.connect_with_connector(connector).await.map_err(io::Error::other)
}
