//! Serves the MPI programs of one step on this machine. All connections and waits end with the step, and so do the
//! files that the programs have registered.

use std::{
    cell::{Cell, RefCell},
    io, mem,
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use nix::unistd::geteuid;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Notify,
    task::{JoinHandle, spawn_local},
    time::sleep,
};

use super::{
    cleanup::{Cleanup, ProgramId},
    environment,
    layout::Layout,
    pmix,
    session::{Answer, InvalidRequest, MAX_INPUT_BYTES, Session},
    store::Store,
};
use crate::slurm::{
    protocol::{CHUNK_BYTES, Event, MpiOrder, MpiReport, Rank, StartStep},
    variables::Variables,
};

const MAX_CONNECTIONS: u32 = 4096;
/// The delay after `accept` has failed, for example for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The kernel's table of sockets can skip a row if it changes while it is read.
const OWNER_LOOKUP_TRIES: usize = 5;

/// Sends an event to the coordinator.
type EventSink = Box<dyn Fn(Event, Bytes)>;

pub struct Server {
    state: Rc<State>,
    port: u16,
    serving: JoinHandle<()>,
}

struct State {
    layout: Layout,
    events: EventSink,
    /// What all tasks have published before the last barrier.
    store: RefCell<Store>,
    /// The chunks that precede the release of a barrier.
    incoming: RefCell<Vec<u8>>,
    is_broken: Cell<bool>,
    /// Notified when the barrier is released, or the world breaks.
    barrier: Notify,
    cleanup: RefCell<Cleanup>,
}

impl Server {
    /// Returns `None` if the step is not a world, or if no loopback port is available. Most steps do not use MPI, so
    /// they must run without a port too.
    pub fn start(start: &StartStep, own_rank: Rank, events: EventSink) -> Option<Self> {
        let layout = Layout::new(start.program.mpi.as_ref()?, &start.parts, own_rank)?;
        let listener =
            listen().inspect_err(|error| eprintln!("hodei: cannot listen for MPI programs: {error}")).ok()?;
        let port = listener.local_addr().ok()?.port();

        let state = Rc::new(State {
            layout,
            events,
            store: RefCell::default(),
            incoming: RefCell::default(),
            is_broken: Cell::new(false),
            barrier: Notify::new(),
            cleanup: RefCell::default(),
        });
        let serving = spawn_local(Rc::clone(&state).serve_all(listener, port));
        Some(Self { state, port, serving })
    }

    pub fn add_variables(&self, variables: &mut Variables, task: u64) {
        environment::add_server(variables, &self.state.layout, self.port, task as usize);
    }

    pub fn handle_order(&self, order: MpiOrder, data: &[u8]) {
        let state = &self.state;
        if order == MpiOrder::ReleaseFirst {
            state.store.take();
        }

        match order {
            MpiOrder::Published => return state.incoming.borrow_mut().extend_from_slice(data),
            MpiOrder::ReleaseFirst | MpiOrder::Release => state.store.borrow_mut().merge(&state.incoming.take()),
            MpiOrder::Break => state.is_broken.set(true),
        }
        state.barrier.notify_waiters();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.serving.abort();
        self.state.cleanup.borrow_mut().end_step();
    }
}

impl State {
    async fn serve_all(self: Rc<Self>, listener: TcpListener, port: u16) {
        let connections = stream::repeat(()).then(|()| accept_own_user(&listener, port)).enumerate();
        connections
            .for_each_concurrent(MAX_CONNECTIONS as usize, |(program, stream)| self.serve(program, stream))
            .await;
    }

    async fn serve(&self, program: ProgramId, mut stream: TcpStream) {
        let mut session = Session::new(&self.layout);
        if self.converse(program, &mut session, &mut stream).await.is_err() {
            self.report(&session, MpiReport::Disconnected, &[]);
        }

        // This blocks on purpose. The task's next program uses the same file names, so it must not be answered earlier.
        self.cleanup.borrow_mut().end_program(program);
    }

