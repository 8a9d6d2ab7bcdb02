//! Brings a client's new connection to the process that runs its command.
//!
//! For each connection, the watchdog starts a process inside the job. That process passes the connection's descriptor
//! through a socket that is named after the command's id, and exits.

use std::{io, os::fd::AsFd as _, time::Duration};

use hodei_proto::v1::ResumableCommand;
use nix::unistd::{Pid, geteuid};
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt as _, Interest},
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use crate::{
    host::{procfs, socket::Socket},
    process::terminal::{Connection, command},
};

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after `accept` has failed, for example for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The field of `/proc/PID/stat` that holds the parent's pid.
const PARENT_FIELD: usize = 4;

/// The address is in the abstract namespace, so it disappears with the process.
fn address(id: &str) -> String {
    format!("\0hodei-command-{id}")
}

pub fn listen(id: &str) -> io::Result<UnixListener> {
    UnixListener::bind(address(id))
}

/// Passes a connection to the process that runs the command.
pub async fn pass(request: &ResumableCommand, connection: &Connection) -> io::Result<()> {
    let stream = UnixStream::connect(address(&request.id)).await.ok().filter(is_of_this_job);
    let mut stream = stream.ok_or_else(|| io::Error::other("the command no longer runs"))?;
    let socket = Socket::inherited(stream.as_fd().try_clone_to_owned()?);
    socket.send(&request.encode_to_vec(), &[connection.get_ref().as_fd()])?;

    // The receiver looks this process up, so wait until it has closed the socket.
    let _ = timeout(HANDOVER_TIMEOUT, stream.read_u8()).await;
    Ok(())
}

/// Waits for the next connection that another process of the job passes.
pub async fn accept(listener: &UnixListener) -> (ResumableCommand, Connection) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) if is_of_this_job(&stream) => {
                if let Ok(Ok(client)) = timeout(HANDOVER_TIMEOUT, receive(&stream)).await {
                    return client;
                }
            }
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn receive(stream: &UnixStream) -> io::Result<(ResumableCommand, Connection)> {
    let socket = Socket::inherited(stream.as_fd().try_clone_to_owned()?);
    let message = stream.async_io(Interest::READABLE, || socket.receive()).await?;
    let mut message = message.ok_or(io::ErrorKind::UnexpectedEof)?;

    let request = ResumableCommand::decode(message.bytes.as_slice()).map_err(io::Error::other)?;
    let descriptor = message.descriptors.pop().ok_or(io::ErrorKind::InvalidData)?;
    Ok((request, command::connect(descriptor)?))
}

/// Whether the peer is a child of this job's watchdog too. Any process of the machine can use an abstract address.
fn is_of_this_job(stream: &UnixStream) -> bool {
    let peer = stream.peer_cred().ok().filter(|peer| peer.uid() == geteuid().as_raw());
    let parent = peer.and_then(|peer| procfs::stat_field::<i32>(peer.pid()?, PARENT_FIELD));
    parent == Some(Pid::parent().as_raw())
}
