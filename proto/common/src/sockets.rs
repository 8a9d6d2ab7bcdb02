//! The TCP sockets of this network namespace, as `/proc` lists them. They identify the peer of a local connection.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
};

const TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
const LISTEN_STATE: &str = "0A";

/// An entry of the kernel's socket table. IPv4-mapped IPv6 addresses are converted to IPv4.
#[derive(Clone, Copy)]
pub struct TcpSocket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_listening: bool,
    /// The socket's owner. Only meaningful if `inode` is not 0.
    pub uid: u32,
    /// 0 if no process holds the socket, because it is not yet accepted or already closed.
    pub inode: u64,
}

impl TcpSocket {
    /// Whether a process holds this socket, and it connects `local` to `remote`.
    pub fn is_open_between(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        self.inode != 0 && self.local == local && self.remote == remote
    }
}

/// The sockets with this local port. Blocking.
pub fn on_port(port: u16) -> Vec<TcpSocket> {
    let mut sockets = Vec::new();
    for table in TABLES {
        // A kernel without IPv6 lacks the second table.
        let text = fs::read_to_string(table).unwrap_or_default();
        sockets.extend(text.lines().filter_map(parse).filter(|socket| socket.local.port() == port));
    }
    sockets
}

fn parse(line: &str) -> Option<TcpSocket> {
    let mut fields = line.split_ascii_whitespace();
    let local = address(fields.nth(1)?)?;
    let remote = address(fields.next()?)?;
    let is_listening = fields.next()? == LISTEN_STATE;
    let uid = fields.nth(3)?.parse().ok()?;
    let inode = fields.nth(1)?.parse().ok()?;
    Some(TcpSocket { local, remote, is_listening, uid, inode })
}

/// The kernel prints an address as 32-bit words in this machine's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let word = |index: usize| u32::from_str_radix(host.get(8 * index..8 * index + 8)?, 16).ok().map(u32::to_ne_bytes);
    let host = if host.len() == 8 {
        IpAddr::from(word(0)?)
    } else {
        let words = [word(0)?, word(1)?, word(2)?, word(3)?];
        IpAddr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?).to_canonical()
    };
    Some(SocketAddr::new(host, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_ipv6_socket_may_have_an_ipv4_address() {
        let line =
            "2: 0000000000000000FFFF00000100007F:C350 00000000000000000000000001000000:1F90 01 0:0 00:0 0 1000 0 3 1";
        let socket = parse(line).unwrap();
        assert_eq!(socket.local.to_string(), "127.0.0.1:50000");
        assert_eq!(socket.remote.to_string(), "[::1]:8080");
        assert_eq!((socket.is_listening, socket.uid, socket.inode), (false, 1000, 3));
        assert!(
            parse("sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode").is_none()
        );
    }

    #[test]
    fn a_connection_is_open_from_accept_to_close() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        assert!(on_port(server.port()).iter().any(|socket| socket.is_listening && socket.local == server));
        let client = TcpStream::connect(server).unwrap();
        let from = client.local_addr().unwrap();
        let is_open = || on_port(server.port()).iter().any(|socket| socket.is_open_between(server, from));
        assert!(!is_open());
        let accepted = listener.accept().unwrap();
        assert!(is_open());
        drop(accepted);
        assert!(!is_open());
    }
}
