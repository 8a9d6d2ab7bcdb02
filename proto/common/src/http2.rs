//! The HTTP/2 settings of all gRPC clients and servers: flow control, keepalive, and the limit on concurrent calls.
//!
//! A slow reader must slow down its writer, but must not break the connection. So the window of each stream does the
//! flow control, and the window of the connection is far larger, for two reasons:
//!
//! - A stream that nobody reads must not hold up the others.
//! - The h2 crate counts up to 256 bytes for each small unread frame, and closes the connection when their sum reaches
//!   half of the connection's window. A program that prints single characters fills a stream's window with some 130,000
//!   frames, which count as 32 MiB.

use std::{io, time::Duration};

use tonic::transport::{Endpoint, Server};

use crate::{gap, verify::ANY_NODE};

const STREAM_WINDOW: u32 = 1 << 20;
/// The stream window of agents. It is larger, because agents may be far from the nodes and download large files.
const AGENT_STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;
/// The connection window for users and unauthenticated clients. It is smaller, because anybody may open such a
/// connection, but it still exceeds the sum of the stream windows of one `job forward`.
const PUBLIC_CONNECTION_WINDOW: u32 = 256 << 20;
const MAX_FRAME_SIZE: u32 = 128 << 10;
/// The most concurrent calls on one connection.
const MAX_STREAMS: u32 = 4096;

/// How one side of a connection detects that the other is dead.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// The silence after which a ping is sent.
    interval: Duration,
    /// The time to answer the ping.
    timeout: Duration,
}

impl Keepalive {
    /// Gives up on a silent node within seconds.
    pub const FAST: Self = Self { interval: Duration::from_secs(2), timeout: Duration::from_secs(3) };
    /// Keeps the connection open through a network outage of a minute ([`gap`]).
    pub const GAP_TOLERANT: Self = Self { interval: gap::PING_INTERVAL, timeout: gap::SILENCE_TIMEOUT };
    /// Pings often, for a caller that watches the connection and decides itself when to give up.
    pub const WATCHED: Self = Self { interval: Self::FAST.interval, timeout: gap::SILENCE_TIMEOUT };

    const INTERNAL_SERVER: Self = Self { interval: Duration::from_secs(5), timeout: Duration::from_secs(5) };
}

/// Bounds for an agent's ping interval, which is otherwise half of its ping timeout. The upper bound exceeds the
/// heartbeat interval, so in a large cluster a node that answers heartbeats is never pinged.
const MIN_AGENT_PING_INTERVAL: Duration = Duration::from_secs(1);
const MAX_AGENT_PING_INTERVAL: Duration = Duration::from_secs(5);
/// The ping timeout on an agent's connection for file transfers. It is long, because a ping queues behind file data.
const FILES_PING_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings with which a node or a user's client calls a node.
///
/// # Errors
/// `authority` cannot be part of a URI.
pub fn endpoint(authority: &str, keepalive: Keepalive) -> io::Result<Endpoint> {
    Ok(base_endpoint(authority, keepalive)?.max_frame_size(MAX_FRAME_SIZE).initial_stream_window_size(STREAM_WINDOW))
}

/// The settings with which an agent calls a node.
pub fn agent_endpoint(ping_timeout: Duration) -> io::Result<Endpoint> {
    let interval = (ping_timeout / 2).clamp(MIN_AGENT_PING_INTERVAL, MAX_AGENT_PING_INTERVAL);
    let keepalive = Keepalive { interval, timeout: ping_timeout };
    Ok(base_endpoint(ANY_NODE, keepalive)?.initial_stream_window_size(AGENT_STREAM_WINDOW))
}

/// The settings with which an agent transfers files.
pub fn agent_files_endpoint() -> io::Result<Endpoint> {
    let keepalive = Keepalive { interval: MIN_AGENT_PING_INTERVAL, timeout: FILES_PING_TIMEOUT };
    Ok(base_endpoint(ANY_NODE, keepalive)?.initial_stream_window_size(AGENT_STREAM_WINDOW).keep_alive_while_idle(false))
}

fn base_endpoint(authority: &str, keepalive: Keepalive) -> io::Result<Endpoint> {
    // The scheme is `http`, because the caller's connector does the TLS.
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;

    Ok(endpoint
        .http2_keep_alive_interval(keepalive.interval)
        .keep_alive_timeout(keepalive.timeout)
        .keep_alive_while_idle(true)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

/// A server for nodes and agents, whose loss must be noticed soon.
pub fn internal_server() -> Server {
    server(Keepalive::INTERNAL_SERVER, CONNECTION_WINDOW)
}

/// A server for all callers but nodes and agents. Its connections survive a network outage of a minute ([`gap`]).
pub fn public_server() -> Server {
    server(Keepalive::GAP_TOLERANT, PUBLIC_CONNECTION_WINDOW)
}

fn server(keepalive: Keepalive, connection_window: u32) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(keepalive.interval))
        .http2_keepalive_timeout(Some(keepalive.timeout))
        .max_frame_size(MAX_FRAME_SIZE)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(connection_window)
        .max_concurrent_streams(MAX_STREAMS)
        // A client may cancel all its calls at once.
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
}

#[cfg(test)]
mod tests;
