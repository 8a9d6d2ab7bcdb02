//! Faults that last for a whole run. They leave all nodes free for other faults.

use std::{fs, time::Duration};

use rand::rngs::SmallRng;

use super::{
    active::{Active, fault_record},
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
        Some(make_permanent(network::degrade_links(world, Link { delay: Duration::from_millis(150), ..Link::GOOD })))
    }),
    kind("thin_links", |world, _| {
        Some(make_permanent(network::degrade_links(world, Link { bytes_per_s: 125_000, ..Link::GOOD })))
    }),
    kind("partial_partition", |world, rng| {
        let ends = [leader(world)?, follower(world, rng)?];
        world.apart = Some(ends);
        Some(make_permanent(network::cut(world, ends.to_vec(), network::directions(world, &ends[..1], &ends[1..]))))
    }),
    kind("slow_syncs", |world, _| {
        let delay_file = fs::File::create(world.dir().join(SYNC_DELAY_FILE)).ok()?;
        delay_file.set_len(SYNC_DELAY.as_micros().try_into().ok()?).ok()?;
        Some(record_only(world))
    }),
    // The nodes start with little space, so this fault only needs a record.
    kind("little_space", |world, _| Some(record_only(world))),
];

/// A lasting fault that has nothing to undo.
fn record_only(world: &World) -> Active {
    make_permanent(Active { fault: fault_record(world, &[]), nodes: Vec::new(), agents: Vec::new(), undo: Vec::new() })
}

/// Marks a fault as lasting, and frees its nodes for other faults.
fn make_permanent(mut active: Active) -> Active {
    active.nodes.clear();
    active.fault.nodes.clear();
    active.fault.effect = Effect::Lasting;
    active.fault.permanent = true;
    active
}
