//! The identity of each machine, and the conditions that faults change on it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use rand::RngExt as _;
use tokio::runtime;

const PORT: u16 = 50051;
/// The last byte of the first agent's IP address.
const FIRST_AGENT: u8 = 101;
/// The last byte of the IP address of the users' machine.
const USERS: u8 = 200;
const MAX_STALL_MS: u64 = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Machine {
    Node(usize),
    Agent(usize),
    /// The machine that runs the clients and the faults.
    Users,
}

/// The settings of a machine that faults can change.
#[derive(Clone, Copy, Default)]
pub struct Condition {
    runtime: Option<runtime::Id>,
    /// How far the machine's wall clock is ahead.
    pub skew_ms: i64,
    /// How much longer than usual an access to the machine's disk may take.
    pub disk_delay_ms: u64,
}

thread_local! {
    static CONDITIONS: RefCell<BTreeMap<Machine, Condition>> = RefCell::default();
    static STALL_ONE_IN: Cell<u32> = const { Cell::new(u32::MAX) };
}

pub(super) fn set_stall_rate(one_in: u32) {
    STALL_ONE_IN.set(one_in);
}

/// How far the wall clock of the current machine is ahead.
pub(super) fn skew_ms() -> i64 {
    current().map_or(0, |(_, condition)| condition.skew_ms)
}

fn current() -> Option<(Machine, Condition)> {
    let runtime = Some(runtime::Handle::try_current().ok()?.id());
    CONDITIONS.with_borrow(|all| all.iter().find(|(_, it)| it.runtime == runtime).map(|(machine, it)| (*machine, *it)))
}

/// How long the next access to the disk of the current machine takes.
pub fn disk_delay() -> Duration {
    let usual = if rand::rng().random_ratio(1, STALL_ONE_IN.get()) { MAX_STALL_MS } else { 1 };
    let longest = usual + current().map_or(0, |(_, condition)| condition.disk_delay_ms);
    Duration::from_millis(rand::rng().random_range(0..=longest))
}

impl Machine {
    pub fn current() -> Option<Self> {
        current().map(|(machine, _)| machine)
    }

    /// Binds the current runtime to this machine. The machine's software must call this first after each start.
    pub fn boot(self) {
        let runtime = Some(runtime::Handle::current().id());
        self.change(|condition| condition.runtime = runtime);
    }

    pub fn change(self, change: impl FnOnce(&mut Condition)) {
        CONDITIONS.with_borrow_mut(|all| change(all.entry(self).or_default()));
    }

    /// The machine's address, from the range that is reserved for documentation.
    pub fn ip(self) -> IpAddr {
        let small = |index| u8::try_from(index).expect("there are few machines");
        let last = match self {
            Self::Node(index) => 1 + small(index),
            Self::Agent(index) => FIRST_AGENT + small(index),
            Self::Users => USERS,
        };
        Ipv4Addr::new(192, 0, 2, last).into()
    }

    pub fn address(self) -> SocketAddr {
        SocketAddr::new(self.ip(), PORT)
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(index) => write!(f, "node{}", index + 1),
            Self::Agent(index) => write!(f, "agent{}", index + 1),
            Self::Users => f.write_str("users"),
        }
    }
}
