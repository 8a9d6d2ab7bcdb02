//! A listener that accepts connections only from this user or root. Any user of a machine can connect to loopback, but
//! `ui` and `job forward` act with this user's identity.

use std::net::SocketAddr;

use axum::serve::Listener;
use hodei_common::sockets;
use nix::unistd::geteuid;
use tokio::{
    net::{TcpListener, TcpStream},
    task::spawn_blocking,
};

pub struct SameUserListener(pub TcpListener);

impl Listener for SameUserListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            let (stream, client) = Listener::accept(&mut self.0).await;
            let Ok(local) = stream.local_addr() else { continue };
            let owner = spawn_blocking(move || owner(client, local)).await.ok().flatten();
            if owner.is_some_and(|owner| owner == 0 || owner == geteuid().as_raw()) {
                return (stream, client);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// The uid that owns the socket connected from `from` to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let find = || sockets::on_port(from.port()).into_iter().find(|socket| socket.is_open_between(from, to));
    // Try twice: the kernel's list may skip a socket if a neighbouring one is closed during the read.
    find().or_else(find).map(|socket| socket.uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_socket_is_nobodys() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let from = client.local_addr().unwrap();
        let to = client.peer_addr().unwrap();
        drop(client);
        assert_eq!(owner(from, to), None);
    }

    #[tokio::test]
    async fn own_connections_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let from = client.local_addr().unwrap();
        let to = client.peer_addr().unwrap();
        assert_eq!(owner(from, to), Some(geteuid().as_raw()));
        assert_eq!(SameUserListener(listener).accept().await.1, from);
    }
}
