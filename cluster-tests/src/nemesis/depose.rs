//! Deposes leaders that have appended entries which no other node has. The successor's log must replace these entries.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::undo::Undo;
use crate::{
    context::RunContext,
    netns::{Direction, Link, Links},
    world::World,
};

/// How long messages that were sent before the cut may take to be answered.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(200);
/// The longest time for which a leader is cut off. Its successor then has the same time to replace its entries.
const DEPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the deposer checks for a successor.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Deposes one leader after the other until the fault is undone.
pub(super) fn depose(world: &mut World) -> Undo {
    let nodes = (0..world.nodes.len()).map(|node| Node {
        id: world.ids(&[node])[0],
        pid: world.cluster.nodes[node].process().pid(),
        outgoing: world.nodes.iter().map(|other| world.nodes[node].to(other)).collect(),
        incoming: world.nodes.iter().map(|other| other.to(&world.nodes[node])).collect(),
    });
    let (stop, stopped) = mpsc::channel::<()>();
    let deposer = Deposer { nodes: nodes.collect(), context: world.context.clone(), links: world.net.links(), stopped };
    let run = move || while deposer.depose_once().is_ok() {};
    let thread = thread::Builder::new().name("depose".to_owned()).spawn(run).expect("a thread can be made");
    Undo::StopThread(stop, Some(thread))
}

struct Node {
    id: u64,
    pid: Pid,
    /// The links to the other nodes.
    outgoing: Vec<Direction>,
    /// The links from the other nodes.
    incoming: Vec<Direction>,
}

struct Deposer {
    nodes: Vec<Node>,
    context: RunContext,
    links: Links,
    stopped: mpsc::Receiver<()>,
}

/// The error of a wait that ended because the fault was healed.
struct Stopped;

impl Deposer {
    /// Deposes the leader once.
    ///
    /// 1. The leader can receive but not send. Answers to earlier messages still commit entries, so clients go on, and
    ///    the leader appends more entries. No other node ever gets these.
    /// 2. The leader is cut off in both directions until there is a successor.
    /// 3. All other nodes are stopped, and the links work again. The successor cannot commit anything without the old
    ///    leader, so it must truncate the old leader's log. If it could go on without the old leader, it would later
    ///    send a snapshot instead, and nothing would be truncated.
    fn depose_once(&self) -> Result<(), Stopped> {
        let Some(leader) = self.leader() else { return self.pause(POLL_INTERVAL) };
        let cut = |directions: &[Direction]| {
            self.links.add_faults(directions.iter().map(|&direction| (direction, Link::CUT)).collect())
        };

        let outgoing_cut = cut(&leader.outgoing);
        let in_flight_wait = self.pause(IN_FLIGHT_DELAY);

        // An early `Stopped` is passed along instead of returned, because the cuts must be removed in any case.
        let incoming_cut = cut(&leader.incoming);
        let successor = in_flight_wait.and_then(|()| self.successor(leader.id));

        let bystanders: Vec<Pid> = match &successor {
            Ok(Some(new_leader)) => {
                let is_bystander = |node: &&Node| node.id != leader.id && node.id != new_leader.id;
                self.nodes.iter().filter(is_bystander).map(|node| node.pid).collect()
            }
            _ => Vec::new(),
        };
        signal(&bystanders, Signal::SIGSTOP);
        self.links.remove_faults(incoming_cut);
        self.links.remove_faults(outgoing_cut);
        let outcome = successor.and_then(|_| self.pause(DEPOSE_TIMEOUT));
        signal(&bystanders, Signal::SIGCONT);
        outcome
    }

    /// Waits for a leader other than `old_leader`. Returns `None` if none is elected in time.
    fn successor(&self, old_leader: u64) -> Result<Option<&Node>, Stopped> {
        let since = Instant::now();
        while since.elapsed() < DEPOSE_TIMEOUT {
            if let Some(new) = self.leader().filter(|leader| leader.id != old_leader) {
                return Ok(Some(new));
            }
            self.pause(POLL_INTERVAL)?;
        }
        Ok(None)
    }

    fn leader(&self) -> Option<&Node> {
        let leader = self.context.leader()?;
        self.nodes.iter().find(|node| node.id == leader)
    }

    fn pause(&self, time: Duration) -> Result<(), Stopped> {
        match self.stopped.recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            _ => Err(Stopped),
        }
    }
}

fn signal(pids: &[Pid], signal: Signal) {
    for pid in pids {
        // The process may have exited, so an error is ignored.
        let _ = kill(*pid, signal);
    }
}
