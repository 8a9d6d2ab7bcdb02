//! Accepts a member's connections: from Slurm commands in the job, and from the agent, which relays to other members.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use hodei_proto::v1::{TerminalInput, TerminalOutput, terminal_input, terminal_output};
use nix::unistd::Pid;
use tokio::{
    io::Interest,
    net::{UnixListener, UnixStream},
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
    time::sleep,
};

use super::Wake;
use crate::{
    host::{procfs, socket::Socket},
    process::terminal::{framed, input, interactive, receive, send},
    slurm::{
        link::Packet,
        protocol::{ClientId, Frame, Rank, Up},
        variables::Allocation,
    },
};

/// The delay after `accept` has failed, for example for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The field of `/proc/PID/stat` that holds the parent's pid.
const PARENT_FIELD: usize = 4;
const ANCESTRY_TRIES: usize = 3;

type Wakes = UnboundedSender<Wake>;

pub fn listen(allocation: &Allocation, agent_user: u32, wakes: &Wakes) -> io::Result<()> {
    let commands = allocation.directory.with_socket(UnixListener::bind)?;
    let for_commands = wakes.clone();
    spawn_local(async move {
        for client in 0..=ClientId::MAX {
            let stream = accept(&commands).await;
            spawn_local(serve_command(stream, client, for_commands.clone()));
        }
    });

    if allocation.machines > 1 {
        let job = allocation.environment.text("HODEI_JOB_ID").unwrap_or_default();
        let members = UnixListener::bind(input::address(std::process::id(), job))?;
        let wakes = wakes.clone();
        let own_rank = allocation.rank;
        spawn_local(async move {
            loop {
                let stream = accept(&members).await;
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == agent_user) {
                    spawn_local(serve_agent(stream, own_rank, wakes.clone()));
                }
            }
        });
    }
    Ok(())
}

async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Whether a process belongs to this job, that is, descends from its watchdog. The permissions of the socket's
/// directory keep other users out, but not other jobs of the same user.
fn is_own(pid: i32) -> bool {
    let ancestors = || std::iter::successors(Some(pid), |pid| procfs::stat_field(pid, PARENT_FIELD));
    let parent = Pid::parent();
    let is_interactive = interactive::is_main_process(parent);
    let watchdog = if is_interactive { procfs::stat_field(parent, PARENT_FIELD) } else { Some(parent.as_raw()) };

    // Retry, because an ancestor that exits during the walk breaks the chain.
    (0..ANCESTRY_TRIES).any(|_| ancestors().any(|ancestor| Some(ancestor) == watchdog))
}

/// Receives a command's stdin, which is passed with the first byte on its connection.
async fn stdin_of(stream: &UnixStream) -> io::Result<OwnedFd> {
    let socket = Socket::inherited(stream.as_fd().try_clone_to_owned()?);
    let received = stream.async_io(Interest::READABLE, || socket.receive()).await?;
    received.and_then(|mut received| received.descriptors.pop()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Relays requests and replies between a Slurm command and the member's main loop, until either side closes.
async fn serve_command(stream: UnixStream, client: ClientId, wakes: Wakes) {
    let peer_pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    if !peer_pid.is_some_and(is_own) {
        return;
    }

    let Ok(stdin) = stdin_of(&stream).await else { return };
    let (outbox, mut replies) = unbounded_channel();
    let _ = wakes.send(Wake::Client(client, outbox, stdin));

    let (mut to_command, mut from_command) = framed(stream).split();
    let reading = async {
        while let Some(Ok(bytes)) = from_command.next().await
            && let Some(Frame { message, data }) = Frame::decode(&bytes.freeze())
        {
            let _ = wakes.send(Wake::Up(Frame { message: Up::Request(client, message), data }));
        }
    };
    let writing = async {
        while let Some(reply) = replies.recv().await {
            let send_result = to_command.send(reply).await;
            if send_result.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }

    let _ = wakes.send(Wake::Up(Up::Closed(client).into()));
}

/// Serves a connection that the agent relays to another member. Rank 0 learns the peer's rank from the first packet.
/// For all other ranks, the peer is rank 0.
async fn serve_agent(stream: UnixStream, own_rank: Rank, wakes: Wakes) {
    let (outbox, mut packets) = unbounded_channel::<Bytes>();

    // `attach` hands `outbox` to the main loop as soon as the peer's rank is known. Later calls do nothing.
    let mut outbox = Some(outbox);
    let mut attach = |rank| {
        if let Some(outbox) = outbox.take() {
            let _ = wakes.send(Wake::Attached(rank, outbox));
        }
    };
    if own_rank != 0 {
        attach(0);
    }

    let (mut to_agent, mut from_agent) = framed(stream).split();
    let reading = async {
        while let Some(TerminalInput { kind }) = receive(&mut from_agent).await {
            let wake = match kind {
                Some(terminal_input::Kind::Data(data)) => {
                    let Some(packet) = Packet::decode(data.into()) else { continue };
                    attach(packet.sender);
                    Wake::Packet(packet)
                }
                Some(terminal_input::Kind::EndOfInput(_)) if own_rank != 0 => Wake::RoundOver,
                _ => continue,
            };
            let _ = wakes.send(wake);
        }
    };
    let writing = async {
        while let Some(packet) = packets.recv().await {
            // Continue after a failed send, because the agent's last message may still be unread.
            send(&mut to_agent, TerminalOutput { kind: Some(terminal_output::Kind::Stdout(packet.into())) }).await;
        }
    };

    tokio::select! {
        biased;
        () = reading => {}
        () = writing => {}
    }
}
