//! Three clients that write and read one register through different nodes. The checker [`wgl`](crate::check::wgl) judges them.
//!
//! They use the client of the command line, so one operation includes all retries of that client and of the nodes. If a retry
//! applies a change again, it undoes what another client has written meanwhile, and a later read shows that.
//!
//! A client writes through one node and reads through the next. So if a node stops hearing the leader, its writer is not stuck in
//! a read, and sends it a write whose answer is lost.
//!
//! A register is replaced before it has more operations than the checker can judge. Each client then moves on to the next node.

mod register;

use std::{
    array,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use hodei_client::{Client, pki::user_files::read_identity};
use rand::RngExt as _;
use rustls::ClientConfig;

use self::register::{Kind, Register};
use crate::{
    context::{REQUEST_TIMEOUT, RunContext},
    history::{Change, RegisterValue, Reply, Request, limits},
};

const CLIENTS: usize = 3;
/// How many operations each client may have on one register.
const MAX_CLIENT_OPERATIONS: usize = limits::MAX_OPERATIONS / CLIENTS;
/// The kinds of register that a run cycles through. [`Kind::Limit`] is inserted after each, because its writes lose
/// their responses most often: a node forwards them at once, but most other writes only after a read from the leader.
const KINDS: [Kind; 6] = [Kind::Member, Kind::Paused, Kind::Timeout, Kind::Secret, Kind::Priority, Kind::Template];
/// The timeout of an operation with all its retries. The client gives half of it to the first try, which thus has as
/// much time as the requests of other workloads.
const OPERATION_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_mul(2);
/// The pause after each operation.
const OPERATION_INTERVAL: Duration = Duration::from_millis(200);

// Each client has at most one write with an unknown outcome on a register, and one further operation open.
const _: () = assert!(2 * CLIENTS <= limits::MAX_CONCURRENT);

/// Uses one register after the other, until the run is quiet.
///
/// # Panics
/// If the identity cannot be used.
pub async fn run(context: RunContext) {
    hodei_client::install_crypto();
    let tls = read_identity(context.identity()).expect("the identity is usable");

    // A short run has no time for all kinds, so its seed chooses the first one.
    let first_kind = context.process().1.random_range(0..KINDS.len());
    let kinds = KINDS.into_iter().cycle().skip(first_kind).flat_map(|kind| [kind, Kind::Limit]);

    for (number, kind) in kinds.enumerate().take_while(|_| !context.is_quiet()) {
        let new_client = || connect(&context, &tls, number);
        let register = Register::create(&context, kind, new_client).await;

        let connections = array::from_fn(|index| connect(&context, &tls, number + index));
        let round = Round { context: &context, register: &register, connections, is_over: AtomicBool::new(false) };
        join_all((0..CLIENTS).map(|index| round.take_part(index))).await;
        register.retire(&context, new_client).await;
    }
}

/// A client of all nodes, which tries the node with the index `first` before the others.
fn connect(context: &RunContext, tls: &Arc<ClientConfig>, first: usize) -> Client {
    // A damaged node has an address on loopback until its id is known again.
    let addresses = context.endpoints().into_iter().map(|node| node.address).filter(|node| !node.ip().is_loopback());
    let mut servers: Vec<String> = addresses.map(|address| address.to_string()).collect();
    let first = first % servers.len();
    servers.rotate_left(first);

    Client::new(servers, Arc::clone(tls), OPERATION_TIMEOUT)
}

/// The use of one register by all clients.
struct Round<'a> {
    context: &'a RunContext,
    register: &'a Register,
    /// Each connection tries a different node first.
    connections: [Client; CLIENTS],
    /// Whether a client has used up its operations.
    is_over: AtomicBool,
}

impl Round<'_> {
    /// Writes and reads until the round is over. A read follows each write, so it shows what a late retry has done.
    async fn take_part(&self, index: usize) {
        let writer = &self.connections[index];
        let reader = &self.connections[(index + 1) % CLIENTS];
        let (proc, mut rng) = self.context.process();
        let mut operations = 0;
        let mut may_write = true;

        while operations + 2 <= MAX_CLIENT_OPERATIONS
            && !self.is_over.load(Ordering::Relaxed)
            && !self.context.is_quiet()
        {
            // A client stops writing after a write with an unknown outcome, because that write stays open for the
            // checker.
            if may_write && rng.random_ratio(2, 3) {
                // The hundreds digit of a value identifies the client that wrote it.
                let unique_value = (100 * (index + 1) + operations) as u64;
                may_write = self.write(proc, writer, self.register.choose_change(unique_value, &mut rng)).await;
                operations += 1;
                RunContext::pause(&mut rng, OPERATION_INTERVAL).await;
            }

            self.read(proc, reader).await;
            operations += 1;
            RunContext::pause(&mut rng, OPERATION_INTERVAL).await;
        }
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Returns whether the outcome is known.
    async fn write(&self, proc: u32, client: &Client, change: Change) -> bool {
        let open = self.context.history().invoke(proc, None, &self.register.key(), Request::Write(change));
        match self.register.write(client, change).await {
            Ok((value, position)) => {
                open.ok(Reply::Write(RegisterValue { value }), position);
                true
            }
            Err(failure) => {
                let is_known = failure.exit != hodei_client::failure::code::UNKNOWN;
                open.gave_up(failure);
                is_known
            }
        }
    }

    async fn read(&self, proc: u32, client: &Client) {
        let open = self.context.history().invoke(proc, None, &self.register.key(), Request::Read);
        match self.register.read(client).await {
            Ok((value, position)) => open.ok(Reply::Read(RegisterValue { value }), position),
            Err(failure) => open.gave_up(failure),
        }
    }
}
