//! Faults of the disks of nodes. No acknowledged write may be lost.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind},
    targets::{all_nodes, follower, leader, majority},
    undo::Undo,
};
use crate::{disk, groups::Controller, world::World};

/// The duration of each freeze of a stuttering disk, and of each pause between two freezes.
const STUTTER_PERIOD_MS: std::ops::RangeInclusive<u64> = 50..=500;

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Storage, nodes: 3, alone: false, lasts_ms: BRIEF_MS, begin }
}

pub(super) const KINDS: &[Kind] = &[
    kind("power_leader", |world, _| Some(cut_power(world, &[leader(world)?], &[]))),
    kind("power_follower", |world, rng| Some(cut_power(world, &[follower(world, rng)?], &[]))),
    kind("power_majority", |world, rng| {
        let (majority, rest) = majority(world, rng)?;
        Some(cut_power(world, &majority, &rest))
    }),
    kind("power_all", |world, _| Some(cut_power(world, &all_nodes(world)?, &[]))),
    kind("full_leader", |world, _| fill(world, leader(world)?)),
    kind("full_follower", |world, rng| fill(world, follower(world, rng)?)),
    kind("sync_fails_leader", |world, _| Some(fail_syncs(world, leader(world)?))),
    kind("sync_fails_follower", |world, rng| Some(fail_syncs(world, follower(world, rng)?))),
    kind("slow_disk_leader", |world, rng| slow_down(world, leader(world)?, rng, "stuttering_disk_leader")),
    kind("slow_disk_follower", |world, rng| slow_down(world, follower(world, rng)?, rng, "stuttering_disk_follower")),
    kind("stuttering_disk_leader", |world, rng| stutter(world, leader(world)?, rng)),
    kind("stuttering_disk_follower", |world, rng| stutter(world, follower(world, rng)?, rng)),
    kind("stalled_disk_leader", |world, _| Some(stall(world, leader(world)?))),
    kind("stalled_disk_follower", |world, rng| Some(stall(world, follower(world, rng)?))),
    kind("read_only_leader", |world, _| Some(read_only(world, leader(world)?))),
    kind("read_only_follower", |world, rng| Some(read_only(world, follower(world, rng)?))),
];

/// Cuts the power of nodes and kills them. They stay down until the fault is undone.
fn cut_power(world: &mut World, nodes: &[usize], minority: &[usize]) -> Active {
    // Cut the power of all disks first. Otherwise a node could still write to its disk after it has noticed that a peer
    // died.
    nodes.iter().for_each(|&node| world.disks[node].cut_power());
    nodes.iter().for_each(|&node| world.kill_and_hold(node));
    let mut fault = fault_record(world, nodes);
    fault.minority = world.ids(minority);
    // The steps are undone in reverse order, so the power returns before the process starts.
    let undo = nodes.iter().flat_map(|&node| [Undo::ReleaseNode(node), Undo::RestorePower(node)]).collect();
    Active { fault, nodes: [nodes, minority].concat(), agents: Vec::new(), undo }
}

/// Fills a node's disk to the last byte. The node may end, and cannot start again until there is space.
fn fill(world: &mut World, node: usize) -> Option<Active> {
    let path = world.disks[node].path().join("filler");
    disk::fill(&path).ok()?;
    let fault = fault_record(world, &[node]);
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::RemoveFiller(path)] })
}

/// Makes a node's file system read-only, as ext4 does when it detects corruption.
fn read_only(world: &mut World, node: usize) -> Active {
    world.disks[node].find_error();
    let fault = fault_record(world, &[node]);
    Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::Remount(node)] }
}

/// Makes syncs fail while writes succeed. The node exits, and cannot start again until the fault is healed.
fn fail_syncs(world: &mut World, node: usize) -> Active {
    world.disks[node].exhaust();
    let fault = fault_record(world, &[node]);
    Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::ReplenishDisk(node)] }
}

/// Throttles the disk to between 10 and 40 writes a second. Without the controller `blkio`, the disk stutters instead.
fn slow_down(world: &mut World, node: usize, rng: &mut SmallRng, fallback: &str) -> Option<Active> {
    if !Controller::Blkio.is_there() {
        return Some(stutter(world, node, rng)?.instead(fallback));
    }
    if !world.cluster.nodes[node].is_started() {
        return None;
    }
    let writes = rng.random_range(10..=40);
    let process = world.cluster.nodes[node].process().pid();
    let undo = vec![Undo::LeaveGroup(world.disks[node].slow_down(process, writes))];
    let mut fault = fault_record(world, &[node]);
    fault.detail = format!("{writes} writes a second");
    Some(Active { fault, nodes: vec![node], agents: Vec::new(), undo })
}

/// Freezes the disk, so that writes block instead of failing.
fn stall(world: &mut World, node: usize) -> Active {
    let undo = vec![Undo::ThawDisk(disk::freeze(world.disks[node].path()))];
    Active { fault: fault_record(world, &[node]), nodes: vec![node], agents: Vec::new(), undo }
}

/// Freezes the disk briefly, again and again, like an SSD that collects garbage.
fn stutter(world: &mut World, node: usize, rng: &mut SmallRng) -> Option<Active> {
    let path = world.disks[node].path().to_owned();

    let mut rng = SmallRng::from_rng(rng);
    let (stop, stopped) = mpsc::channel::<()>();
    // Waits for a random period, and returns early with `true` if the fault is healed.
    let mut is_healed_during_wait = move || {
        let period = Duration::from_millis(rng.random_range(STUTTER_PERIOD_MS));
        stopped.recv_timeout(period) != Err(RecvTimeoutError::Timeout)
    };

    let freeze = move || {
        loop {
            let frozen = disk::freeze(&path);
            let is_healed = is_healed_during_wait();
            drop(frozen);
            if is_healed || is_healed_during_wait() {
                return;
            }
        }
    };

    let thread = thread::Builder::new().name("stutter".to_owned()).spawn(freeze).ok()?;
    let undo = vec![Undo::StopThread(stop, Some(thread))];
    Some(Active { fault: fault_record(world, &[node]), nodes: vec![node], agents: Vec::new(), undo })
}
