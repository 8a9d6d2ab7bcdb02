//! The nemesis: the faults that a run causes in a cluster.
//!
//! [`KINDS`] lists the kinds of fault. [`begin`] starts one, and [`heal`] undoes it. A fault reserves the nodes and
//! agents that it affects, so no other fault affects them at the same time. If there are none left, it does not begin.
//! Each fault is recorded as a [`Fault`], because the checkers need to know what was done. The functions here do not
//! wait for the effect of a fault. Clients and polls observe that.

mod agents;
mod clock;
mod damage;
mod depose;
pub mod lasting;
mod membership;
mod network;
mod points;
mod process;
mod storage;

use std::{ops::RangeInclusive, path::PathBuf, thread::JoinHandle};

use rand::{Rng as _, rngs::SmallRng, seq::IndexedRandom as _};

use crate::{
    disk::{self, FreezeGuard},
    failpoints::Failpoints,
    groups::Group,
    history::{Fault, Phase},
    run::world::World,
};

pub struct Kind {
    /// The name in histories and schedules.
    pub name: &'static str,
    /// The part of the cluster that it affects.
    pub class: Class,
    /// The smallest number of nodes with which it works.
    pub nodes: usize,
    /// Whether no other fault may happen at the same time, because its effect is judged by itself.
    pub alone: bool,
    pub lasts_ms: RangeInclusive<u64>,
    begin: fn(&mut World, &mut SmallRng) -> Option<Active>,
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl Kind {
    /// Whether a node's process may end because of this fault. Nodes must survive all other kinds.
    pub fn ends_nodes(&self) -> bool {
        let survived: &[&str] = match self.class {
            Class::Network | Class::Agents | Class::Clock | Class::Lasting => return false,
            Class::Process => &["pause", "frozen", "transfer"],
            Class::Storage => &["slow_disk", "stuttering_disk", "stalled_disk"],
            Class::Membership | Class::Damage | Class::Points => &[],
        };
        !survived.iter().any(|name| self.name.starts_with(name))
    }
}

/// The fault that wipes a node as soon as `doctor` exits with 0. Other faults may leave findings for good, so samples leave it out.
pub const REINSTALL: &str = "reinstall";

/// How long most faults last, in milliseconds.
const BRIEF: RangeInclusive<u64> = 5_000..=8_000;

/// The part of the cluster that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Links between hosts.
    Network,
    /// Processes of nodes.
    Process,
    /// Disks of nodes.
    Storage,
    /// Agents.
    Agents,
    /// Clocks of nodes.
    Clock,
    /// The members of the cluster, and their addresses.
    Membership,
    /// Files of nodes.
    Damage,
    /// Processes, which die at named places in their code.
    Points,
    /// All nodes, for the whole run.
    Lasting,
}

/// The kinds of fault by class.
pub const KINDS: &[&[Kind]] = &[
    network::KINDS,
    process::KINDS,
    storage::KINDS,
    agents::KINDS,
    clock::KINDS,
    membership::KINDS,
    damage::KINDS,
    points::KINDS,
    lasting::KINDS,
];

pub fn kinds() -> impl Iterator<Item = &'static Kind> {
    KINDS.iter().copied().flatten()
}

/// How a part of a fault is undone.
#[derive(Debug)]
enum Undo {
    /// Remove the faults of links.
    LinkFaults(u64),
    /// End a thread that repeats a fault. The thread undoes the fault before it ends.
    Flap(std::sync::mpsc::Sender<()>, Option<JoinHandle<()>>),
    /// Connect a host to the network again.
    Carrier(usize),
    /// Allow a node to be started again.
    Release(usize),
    /// Continue a node's process with SIGCONT.
    Thaw(usize),
    /// Restore the power of a node's disk.
    Power(usize),
    /// Release a process from its control group.
    LetGo(Group),
    /// Release a process from its control group, if the kernel has not killed it there.
    Feed(Group),
    /// Thaw a node's disk.
    ThawDisk(FreezeGuard),
    /// Remove the file that fills a disk.
    Empty(PathBuf),
    /// Kill a node and mount its disk again, with free space below it.
    Replenish(usize),
    /// End a node, erase its disk, and let it join as a new node.
    JoinAnew(usize),
    /// Set a node's clock right.
    Clock(usize),
    /// Kill a node and mount its disk again.
    Remount(usize),
    /// Start an agent again.
    StartAgent(usize),
    /// Continue an agent's process with SIGCONT.
    ThawAgent(usize),
    /// Continue the processes of an agent's machine with SIGCONT.
    ThawMachine(Vec<nix::unistd::Pid>),
    /// Kill a node and replace one of its files by an older copy.
    TurnBack { node: usize, file: PathBuf, old: Vec<u8> },
    /// Start an agent again if it was killed.
    ReviveAgent(usize),
    /// End a task that restarts nodes one after the other. The fault is over when the task has ended.
    Abort(tokio::task::JoinHandle<()>),
    /// Disarm a failpoint. `before` is the number of processes that had died there before the fault.
    Disarm { site: &'static str, before: usize, controls: Vec<Failpoints> },
}

/// A fault that has begun and is not undone yet.
#[derive(Debug)]
pub struct Active {
    fault: Fault,
    nodes: Vec<usize>,
    agents: Vec<usize>,
    undo: Vec<Undo>,
}

impl Active {
    /// Whether no other fault may happen at the same time.
    pub fn is_alone(&self) -> bool {
        kinds().any(|kind| kind.alone && kind.name == self.fault.kind)
    }

    /// The nodes that it leaves without a majority.
    pub fn minority(&self) -> &[u64] {
        &self.fault.minority
    }

    /// Records that another kind of fault was caused, because this machine cannot cause the planned one.
    fn instead(mut self, kind: &str) -> Self {
        kind.clone_into(&mut self.fault.instead);
        self
    }

