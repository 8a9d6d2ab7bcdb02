//! Faults of nodes' processes.

use std::time::Duration;

use hodei_proto::v1::{ListJobsRequest, TransferLeaderRequest};
use nix::unistd::Pid;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind},
    targets::{all_nodes, follower, leader, majority},
    undo::Undo,
};
use crate::{
    context::{NodeEndpoint, RunContext, within},
    groups::{Controller, Group},
    world::World,
};

/// How often a rolling restart checks whether a node is back.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Process, nodes: 3, alone: false, lasts_ms: BRIEF_MS, begin }
}

/// A fault that happens alone, and lasts long enough to show that the other nodes continue.
const fn long_and_alone(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { alone: true, lasts_ms: 18_000..=22_000, ..kind(name, begin) }
}

/// A loss of the majority that outlasts all leases, and must cost no attempt.
const fn outage(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { alone: true, lasts_ms: 10_000..=12_000, ..kind(name, begin) }
}

pub(super) const KINDS: &[Kind] = &[
    kind("kill_leader", |world, _| Some(kill(world, &[leader(world)?], &[]))),
    kind("kill_follower", |world, rng| Some(kill(world, &[follower(world, rng)?], &[]))),
    kind("kill_majority", |world, rng| {
        let (majority, rest) = majority(world, rng)?;
        Some(kill(world, &majority, &rest))
    }),
    kind("kill_all", |world, _| Some(kill(world, &all_nodes(world)?, &[]))),
    outage("outage", |world, _| Some(kill(world, &all_nodes(world)?, &[]))),
    outage("outage_of_followers", |world, _| {
        // The leader survives, and keeps its term.
        let leader = leader(world)?;
        let mut followers = all_nodes(world)?;
        followers.retain(|node| *node != leader);
        Some(kill(world, &followers, &[leader]))
    }),
    kind("blink_leader", |world, _| Some(blink(world, leader(world)?))),
    kind("blink_all", |world, _| {
        let nodes = all_nodes(world)?;
        nodes.iter().for_each(|&node| world.cluster.nodes[node].kill());
        Some(Active { fault: fault_record(world, &nodes), nodes, agents: Vec::new(), undo: Vec::new() })
    }),
    long_and_alone("dead_leader", |world, _| Some(kill_permanently(world, &[leader(world)?]))),
    long_and_alone("dead_follower", |world, rng| Some(kill_permanently(world, &[follower(world, rng)?]))),
    Kind {
        nodes: 5,
        ..long_and_alone("dead_minority", |world, rng| {
            let (majority, rest) = majority(world, rng)?;
            if majority.len() + rest.len() < 5 {
                return None;
            }
            // Kill a minority that includes the leader, which is the first node of `majority`.
            let (_, followers) = rest.split_last()?;
            Some(kill_permanently(world, &[&majority[..1], followers].concat()))
        })
    },
    kind("stop_leader", |world, _| Some(stop(world, leader(world)?))),
    kind("stop_follower", |world, rng| Some(stop(world, follower(world, rng)?))),
    // This fault is over as soon as the last node is back.
    Kind { alone: true, lasts_ms: 60_000..=60_000, ..kind("rolling_restart", rolling_restart) },
    kind("transfer_leader", transfer),
    kind("pause_leader", |world, _| Some(pause(world, &[leader(world)?], &[]))),
    kind("pause_follower", |world, rng| Some(pause(world, &[follower(world, rng)?], &[]))),
    kind("pause_majority", |world, rng| {
        let (majority, rest) = majority(world, rng)?;
        Some(pause(world, &majority, &rest))
    }),
    kind("pause_all", |world, _| Some(pause(world, &all_nodes(world)?, &[]))),
    kind("frozen_leader", |world, _| freeze(world, leader(world)?, "pause_leader")),
    kind("frozen_follower", |world, rng| freeze(world, follower(world, rng)?, "pause_follower")),
    kind("out_of_memory_leader", |world, _| starve(world, leader(world)?, "blink_leader")),
    kind("out_of_memory_follower", |world, rng| starve(world, follower(world, rng)?, "blink_follower")),
];

/// Kills nodes, and keeps them down until the fault is healed. `minority` lists the survivors if they have no majority.
fn kill(world: &mut World, nodes: &[usize], minority: &[usize]) -> Active {
    nodes.iter().for_each(|&node| world.kill_and_hold(node));
    let mut fault = fault_record(world, nodes);
    fault.minority = world.ids(minority);
    let undo = nodes.iter().map(|&node| Undo::ReleaseNode(node)).collect();
    Active { fault, nodes: [nodes, minority].concat(), agents: Vec::new(), undo }
}

