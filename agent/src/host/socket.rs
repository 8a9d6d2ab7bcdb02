//! Messages between processes, with file descriptors if needed: `SOCK_SEQPACKET` on a Unix socket. A message arrives
//! whole or not at all. Functions do not block unless their comment says so.

#![allow(unsafe_code, reason = "a descriptor that arrives is a number without an owner")]

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{
        AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, Shutdown, SockFlag, SockType, UnixAddr,
        UnixCredentials, accept4, bind, connect, getsockopt, listen, recvmsg, sendmsg, shutdown, socket, socketpair,
        sockopt::PeerCredentials,
    },
};
use tokio::io::{Interest, unix::AsyncFd};

/// The maximum size of a message. Data that may be larger is sent as a file.
const MAX_MESSAGE_BYTES: usize = 16 << 10;
/// How many descriptors one message can carry.
const MAX_DESCRIPTORS: usize = 8;

/// One end of a connection, or a listener.
#[derive(Debug)]
pub struct Socket(OwnedFd);

/// A message, and the descriptors that came with it.
#[derive(Debug)]
pub struct ReceivedMessage {
    pub bytes: Vec<u8>,
    /// In the order in which they were sent.
    pub descriptors: Vec<OwnedFd>,
}

impl Socket {
    /// Both ends of a new connection. The second one is for a child process to inherit.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (one, other) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags())?;
        Ok((Self(one), other))
    }

    /// The end of a connection that this process has inherited.
    pub fn inherited(descriptor: OwnedFd) -> Self {
        Self(descriptor)
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Listens at `path`, which must be shorter than 108 bytes.
    pub fn listen(path: &Path) -> io::Result<Self> {
        let listener = Self::new()?;
        bind(listener.0.as_raw_fd(), &UnixAddr::new(path)?)?;
        listen(&listener.0, Backlog::new(4)?)?;
        Ok(listener)
    }

    /// Connects to the listener `name` in `dir`. The path of `dir` may have any length.
    pub fn connect(dir: &Path, name: &str) -> io::Result<Self> {
        let dir = File::open(dir)?;
        let path = format!("/proc/self/fd/{}/{name}", dir.as_raw_fd());
        let end = Self::new()?;
        connect(end.0.as_raw_fd(), &UnixAddr::new(path.as_str())?)?;
        Ok(end)
    }

    fn new() -> io::Result<Self> {
        Ok(Self(socket(AddressFamily::Unix, SockType::SeqPacket, flags(), None)?))
    }

    /// The next connection, if one is waiting.
    pub fn accept(&self) -> io::Result<Self> {
        Ok(Self(accept4(&self.0, flags())?))
    }

    /// The credentials that the peer had when it started listening.
    pub fn peer(&self) -> io::Result<UnixCredentials> {
        Ok(getsockopt(&self.0, PeerCredentials)?)
    }

    /// Whether the other side still has its end open.
    pub fn is_open(&self) -> bool {
        let mut sources = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        matches!(poll(&mut sources, PollTimeout::ZERO), Ok(0))
    }

    /// Shuts the connection down, even if other processes have this end of it open.
    pub fn shutdown(&self) {
        // This fails if the other side has already closed the connection.
        let _ = shutdown(self.0.as_raw_fd(), Shutdown::Both);
    }

    /// Sends a message. Fails with `WouldBlock` if the other side has too many messages to read.
    pub fn send(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&raw)];
        let control = if raw.is_empty() { &[][..] } else { &rights[..] };
        let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
        sendmsg::<()>(self.0.as_raw_fd(), &[IoSlice::new(bytes)], control, flags, None)?;
        Ok(())
    }

    /// The next message; `None` if the other side has closed the connection and all its messages have been read. Fails
    /// with `WouldBlock` if there is no message yet.
    pub fn receive(&self) -> io::Result<Option<ReceivedMessage>> {
        let mut buffer = vec![0; MAX_MESSAGE_BYTES];
        let mut space = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
        let mut descriptors = Vec::new();

        let len = {
            let mut parts = [IoSliceMut::new(&mut buffer)];
            let receive_flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
            let message = match recvmsg::<()>(self.0.as_raw_fd(), &mut parts, Some(&mut space), receive_flags) {
                // The peer has closed the connection without reading all of our messages. The kernel reports this
                // error once, and then still delivers the peer's messages, so read again.
                Err(Errno::ECONNRESET) => return self.receive(),
                message => message?,
            };
            for control in message.cmsgs()? {
                if let ControlMessageOwned::ScmRights(arrived) = control {
                    // SAFETY: the descriptors are new and have no other owner.
                    descriptors.extend(arrived.into_iter().map(|raw| unsafe { OwnedFd::from_raw_fd(raw) }));
                }
            }
            message.bytes
        };

        buffer.truncate(len);
        Ok((len > 0).then_some(ReceivedMessage { bytes: buffer, descriptors }))
    }

    /// Waits for the next message, but no longer than `max_wait`. Blocking.
    pub fn receive_within(&self, max_wait: Duration) -> io::Result<Option<ReceivedMessage>> {
        let deadline = Instant::now() + max_wait;
        loop {
            match self.receive() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return received,
            }

            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let timeout = PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX);
            match poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], timeout) {
                Err(Errno::EINTR) | Ok(_) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Registers a descriptor with the runtime for read readiness.
pub fn readable<T: AsRawFd + Owned>(descriptor: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: the value owns its descriptor, so the descriptor is open, and the same one, for as long as the value
    // lives.
    Ok(unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?)
}

/// A value that closes its descriptor when it is dropped, and not before.
///
/// # Safety
/// Implementations must keep this promise.
pub unsafe trait Owned {}
// SAFETY: `OwnedFd` guarantees exactly this.
unsafe impl Owned for OwnedFd {}
// SAFETY: the `Arc` keeps the socket alive, and a `Socket` never gives up its descriptor.
unsafe impl Owned for Arc<Socket> {}

fn flags() -> SockFlag {
    SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _, Write as _};

    use super::*;

    #[test]
    fn messages_arrive_whole_with_their_descriptors_before_the_end() {
        let (one, other) = Socket::pair().unwrap();
        let other = Socket::inherited(other);
        assert_eq!(other.receive().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"inside").unwrap();
        one.send(b"first", &[file.as_fd()]).unwrap();
        one.send(b"second", &[]).unwrap();
        assert!(other.is_open());
        drop(one);
        assert!(!other.is_open());
        let first = other.receive().unwrap().unwrap();
        assert_eq!((first.bytes.as_slice(), first.descriptors.len()), (&b"first"[..], 1));
        let mut text = String::new();
        let mut arrived = File::from(first.descriptors.into_iter().next().unwrap());
        arrived.rewind().unwrap();
        arrived.read_to_string(&mut text).unwrap();
        assert_eq!(text, "inside");
        assert_eq!(other.receive().unwrap().unwrap().bytes, b"second");
        assert!(other.receive().unwrap().is_none());
    }

    #[test]
    fn the_last_message_arrives_although_the_sender_left_messages_unread() {
        let (one, other) = Socket::pair().unwrap();
        let other = Socket::inherited(other);
        one.send(b"unread", &[]).unwrap();
        other.send(b"last", &[]).unwrap();
        drop(other);
        assert_eq!(one.receive().unwrap().unwrap().bytes, b"last");
        assert!(one.receive().unwrap().is_none());
    }

    #[test]
    fn the_path_of_a_directory_may_be_longer_than_a_socket_address() {
        let dir = tempfile::tempdir().unwrap();
        let deep = (0..20).fold(dir.path().to_owned(), |path, _| path.join("a-long-name"));
        std::fs::create_dir_all(&deep).unwrap();
        assert_eq!(Socket::connect(&deep, "w").unwrap_err().kind(), io::ErrorKind::NotFound);
        let held = File::open(&deep).unwrap();
        let listener = Socket::listen(Path::new(&format!("/proc/self/fd/{}/w", held.as_raw_fd()))).unwrap();
        let end = Socket::connect(&deep, "w").unwrap();
        assert_eq!(end.peer().unwrap().pid(), std::process::id().cast_signed());
        let accepted = listener.accept().unwrap();
        accepted.send(b"hello", &[]).unwrap();
        assert_eq!(end.receive_within(Duration::from_secs(30)).unwrap().unwrap().bytes, b"hello");
        assert_eq!(end.receive_within(Duration::from_millis(1)).unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop((listener, accepted));
        // A process that another test starts has a copy of the listener until it executes its program.
        let begun = Instant::now();
        while Socket::connect(&deep, "w").err().is_none_or(|error| error.kind() != io::ErrorKind::ConnectionRefused) {
            assert!(begun.elapsed() < Duration::from_secs(30), "the closed listener still takes connections");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
