//! Faults that last for a whole run. They leave all nodes free for other faults.

use std::{fs, time::Duration};

use rand::rngs::SmallRng;

use super::{
    active::{Active, of_nodes},
    kind::{Class, Kind},
    network,
    targets::{follower, leader},
};
use crate::{
    history::Effect,
    netns::Link,
    world::{World, slow_syncs::SYNC_DELAY_FILE},
};

const SYNC_DELAY: Duration = Duration::from_millis(500);

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Lasting, nodes: 3, alone: false, lasts_ms: 0..=0, begin }
}

pub(super) const KINDS: &[Kind] = &[
    kind("far", |world, _| {
        Some(lasting(network::bad(world, Link { delay: Duration::from_millis(150), ..Link::GOOD })))
    }),
    kind("thin_links", |world, _| Some(lasting(network::bad(world, Link { bytes_per_s: 125_000, ..Link::GOOD })))),
    kind("partial_partition", |world, rng| {
        let ends = [leader(world)?, follower(world, rng)?];
        world.apart = Some(ends);
        Some(lasting(network::cut(world, ends.to_vec(), network::ways(world, &ends[..1], &ends[1..]))))
    }),
    kind("slow_syncs", |world, _| {
        let order = fs::File::create(world.dir().join(SYNC_DELAY_FILE)).ok()?;
        order.set_len(SYNC_DELAY.as_micros().try_into().ok()?).ok()?;
        Some(noted(world))
    }),
    // The nodes' configuration has it.
    kind("little_space", |world, _| Some(noted(world))),
];

fn noted(world: &World) -> Active {
    lasting(Active { fault: of_nodes(world, &[]), nodes: Vec::new(), agents: Vec::new(), undo: Vec::new() })
}

fn lasting(mut active: Active) -> Active {
    active.nodes.clear();
    active.fault.nodes.clear();
    (active.fault.effect, active.fault.permanent) = (Effect::Lasting, true);
    active
}