/// Kills nodes. The cluster must recover without them, so checkers do not wait for them.
fn kill_permanently(world: &mut World, nodes: &[usize]) -> Active {
    let mut dead = kill(world, nodes, &[]);
    dead.fault.permanent = true;
    dead
}

/// Kills a node and starts it again at once.
fn blink(world: &mut World, node: usize) -> Active {
    world.cluster.nodes[node].kill();
    Active { fault: fault_record(world, &[node]), nodes: vec![node], agents: Vec::new(), undo: Vec::new() }
}

/// Sends SIGTERM to a node. It stays down until the fault is undone.
fn stop(world: &mut World, node: usize) -> Active {
    world.hold_down(node);
    world.cluster.nodes[node].process().signal(nix::sys::signal::Signal::SIGTERM);
    let fault = fault_record(world, &[node]);
    Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::ReleaseNode(node)] }
}

/// Restarts one node after the other with SIGTERM. Each node must serve a linearizable read before the next one stops.
fn rolling_restart(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let nodes = all_nodes(world)?;
    let restarts: Vec<(Pid, usize)> = nodes.iter().filter_map(|&node| Some((process_of(world, node)?, node))).collect();
    let context = world.context.clone();
    let before = world.context.endpoints();
    let restarting = tokio::spawn(async move {
        for (process, node) in restarts {
            // No other fault kills processes meanwhile. But if the node has crashed and restarted, this pid is stale.
            if context.endpoints()[node].starts == before[node].starts {
                let _ = nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGTERM);
            }
            while !is_back(&context, before[node], node).await {
                sleep(POLL_INTERVAL).await;
            }
        }
    });
    let undo = vec![Undo::AbortTask(restarting)];
    Some(Active { fault: fault_record(world, &nodes), nodes, agents: Vec::new(), undo })
}

/// Whether a node has restarted since `before`, and serves a read.
async fn is_back(context: &RunContext, before: NodeEndpoint, node: usize) -> bool {
    let endpoint = context.endpoints()[node];
    let mut client = context.client(endpoint, 0).jobs();
    let newest = ListJobsRequest { limit: 1, ..ListJobsRequest::default() };
    endpoint.starts > before.starts && within(client.list_jobs(RunContext::ask(newest))).await.is_ok()
}

fn pause(world: &mut World, nodes: &[usize], minority: &[usize]) -> Active {
    nodes.iter().for_each(|&node| world.cluster.nodes[node].freeze());
    let mut fault = fault_record(world, nodes);
    fault.minority = world.ids(minority);
    let undo = nodes.iter().map(|&node| Undo::ThawNode(node)).collect();
    Active { fault, nodes: [nodes, minority].concat(), agents: Vec::new(), undo }
}

/// Pauses a node with the freezer of cgroup v1. If this machine has none, it uses SIGSTOP and records the kind
/// `fallback`.
fn freeze(world: &mut World, node: usize, fallback: &str) -> Option<Active> {
    if !Controller::Freezer.is_there() {
        return Some(pause(world, &[node], &[]).instead(fallback));
    }
    let process = process_of(world, node)?;
    let fault = fault_record(world, &[node]);
    let undo = vec![Undo::LeaveGroup(Group::frozen(process))];
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo })
}

/// Lets the kernel kill a node when it next needs memory. The node is started again at once.
fn starve(world: &mut World, node: usize, fallback: &str) -> Option<Active> {
    if !Controller::Memory.is_there() {
        return Some(blink(world, node).instead(fallback));
    }
    let process = process_of(world, node)?;
    let fault = fault_record(world, &[node]);
    let undo = vec![Undo::LiftMemoryLimit(Group::starved(process))];
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo })
}

fn process_of(world: &mut World, node: usize) -> Option<Pid> {
    let node = &mut world.cluster.nodes[node];
    (node.is_started() && !node.process().is_gone()).then(|| node.process().pid())
}

/// Asks the leader to transfer its leadership.
fn transfer(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let leader = leader(world)?;
    let mut client = world.cluster.client(leader).cluster();
    // Ignore the answer, because the leader may exit before it sends one.
    tokio::spawn(async move { within(client.transfer_leader(RunContext::ask(TransferLeaderRequest { to: 0 }))).await });
    Some(Active { fault: fault_record(world, &[leader]), nodes: vec![leader], agents: Vec::new(), undo: Vec::new() })
}
