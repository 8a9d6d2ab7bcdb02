//! Faults of agents, of their jobs, and of their links to nodes.

use std::ops::RangeInclusive;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rand::{rngs::SmallRng, seq::IndexedRandom as _};

use super::{
    active::{Active, fault_record},
    kind::{Class, Kind},
    network::Traffic,
    targets::{any_agent, leader},
    undo::Undo,
};
use crate::{
    history::Effect,
    netns::{Direction, Link},
    workload::long_job,
    world::World,
};

/// The duration of an agent fault. It exceeds the seven seconds after which attempts count as lost, so their jobs are
/// rescheduled while the original worker may still run them.
const OUTLASTS_LEASES_MS: RangeInclusive<u64> = 8_000..=11_000;

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Agents, nodes: 3, alone: false, lasts_ms: OUTLASTS_LEASES_MS, begin }
}

pub(super) const KINDS: &[Kind] = &[
    kind("agent_cut", |world, rng| cut(world, rng, Traffic::Both)),
    kind("agent_mute", |world, rng| cut(world, rng, Traffic::Outgoing)),
    kind("agent_deaf", |world, rng| cut(world, rng, Traffic::Incoming)),
    kind("agent_killed", |world, rng| {
        let agent = any_agent(world, rng)?;
        world.cluster.agents[agent].kill();
        Some(agent_fault(world, agent, Undo::StartAgent(agent)))
    }),
    kind("agent_blinks", |world, rng| {
        let agent = any_agent(world, rng)?;
        world.cluster.agents[agent].kill();
        world.cluster.agents[agent].start();
        let mut active = agent_fault(world, agent, Undo::StartAgent(agent));
        active.undo.clear();
        Some(active)
    }),
    kind("agent_paused", |world, rng| {
        let agent = agent_of_long_job(world, rng)?;
        world.cluster.agents[agent].freeze();
        Some(agent_fault(world, agent, Undo::ThawAgent(agent)))
    }),
    kind("agent_killed_with_watchdogs", |world, rng| {
        let agent = agent_of_long_job(world, rng)?;
        let data = world.cluster.agents[agent].data.clone();
        // Freeze the agent first, so that only the guardians are left to kill the jobs. An agent that sees a watchdog
        // die would kill them itself.
        world.cluster.agents[agent].freeze();
        for pid in crate::processes::named_within("hodei-watchdog", &data) {
            let _ = kill(pid, Signal::SIGKILL);
        }
        world.cluster.agents[agent].kill();
        Some(agent_fault(world, agent, Undo::StartAgent(agent)))
    }),
    kind("machine_frozen", |world, rng| {
        let agent = any_agent(world, rng)?;
        let mut active = agent_fault(world, agent, Undo::ThawMachine(freeze_machine(world, agent)));
        active.fault.effect = Effect::Freeze;
        Some(active)
    }),
    kind("agents_with_minority", |world, rng| {
        // The agent reaches only a node that is cut off from the others.
        let leader = leader(world)?;
        let agent = any_agent(world, rng)?;

        let others: Vec<usize> = (0..world.nodes.len()).filter(|&node| node != leader).collect();
        let mut directions: Vec<Direction> = Vec::new();
        for &other in &others {
            for host in [&world.nodes[leader], &world.agents[agent]] {
                directions.extend([host.to(&world.nodes[other]), world.nodes[other].to(host)]);
            }
        }
        let faults = world.net.add_faults(directions.into_iter().map(|direction| (direction, Link::CUT)).collect());

        let mut fault = fault_record(world, &[leader]);
        fault.minority = world.ids(&[leader]);
        fault.workers = world.workers(&[agent]);
        Some(Active { fault, nodes: vec![leader], agents: vec![agent], undo: vec![Undo::RemoveLinkFaults(faults)] })
    }),
];

/// The free agent that runs the [`long_job`], or else a random free one.
fn agent_of_long_job(world: &World, rng: &mut SmallRng) -> Option<usize> {
    let runs_it = |agent: &usize| long_job::runs_on(&world.cluster.agents[*agent].worker);
    world.free_agents().into_iter().find(runs_it).or_else(|| any_agent(world, rng))
}

fn agent_fault(world: &World, agent: usize, undo: Undo) -> Active {
    let mut fault = fault_record(world, &[]);
    fault.workers = world.workers(&[agent]);
    Active { fault, nodes: Vec::new(), agents: vec![agent], undo: vec![undo] }
}

/// Cuts the links between an agent and all nodes.
fn cut(world: &mut World, rng: &mut SmallRng, blocked: Traffic) -> Option<Active> {
    let agent = *world.free_agents().choose(rng)?;
    let host = &world.agents[agent];
    let directions = world.nodes.iter().flat_map(|node| {
        let outgoing = (blocked != Traffic::Incoming).then(|| host.to(node));
        let incoming = (blocked != Traffic::Outgoing).then(|| node.to(host));
        outgoing.into_iter().chain(incoming)
    });
    let faults = world.net.add_faults(directions.map(|direction| (direction, Link::CUT)).collect());
    Some(agent_fault(world, agent, Undo::RemoveLinkFaults(faults)))
}

/// Sends SIGSTOP to an agent, its watchdogs, their guardians and its jobs. Returns their pids, parents first. Idle warm
/// processes are already frozen, and are left out.
fn freeze_machine(world: &World, agent: usize) -> Vec<Pid> {
    let machine = &world.cluster.agents[agent];
    let variable = format!("HODEI_WORKER_ID={}", machine.worker);
    let mut all = crate::processes::with_variable(|found| found == variable.as_bytes());
    for name in ["hodei-watchdog", "hodei-guardian"] {
        all.extend(crate::processes::named_within(name, &machine.data));
    }
    all.extend(machine.pid());
    all.sort_unstable();
    all.dedup();
    all.retain(|pid| !crate::processes::is_frozen(pid.as_raw()));
    // Stop children first, so that no parent sees a stopped child.
    for pid in all.iter().rev() {
        let _ = kill(*pid, Signal::SIGSTOP);
    }
    all
}