    /// The record for the end of the fault.
    pub fn ended(&self) -> Fault {
        Fault { phase: Phase::End, missed: self.has_struck() == Some(false), ..self.fault.clone() }
    }

    /// Whether the fault has had its effect, such as a process that has died. `None` if the fault simply lasts for its
    /// time.
    pub fn has_struck(&self) -> Option<bool> {
        self.undo.iter().find_map(|undo| match undo {
            Undo::Disarm { site, before, controls } => Some(controls.iter().any(|at| at.ended_at(site) > *before)),
            Undo::Feed(group) => Some(group.is_empty()),
            Undo::Abort(task) => Some(task.is_finished()),
            _ => None,
        })
    }

    /// The record for the beginning of the fault.
    pub fn begun(&self) -> Fault {
        self.fault.clone()
    }
}

/// Begins a fault. `None` if no node or agent is free for it.
pub fn begin(world: &mut World, kind: &Kind, rng: &mut SmallRng) -> Option<Active> {
    let mut active = (kind.begin)(world, rng)?;
    active.fault.kind = kind.name.to_owned();
    world.reserve(&active.nodes, &active.agents, true);
    if !active.fault.minority.is_empty() {
        world.context.part(&active.fault.minority);
    }
    Some(active)
}

/// Undoes a fault.
pub fn heal(world: &mut World, mut active: Active) {
    for undo in active.undo.drain(..).rev() {
        match undo {
            Undo::LinkFaults(faults) => world.net.remove_faults(faults),
            Undo::Flap(stop, thread) => {
                drop(stop);
                if let Some(thread) = thread {
                    let _ = thread.join();
                }
            }
            Undo::Carrier(node) => network::plug(world, node),
            Undo::Release(node) => world.release(node),
            Undo::Abort(task) => task.abort(),
            Undo::Thaw(node) => world.cluster.nodes[node].thaw(),
            Undo::Power(node) => world.disks[node].restore_power(),
            Undo::LetGo(group) | Undo::Feed(group) => drop(group),
            Undo::ThawDisk(frozen) => drop(frozen),
            Undo::Empty(file) => disk::empty(&file),
            Undo::Replenish(node) => {
                world.cluster.nodes[node].kill();
                world.disks[node].replenish();
            }
            Undo::JoinAnew(node) => {
                world.join_anew(node);
                world.release(node);
            }
            Undo::Clock(node) => world.set_clock(node, 0),
            Undo::Remount(node) => {
                world.cluster.nodes[node].kill();
                world.disks[node].restore_power();
            }
            Undo::StartAgent(agent) => world.cluster.agents[agent].start(),
            Undo::ThawAgent(agent) => world.cluster.agents[agent].thaw(),
            Undo::TurnBack { node, file, old } => {
                world.cluster.nodes[node].kill();
                let path = world.cluster.nodes[node].data.join(&file);
                // If the file has not changed since, the old content is no older copy.
                if std::fs::read(&path).ok().as_ref() != Some(&old) {
                    std::fs::write(path, old).unwrap_or_else(|e| panic!("{} cannot be written: {e}", file.display()));
                    world.damaged(node, &file, "stale", 0);
                }
            }
            Undo::ReviveAgent(agent) => {
                world.agents_are_late = false;
                let agent = &mut world.cluster.agents[agent];
                if agent.pid().is_none() {
                    agent.start();
                }
            }
            Undo::Disarm { site, controls, .. } => controls.iter().for_each(|at| at.disarm(site)),
            Undo::ThawMachine(pids) => agents::thaw_machine(&pids),
        }
    }
    world.reserve(&active.nodes, &active.agents, false);
    if !active.fault.minority.is_empty() {
        world.context.join(&active.fault.minority);
    }
}

/// The leader, if no fault affects it.
fn leader(world: &World) -> Option<usize> {
    world.leader().filter(|leader| world.free().contains(leader))
}

/// A random node that does not lead and that no fault affects.
fn follower(world: &World, rng: &mut SmallRng) -> Option<usize> {
    let leader = world.leader();
    let others: Vec<_> = world.free().into_iter().filter(|&node| Some(node) != leader).collect();
    others.choose(rng).copied()
}

/// All nodes, if no fault affects any of them.
fn everyone(world: &World) -> Option<Vec<usize>> {
    let free = world.free();
    (free.len() == world.nodes.len()).then_some(free)
}

/// A random majority that contains the leader, and the other nodes. `None` if a fault affects any node.
fn majority(world: &World, rng: &mut SmallRng) -> Option<(Vec<usize>, Vec<usize>)> {
    let mut nodes = everyone(world)?;
    rand::seq::SliceRandom::shuffle(nodes.as_mut_slice(), rng);
    if let Some(leader) = world.leader() {
        nodes.sort_by_key(|&node| node != leader);
    }
    let rest = nodes.split_off(world.majority());
    Some((nodes, rest))
}

fn agent(world: &World, rng: &mut SmallRng) -> Option<usize> {
    world.free_agents().choose(rng).copied()
}

/// The record of a fault of nodes. The kind of fault adds details.
fn of_nodes(world: &World, nodes: &[usize]) -> Fault {
    Fault {
        kind: String::new(),
        phase: Phase::Begin,
        nodes: world.ids(nodes),
        workers: Vec::new(),
        minority: Vec::new(),
        effect: crate::history::Effect::Other,
        permanent: false,
        missed: false,
        may_lose: false,
        instead: String::new(),
        detail: String::new(),
    }
}

/// A random duration of at most two seconds, for links that fail again and again.
fn moment(rng: &mut SmallRng) -> std::time::Duration {
    std::time::Duration::from_millis(rng.random_range(100..2_000))
}
