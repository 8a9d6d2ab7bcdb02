//! Accepts only connections of this user or of root. Every user of a machine can connect to loopback, and `ui` and `job forward`
//! act with this user's identity.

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
            let Ok(here) = stream.local_addr() else { continue };
            let owner = spawn_blocking(move || owner(client, here)).await.ok().flatten();
            if owner.is_some_and(|owner| owner == 0 || owner == geteuid().as_raw()) {
                return (stream, client);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// The user of the socket that is connected from one address to the other.
fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let find = || sockets::on_port(from.port()).into_iter().find(|socket| socket.is_open_between(from, to));
    // The kernel's list may skip a socket if its neighbour is closed meanwhile.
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
