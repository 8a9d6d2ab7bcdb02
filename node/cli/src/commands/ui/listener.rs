//! Accepts only connections of this user or of root. Others on the machine can see the address with its key in the list
//! of processes, because a browser was started with it.

use std::{fs, net::SocketAddr};

use axum::serve::Listener;
use nix::unistd::geteuid;
use tokio::{
    net::{TcpListener, TcpStream},
    task::spawn_blocking,
};

/// The kernel's lists of TCP sockets. A program may use an IPv6 socket for an IPv4 address.
const LISTS: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];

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
    let (from, to) = (spelled(from)?, spelled(to)?);
    LISTS.iter().find_map(|list| find(&fs::read_to_string(list).ok()?, &from, &to))
}

/// An IPv4 address as the kernel spells it: the address as a number of this machine, and the port.
fn spelled(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()))
}

fn find(list: &str, from: &str, to: &str) -> Option<u32> {
    list.lines().skip(1).find_map(|line| {
        let fields: Vec<_> = line.split_ascii_whitespace().collect();
        let (local, remote, user, inode) = (fields.get(1)?, fields.get(2)?, fields.get(7)?, fields.get(9)?);
        // The kernel says user 0 of a socket that its program has closed. Such a socket has no inode.
        if *inode == "0" {
            return None;
        }
        // An IPv6 address ends in the IPv4 address that it stands for.
        (local.ends_with(from) && remote.ends_with(to)).then(|| user.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_of_a_socket_is_found() {
        let list = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 0 0 10 0
   1: 0100007F:1F90 0100007F:C350 01 00000000:00000000 00:00000000 00000000    33        0 2 1 0 20 4 30 10 -1
   2: 0000000000000000FFFF00000100007F:C350 0000000000000000FFFF00000100007F:1F90 01 0:0 00:0 0  1000  0 3 1 0 20 4 30 10 -1";
        assert_eq!(find(list, "0100007F:C350", "0100007F:1F90"), Some(1000));
        assert_eq!(find(list, "0100007F:C351", "0100007F:1F90"), None);
        let closed = "sl\n 0: 0100007F:C350 0100007F:1F90 06 0:0 03:176F 0 0 0 0 3 0\n 1: 0100007F:C352 0100007F:1F90 05 0:0 00:0 0 0 0 0 2 0";
        assert_eq!(["0100007F:C350", "0100007F:C352"].map(|from| find(closed, from, "0100007F:1F90")), [None, None]);
    }

    #[tokio::test]
    async fn a_closed_socket_is_nobodys() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (from, to) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
        drop(client);
        assert_eq!(owner(from, to), None);
    }

    #[tokio::test]
    async fn own_connections_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (from, to) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
        assert_eq!(owner(from, to), Some(geteuid().as_raw()));
        assert_eq!(SameUserListener(listener).accept().await.1, from);
    }
}
