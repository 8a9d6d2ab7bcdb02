//! Faults of a registry. A proxy in this process, on the engine's network, stands before the real registry.
//!
//! Each connection carries one request. The proxy passes the registry's answer on unless a [`Fault`] is set.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It answers each request with this status. 401 and 429 come with the JSON errors of a registry, other statuses as
    /// from a proxy.
    Status(u16),
    /// It closes each connection without an answer.
    Close,
    /// It takes requests and does not answer.
    Silent,
    /// It sends this many bytes, pauses, and repeats this.
    Slow(usize),
}

/// The proxy. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct Proxy {
    fault: Arc<Mutex<Option<Fault>>>,
    stop: Arc<AtomicBool>,
}

impl Proxy {
    /// Forwards connections to `listener` to the address `registry`. `enter` moves the proxy's threads onto the
    /// engine's network.
    pub(crate) fn start(listener: TcpListener, registry: &'static str, enter: impl FnOnce() + Send + 'static) -> Self {
        let proxy = Self { fault: Arc::default(), stop: Arc::default() };
        let (fault, stop) = (Arc::clone(&proxy.fault), Arc::clone(&proxy.stop));
        listener.set_nonblocking(true).expect("a listener can be told not to wait");
        thread::spawn(move || {
            enter();
            while !stop.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((client, _)) => {
                        let (fault, stop) = (Arc::clone(&fault), Arc::clone(&stop));
                        // If a connection breaks, the client handles that.
                        thread::spawn(move || drop(serve(client, registry, &fault, &stop)));
                    }
                    Err(_) => thread::sleep(POLL_INTERVAL),
                }
            }
        });
        proxy
    }

    /// Sets how the registry fails from now on; `None`: it works.
    pub(crate) fn set(&self, fault: Option<Fault>) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn serve(mut client: TcpStream, registry: &str, fault: &Mutex<Option<Fault>>, stop: &AtomicBool) -> io::Result<()> {
    client.set_nonblocking(false)?;
    let head = read_head(&mut client)?;
    let current = || *fault.lock().unwrap_or_else(PoisonError::into_inner);
    while current() == Some(Fault::Silent) && !stop.load(Ordering::Relaxed) {
        thread::sleep(POLL_INTERVAL);
    }
    let piece = match current() {
        Some(Fault::Status(status)) => return client.write_all(answer(status).as_bytes()),
        Some(Fault::Close | Fault::Silent) => return Ok(()),
        Some(Fault::Slow(piece)) => Some(piece),
        None => None,
    };
    let mut upstream = TcpStream::connect(registry)?;
    upstream.write_all(&head)?;
    let (mut body, mut to) = (client.try_clone()?, upstream.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut body, &mut to);
    });
    let copied = match piece {
        None => io::copy(&mut upstream, &mut client).map(drop),
        Some(piece) => trickle(&mut upstream, &mut client, piece),
    };
    let _ = client.shutdown(Shutdown::Both);
    copied
}

/// Reads a request's head and asks the registry to close the connection after its answer.
fn read_head(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        client.read_exact(&mut byte)?;
        // Engines try TLS first. With containerd's store, they fall back to plain HTTP only after an answer in HTTP.
        if head.is_empty() && !byte[0].is_ascii_alphabetic() {
            client.write_all(answer(400).as_bytes())?;
            io::copy(client, &mut io::sink())?;
            return Err(io::ErrorKind::InvalidData.into());
        }
        head.extend(byte);
    }
    head.truncate(head.len() - 2);
    head.extend(b"Connection: close\r\n\r\n");
    Ok(head)
}

fn trickle(from: &mut TcpStream, to: &mut TcpStream, piece: usize) -> io::Result<()> {
    let mut bytes = vec![0; piece];
    loop {
        let read = from.read(&mut bytes)?;
        if read == 0 {
            return Ok(());
        }
        to.write_all(&bytes[..read])?;
        thread::sleep(POLL_INTERVAL);
    }
}

fn answer(status: u16) -> String {
    let body = match status {
        401 => r#"{"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}"#,
        429 => r#"{"errors": [{"code": "TOOMANYREQUESTS", "message": "You have reached your pull rate limit."}]}"#,
        _ => "<html>an error of a proxy</html>",
    };
    let kind = if body.starts_with('{') { "application/json" } else { "text/html" };
    let length = body.len();
    format!(
        "HTTP/1.1 {status} Fault\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}
