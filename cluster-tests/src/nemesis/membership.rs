//! Faults that change the members of the cluster or their addresses.

use std::time::Duration;

use hodei_proto::v1::RemoveRequest;
use rand::rngs::SmallRng;

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind, REINSTALL},
    targets::{all_nodes, follower, leader},
    undo::Undo,
};
use crate::{
    context::{RunContext, within},
    history::{Reply, Request},
    world::World,
};

/// The pause between two requests to remove a node.
const RETRY_DELAY: Duration = Duration::from_millis(500);

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Membership, nodes: 3, alone: false, lasts_ms: BRIEF_MS, begin }
}

/// A fault that happens alone. Two at once would erase the disks of a majority, and a cluster of three nodes cannot
/// recover from that.
const fn alone(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { alone: true, ..kind(name, begin) }
}

pub(super) const KINDS: &[Kind] = &[
    kind("address_of_leader", |world, _| Some(relocate(world, &[leader(world)?]))),
    kind("address_of_follower", |world, rng| Some(relocate(world, &[follower(world, rng)?]))),
    kind("all_addresses", |world, _| {
        let nodes = all_nodes(world)?;
        Some(relocate(world, &nodes))
    }),
    alone("wiped_disk", |world, rng| {
        let node = follower(world, rng)?;
        world.kill_and_hold(node);
        Some(remove_and_rejoin(world, node))
    }),
    Kind { lasts_ms: 0..=0, ..alone(REINSTALL, reinstall) },
    alone("removed_leader", |world, _| {
        let leader = leader(world)?;
        world.hold_down(leader);
        Some(remove_and_rejoin(world, leader))
    }),
    alone("removed_follower", |world, rng| {
        let node = follower(world, rng)?;
        world.hold_down(node);
        Some(remove_and_rejoin(world, node))
    }),
];

/// Wipes the oldest member without removing it from the cluster. The node then joins again at the same address.
fn reinstall(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let node = all_nodes(world)?.into_iter().min_by_key(|&node| world.id(node))?;
    world.kill_and_hold(node);
    let fault = fault_record(world, &[node]);
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::JoinAnew(node)] })
}

/// Kills nodes and starts them again with other addresses.
fn relocate(world: &mut World, nodes: &[usize]) -> Active {
    nodes.iter().for_each(|&node| world.relocate(node));
    if nodes.len() == world.nodes.len() {
        world.relocate_agents();
    }
    Active { fault: fault_record(world, nodes), nodes: nodes.to_vec(), agents: Vec::new(), undo: Vec::new() }
}

/// Asks the other nodes to remove a node, until one confirms it. When the fault ends, the node joins again with an
/// empty disk.
fn remove_and_rejoin(world: &World, node: usize) -> Active {
    let id = world.id(node);
    let context = world.context.clone();
    let (proc, _) = context.process();

    tokio::spawn(async move {
        while !context.is_quiet() {
            for endpoint in context.endpoints().into_iter().filter(|endpoint| endpoint.id != Some(id)) {
                let operation = context.history().invoke(proc, endpoint.id, &format!("node/{id}"), Request::Revoke);
                let mut client = context.client(endpoint, proc).cluster();
                let call = client.remove(RunContext::ask(RemoveRequest { node_id: id, lose_logs: true }));
                let response = within(call).await.map(tonic::Response::into_inner);
                operation.answer(&response, |removed| (Reply::Revoke, removed.position));

                // `NotFound` means that an earlier request has removed the node.
                match response {
                    Ok(_) => return,
                    Err(status) if status.code() == tonic::Code::NotFound => return,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        }
    });

    Active {
        fault: fault_record(world, &[node]),
        nodes: vec![node],
        agents: Vec::new(),
        undo: vec![Undo::JoinAnew(node)],
    }
}
