//! Chooses the nodes and agents that a fault affects, among those that no other fault has reserved.

use rand::{rngs::SmallRng, seq::IndexedRandom as _};

use crate::world::World;

/// The leader, if no fault affects it.
pub(super) fn leader(world: &World) -> Option<usize> {
    world.leader().filter(|leader| world.free_nodes().contains(leader))
}

/// A random node that does not lead and that no fault affects.
pub(super) fn follower(world: &World, rng: &mut SmallRng) -> Option<usize> {
    let leader = world.leader();
    let others: Vec<_> = world.free_nodes().into_iter().filter(|&node| Some(node) != leader).collect();
    others.choose(rng).copied()
}

/// All nodes, if no fault affects any of them.
pub(super) fn all_nodes(world: &World) -> Option<Vec<usize>> {
    let free = world.free_nodes();
    (free.len() == world.nodes.len()).then_some(free)
}

/// A random majority that contains the leader, and the other nodes. `None` if a fault affects any node.
pub(super) fn majority(world: &World, rng: &mut SmallRng) -> Option<(Vec<usize>, Vec<usize>)> {
    let mut nodes = all_nodes(world)?;
    rand::seq::SliceRandom::shuffle(nodes.as_mut_slice(), rng);
    if let Some(leader) = world.leader() {
        nodes.sort_by_key(|&node| node != leader);
    }
    let rest = nodes.split_off(world.majority());
    Some((nodes, rest))
}

pub(super) fn any_agent(world: &World, rng: &mut SmallRng) -> Option<usize> {
    world.free_agents().choose(rng).copied()
}
