//! Opens the TCP connections to nodes, so that a simulation can [`replace`] the network.

use std::{io, pin::Pin, sync::OnceLock};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// A TCP connection, or a simulated one.
pub type Socket = Box<dyn Stream>;

pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Socket>> + Send + 'a>>;

static CONNECT: OnceLock<fn(&str) -> Connecting<'_>> = OnceLock::new();

/// Connects to `address`, which is host:port. This has no deadline.
pub fn connect(address: &str) -> Connecting<'_> {
    match CONNECT.get() {
        Some(connect) => connect(address),
        None => Box::pin(async move { socket(TcpStream::connect(address).await?) }),
    }
}

/// Disables Nagle's algorithm, so that short messages are not delayed.
pub fn socket(tcp: TcpStream) -> io::Result<Socket> {
    tcp.set_nodelay(true)?;
    Ok(Box::new(tcp))
}

/// Replaces the network for the whole process.
///
/// # Panics
/// If called twice.
pub fn replace(connect: fn(&str) -> Connecting<'_>) {
    assert!(CONNECT.set(connect).is_ok(), "a process has one network");
}
