//! Faults that change the members of the cluster or their addresses.

use std::time::Duration;

use hodei_proto::v1::RemoveRequest;
use rand::rngs::SmallRng;

use super::{
    active::{Active, of_nodes},
    kind::{BRIEF, Class, Kind, REINSTALL},
    targets::{everyone, follower, leader},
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
    Kind { name, class: Class::Membership, nodes: 3, alone: false, lasts_ms: BRIEF, begin }
}

/// These faults happen alone. Two at once would take the disks of a majority, and a cluster of three nodes cannot
/// recover from that.
const fn alone(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { alone: true, ..kind(name, begin) }
}

pub(super) const KINDS: &[Kind] = &[
    kind("address_of_leader", |world, _| Some(moved(world, &[leader(world)?]))),
    kind("address_of_follower", |world, rng| Some(moved(world, &[follower(world, rng)?]))),
    kind("all_addresses", |world, _| {
        let nodes = everyone(world)?;
        Some(moved(world, &nodes))
    }),
    alone("wiped_disk", |world, rng| {
        let node = follower(world, rng)?;
        world.hold(node);
        Some(gone(world, node))
    }),
    Kind { lasts_ms: 0..=0, ..alone(REINSTALL, reinstalled) },
    alone("removed_leader", |world, _| {
        let leader = leader(world)?;
        world.hold_down(leader);
        Some(gone(world, leader))
    }),
    alone("removed_follower", |world, rng| {
        let node = follower(world, rng)?;
        world.hold_down(node);
        Some(gone(world, node))
    }),
];

/// Wipes the oldest member, which joins again at its address. Nobody removes it.
fn reinstalled(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let node = everyone(world)?.into_iter().min_by_key(|&node| world.id(node))?;
    world.hold(node);
    let fault = of_nodes(world, &[node]);
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::JoinAnew(node)] })
}

/// Kills nodes and starts them again with other addresses.
fn moved(world: &mut World, nodes: &[usize]) -> Active {
    nodes.iter().for_each(|&node| world.relocate(node));
    if nodes.len() == world.nodes.len() {
        world.relocate_agents();
    }
    Active { fault: of_nodes(world, nodes), nodes: nodes.to_vec(), agents: Vec::new(), undo: Vec::new() }
}

/// Removes a node from the cluster. It joins again as a new node with an empty disk.
fn gone(world: &World, node: usize) -> Active {
    let (id, context) = (world.id(node), world.context.clone());
    let (proc, _) = context.process();
    tokio::spawn(async move {
        while !context.is_quiet() {
            for endpoint in context.endpoints().into_iter().filter(|endpoint| endpoint.id != Some(id)) {
                let open = context.history().invoke(proc, endpoint.id, &format!("node/{id}"), Request::Revoke);
                let mut client = context.client(endpoint, proc).cluster();
                let asked = client.remove(RunContext::ask(RemoveRequest { node_id: id, lose_logs: true }));
                let answer = within(asked).await.map(tonic::Response::into_inner);
                open.answer(&answer, |done| (Reply::Revoke, done.position));
                // The node is removed now, or an earlier request has removed it.
                match answer {
                    Ok(_) => return,
                    Err(status) if status.code() == tonic::Code::NotFound => return,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        }
    });
    Active { fault: of_nodes(world, &[node]), nodes: vec![node], agents: Vec::new(), undo: vec![Undo::JoinAnew(node)] }
}
