//! Connections to the nodes: the agent's identity, its enrollment and renewal, TLS, and the choice of the next node.

pub mod enroll;
pub mod identity;
pub mod renewal;
pub mod rpc;
pub mod servers;
pub mod tls;

use std::{future::Future, io, time::Duration};

use tonic::transport::Channel;

/// This binary's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The SHA-256 of the certificate of each CA that the cluster has removed.
pub type RemovedCas = Vec<Vec<u8>>;

/// How long the agent waits for a node before it drops the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Covers the TCP connection, the TLS handshake, and the node's acceptance of the agent.
    pub connect: Duration,
    /// The timeout of a keep-alive ping.
    pub ping: Duration,
}

impl Timeouts {
    pub const DEFAULT: Self = Self { connect: Duration::from_secs(2), ping: Duration::from_secs(1) };
    /// Long enough that a busy node does not lose thousands of agents at once.
    pub const LARGE_CLUSTER: Self = Self { connect: Duration::from_secs(10), ping: Duration::from_secs(10) };
}

/// Connects to a node. The agent uses TLS; tests may use something else.
pub trait Dial: Send + Sync + 'static {
    /// Returns an established connection, which must not reconnect by itself.
    fn dial(&self, address: &str) -> impl Future<Output = io::Result<Channel>> + Send;

    /// Like [`Dial::dial`], for a node or a link that may be slow.
    fn dial_with_timeouts(&self, address: &str, _: Timeouts) -> impl Future<Output = io::Result<Channel>> + Send {
        self.dial(address)
    }

    /// Like [`Dial::dial`], for a connection that carries much data.
    fn dial_for_files(&self, address: &str) -> impl Future<Output = io::Result<Channel>> + Send {
        self.dial(address)
    }

    /// Called when a node reports that the cluster has removed these CAs.
    fn distrust(&self, _: RemovedCas) {}
}