    /// Answers requests until the program has finalized, also after an abort. Fails if it disconnects before that.
    async fn converse(&self, program: ProgramId, session: &mut Session<'_>, stream: &mut TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut has_failed = false;
        loop {
            let answer = session.answer_next(&self.store.borrow());
            let Answer { mut reply, report } = match answer {
                Ok(Some(answer)) => answer,
                Ok(None) => {
                    receive(session, stream).await?;
                    continue;
                }
                Err(InvalidRequest) => Answer { reply: session.error_reply(), report: Some(MpiReport::Invalid) },
            };

            if let Some(registration) = session.registration.take()
                && let Err(rejection) = self.cleanup.borrow_mut().register(program, registration)
            {
                reply = pmix::rejection_reply(rejection, session.tag);
            }

            match report {
                Some(MpiReport::Arrived) => {
                    self.wait_at_barrier(session, stream).await?;
                    has_failed = self.is_broken.get();
                }
                Some(report) => self.report(session, report, &[]),
                None => {}
            }

            // Libraries ignore some errors, so all later requests fail too. Closing would make Intel MPI hang.
            if has_failed {
                reply = session.error_reply();
            }
            stream.write_all(&reply).await?;

            match report {
                Some(MpiReport::Finalized) => break,
                Some(MpiReport::Invalid) => return Ok(()),
                _ => {}
            }
        }

        // Let the program close the connection. Otherwise libpmix would report that it has lost its server.
        while receive(session, stream).await.is_ok() {}
        Ok(())
    }

    async fn wait_at_barrier(&self, session: &mut Session<'_>, stream: &mut TcpStream) -> io::Result<()> {
        if self.layout.size() == 1 || self.is_broken.get() {
            return Ok(());
        }

        let mut released = std::pin::pin!(self.barrier.notified());
        for chunk in mem::take(&mut session.published).encode().chunks(CHUNK_BYTES) {
            self.report(session, MpiReport::Published, chunk);
        }
        self.report(session, MpiReport::Arrived, &[]);

        // Keep reading, to notice if the program dies.
        loop {
            tokio::select! {
                () = &mut released => break,
                received = receive(session, stream) => received?,
            }
        }
        session.has_passed_barrier = true;
        Ok(())
    }

    fn report(&self, session: &Session<'_>, report: MpiReport, data: &[u8]) {
        if let Some(task) = session.task.filter(|_| self.layout.size() > 1) {
            (self.events)(Event::Mpi(task as u64, report), Bytes::copy_from_slice(data));
        }
    }
}

/// Reads more input. Fails at the end of the stream, or if too much input is unanswered.
async fn receive(session: &mut Session<'_>, stream: &mut TcpStream) -> io::Result<()> {
    if session.input.len() > MAX_INPUT_BYTES || stream.read_buf(&mut session.input).await? == 0 {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    Ok(())
}

fn listen() -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.listen(MAX_CONNECTIONS)
}

/// Accepts the next connection from the job's user, and closes those of other users.
async fn accept_own_user(listener: &TcpListener, port: u16) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) if peer_user(peer, port).await == Some(geteuid().as_raw()) => return stream,
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// The user who has connected from `peer`. TCP has no `SO_PEERCRED`, but the kernel lists the owners of sockets.
async fn peer_user(peer: SocketAddr, port: u16) -> Option<u32> {
    if peer.ip() != Ipv4Addr::LOCALHOST {
        return None;
    }
    for _ in 0..OWNER_LOOKUP_TRIES {
        let table = tokio::fs::read_to_string("/proc/self/net/tcp").await.ok()?;
        if let Some(user) = socket_owner(&table, peer.port(), port) {
            return Some(user);
        }
    }
    None
}

/// Finds the owner of an established loopback socket (state 01). Closed sockets do not count: they appear as root's.
pub(super) fn socket_owner(table: &str, from_port: u16, to_port: u16) -> Option<u32> {
    let loopback = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let socket = format!(" {loopback:08X}:{from_port:04X} {loopback:08X}:{to_port:04X} 01 ");
    let (_, columns) = table.split_once(socket.as_str())?;
    // The queues, the timer and the retransmissions precede the user.
    columns.split_ascii_whitespace().nth(3)?.parse().ok()
}
