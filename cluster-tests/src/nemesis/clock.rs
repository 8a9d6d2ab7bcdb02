//! Faults of the wall clocks of nodes. The clocks jump by up to an hour and back. Monotonic clocks stay right.

use rand::{RngExt as _, rngs::SmallRng};

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind},
    targets::{all_nodes, follower, leader},
    undo::Undo,
};
use crate::world::World;

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Clock, nodes: 3, alone: false, lasts_ms: BRIEF_MS, begin }
}

pub(super) const KINDS: &[Kind] = &[
    kind("clock_of_leader_ahead", |world, rng| step_clocks(world, &[leader(world)?], 1, rng)),
    kind("clock_of_leader_back", |world, rng| step_clocks(world, &[leader(world)?], -1, rng)),
    kind("clock_of_follower_ahead", |world, rng| step_clocks(world, &[follower(world, rng)?], 1, rng)),
    kind("clock_of_follower_back", |world, rng| step_clocks(world, &[follower(world, rng)?], -1, rng)),
    kind("clocks_apart", |world, rng| {
        let nodes = all_nodes(world)?;
        let mut active = step_clocks(world, &nodes, 1, rng)?;
        // Give each node a different offset.
        for &node in &nodes {
            let seconds = rng.random_range(-3_600..=3_600);
            world.set_clock(node, seconds);
        }
        active.fault.detail = "each by itself".to_owned();
        Some(active)
    }),
];

/// Steps the clocks of these nodes by one random amount: ahead if `sign` is 1, and back if it is -1.
fn step_clocks(world: &mut World, nodes: &[usize], sign: i64, rng: &mut SmallRng) -> Option<Active> {
    let seconds = sign * rng.random_range(60..=3_600);
    if !world.has_clocks() {
        return None;
    }
    nodes.iter().for_each(|&node| world.set_clock(node, seconds));
    let mut fault = fault_record(world, nodes);
    fault.detail = format!("{seconds} s");
    let undo = nodes.iter().map(|&node| Undo::ResetClock(node)).collect();
    Some(Active { fault, nodes: nodes.to_vec(), agents: Vec::new(), undo })
}
