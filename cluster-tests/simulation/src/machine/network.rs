//! Turmoil's TCP, with links that can be cut in one direction.
//!
//! Turmoil never retransmits a lost segment, so a connection would not survive even the shortest of its partitions.
//! Here, a cut holds the bytes back until it ends, as TCP's retransmissions do. Only a [`reset`] loses them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io, mem,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::future::BoxFuture;
use hodei_common::net::{Connecting, Socket};
use hodei_server::ports::listener::Listener;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::sleep,
};
use turmoil::net::{TcpListener, TcpStream};

use super::host::Machine;

const SYN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One direction of a link: the sender and the receiver.
pub type Direction = (Machine, Machine);

#[derive(Default)]
struct Network {
    /// The directions that are cut, with one entry for each fault that cuts them.
    cuts: Vec<(IpAddr, IpAddr)>,
    /// The wakers of the reads that are blocked until a cut is healed.
    waiting: Vec<Waker>,
    listening: BTreeSet<IpAddr>,
    /// How often a machine has reset its connections with a peer.
    resets: BTreeMap<(IpAddr, IpAddr), u32>,
}

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

pub fn cut(directions: &[Direction]) {
    NETWORK.with_borrow_mut(|network| network.cuts.extend(directions.iter().map(|(from, to)| (from.ip(), to.ip()))));
}

/// Undoes a call of [`cut`].
pub fn mend(directions: &[Direction]) {
    let waiting = NETWORK.with_borrow_mut(|network| {
        for (from, to) in directions {
            let at = network.cuts.iter().position(|cut| *cut == (from.ip(), to.ip()));
            network.cuts.remove(at.expect("the direction is cut"));
        }
        mem::take(&mut network.waiting)
    });
    waiting.into_iter().for_each(Waker::wake);
}

/// Makes all open connections of `machine` with `peer` fail at their next use. The peer notices when `machine` closes them.
pub fn reset(machine: Machine, peer: Machine) {
    NETWORK.with_borrow_mut(|network| *network.resets.entry((machine.ip(), peer.ip())).or_default() += 1);
}

fn resets(local: IpAddr, peer: IpAddr) -> u32 {
    NETWORK.with_borrow(|network| network.resets.get(&(local, peer)).copied().unwrap_or(0))
}

fn is_cut(from: IpAddr, to: IpAddr) -> bool {
    NETWORK.with_borrow(|network| network.cuts.contains(&(from, to)))
}

pub fn connect(address: &str) -> Connecting<'_> {
    Box::pin(async move {
        let to: SocketAddr = address.parse().map_err(io::Error::other)?;
        let from = Machine::current().expect("a machine connects").ip();
        while is_cut(from, to.ip()) || is_cut(to.ip(), from) {
            sleep(SYN_RETRY_DELAY).await;
        }
        // A crashed turmoil host does not answer. Refuse the connection instead, as a kernel does after a process is
        // killed.
        if !NETWORK.with_borrow(|network| network.listening.contains(&to.ip())) {
            sleep(Duration::from_millis(1)).await;
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Connection::socket(TcpStream::connect(to).await?)
    })
}

/// The listening socket of a node.
pub struct Port {
    listener: TcpListener,
    ip: IpAddr,
}

impl Port {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?;
        NETWORK.with_borrow_mut(|network| network.listening.insert(address.ip()));
        Ok(Self { listener, ip: address.ip() })
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        NETWORK.with_borrow_mut(|network| network.listening.remove(&self.ip));
    }
}

impl Listener for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Socket, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            Ok((Connection::socket(stream)?, from))
        })
    }
}

struct Connection {
    stream: TcpStream,
    local: IpAddr,
    peer: IpAddr,
    /// How many resets there were before this connection was opened.
    earlier_resets: u32,
}

impl Connection {
    fn socket(stream: TcpStream) -> io::Result<Socket> {
        let local = stream.local_addr()?.ip();
        let peer = stream.peer_addr()?.ip();
        Ok(Box::new(Self { stream, local, peer, earlier_resets: resets(local, peer) }))
    }

    fn check_reset(&self) -> io::Result<()> {
        if resets(self.local, self.peer) > self.earlier_resets {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_reset()?;
        if is_cut(self.peer, self.local) {
            NETWORK.with_borrow_mut(|network| network.waiting.push(cx.waker().clone()));
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_reset()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
