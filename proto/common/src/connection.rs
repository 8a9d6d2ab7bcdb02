//! TLS connections for clients and servers, and dialing nodes.
//!
//! With TLS 1.3, a client's handshake is complete before the server has checked the client's certificate. If the server
//! refuses the certificate, the client sees a broken connection, perhaps after it has sent a request. But an HTTP/2
//! server always sends first. So [`Connection::accepted`] waits for the server's first bytes: when they arrive, the
//! server has accepted the client, and the client has sent no request yet.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    time,
};
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::server::Connected;

use crate::net::{self, Socket};

/// How many bytes [`Connection::peek`] reads at most. This is enough for the first HTTP/2 frame.
const PEEK_BYTES: usize = 256;

/// A TLS connection that can peek at the peer's first bytes.
pub struct Connection<T> {
    tls: TlsStream<Socket>,
    /// Bytes that were peeked at but not yet read.
    peeked: Vec<u8>,
    /// A value that lives as long as the connection.
    pub attachment: T,
}

/// Dials a node at `address` (host:port) and waits until the node has accepted this client. The node's certificate must
/// have `name`. `tcp_timeout` covers only the TCP handshake. `total_timeout` covers everything, and can be longer
/// because a reachable node may be distant or busy.
///
/// # Errors
/// If the node refuses, or if there is no connection in time. [`crate::refusal::ConnectError::from_error`] explains the
/// error.
pub fn dial<'a>(
    address: &'a str,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    tcp_timeout: Duration,
    total_timeout: Duration,
) -> Pin<Box<dyn Future<Output = io::Result<Connection<()>>> + Send + 'a>> {
    let timed_out =
        |after: Duration| io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {after:?}"));
    let connecting = async move {
        let tcp = time::timeout(tcp_timeout, net::connect(address)).await.map_err(|_| timed_out(tcp_timeout))??;
        let tls = TlsConnector::from(config).connect(name, tcp).await?;
        Connection::new(tls, ()).accepted().await
    };

    // Boxed, so that the TLS handshake is compiled here and not in each crate that dials.
    Box::pin(async move { time::timeout(total_timeout, connecting).await.map_err(|_| timed_out(total_timeout))? })
}

impl<T: Unpin> Connection<T> {
    /// Wraps a connection from which nothing was read yet.
    pub fn new(tls: impl Into<TlsStream<Socket>>, attachment: T) -> Self {
        Self { tls: tls.into(), peeked: Vec::new(), attachment }
    }

    /// Waits until the server has sent its first bytes.
    ///
    /// # Errors
    /// If the server rejects the client. The error has the server's reason, if it gave one.
    pub async fn accepted(mut self) -> io::Result<Self> {
        if self.peek().await?.is_empty() {
            return Err(io::Error::new(io::ErrorKind::ConnectionReset, "the node closed the connection"));
        }
        Ok(self)
    }

    /// Waits for the peer's first bytes without consuming them. The result is empty if the peer has closed the
    /// connection.
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        if self.peeked.is_empty() {
            let mut first = vec![0; PEEK_BYTES];
            let read = self.tls.read(&mut first).await?;
            first.truncate(read);
            self.peeked = first;
        }
        Ok(&self.peeked)
    }
}

impl<T: Connected> Connected for Connection<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> T::ConnectInfo {
        self.attachment.connect_info()
    }
}

impl<T: Unpin> AsyncRead for Connection<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            return Pin::new(&mut self.tls).poll_read(cx, buf);
        }

        let part = self.peeked.len().min(buf.remaining());
        buf.put_slice(&self.peeked[..part]);
        self.peeked.drain(..part);
        Poll::Ready(Ok(()))
    }
}

impl<T: Unpin> AsyncWrite for Connection<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }
}
