//! Records what only the driver can see on this machine: crashes, panics, snapshots and the leftovers of attempts.

use std::{collections::BTreeSet, fs};

use super::inventory;
use crate::{
    cluster::Node,
    history::{DRIVER, Inventory, InventoryItem, Note},
    world::World,
};

/// At the end of the run, records a violation for each node that has ended by itself, and for each panic. Panics in
/// sled are permitted, because sled panics if its disk fails.
pub(super) fn check_processes(world: &mut World) {
    let ids = (0..world.nodes.len()).map(|node| world.id(node)).collect::<Vec<_>>();
    let gone = |(node, id): (&mut Node, u64)| (node.is_started() && node.process().is_gone()).then_some(id);
    let gone: Vec<u64> = world.cluster.nodes.iter_mut().zip(ids).filter_map(gone).collect();
    if !gone.is_empty() {
        world.context.violation(format!("nodes {gone:?} have ended by themselves at the end"));
    }

    let files = fs::read_dir(world.cluster.dir()).into_iter().flatten().flatten().map(|entry| entry.path());
    for file in files.filter(|path| path.extension().is_some_and(|of| of == "err")) {
        let stderr = fs::read(&file).unwrap_or_default();
        let stderr = String::from_utf8_lossy(&stderr);
        for line in stderr.lines().filter(|line| line.contains("panicked at") && !line.contains("/sled-")) {
            world.context.violation(format!("{}: {line}", file.display()));
        }
    }
}

/// Records a violation for each node without a snapshot.
pub(super) fn require_snapshots(world: &World) {
    for (index, node) in world.cluster.nodes.iter().enumerate() {
        let id = world.id(index);
        let names = fs::read_dir(node.data.join("snapshots")).into_iter().flatten().flatten();
        if !names.into_iter().any(|entry| entry.path().extension().is_some_and(|of| of == "snap")) {
            world.context.violation(format!("node {id} has no snapshot, although logs are small"));
        }
    }
}

/// Records what attempts of these jobs have left on this machine. `live` lists the attempts that still run.
pub(super) fn record_inventory(world: &World, jobs: &BTreeSet<&str>, live: Vec<String>) {
    let found = inventory::of(&world.cluster.agents, |job| jobs.contains(job));
    world.context.history().note(DRIVER, "", Note::Inventory(Inventory { found, live, busy: false }));
}

/// Records the resources of running attempts, if at least one of each kind is found. Returns whether it did. As for
/// the checker `residue`, an item without an owner does not count.
pub(super) fn record_busy_inventory(world: &World) -> bool {
    let found = inventory::of_running(&world.cluster.agents);
    let has = |what: &&str| found.iter().any(|found| found.what == **what && !found.owner.is_empty());
    let shows_all = InventoryItem::KINDS.iter().all(has);
    if shows_all {
        world.context.history().note(DRIVER, "", Note::Inventory(Inventory { found, live: Vec::new(), busy: true }));
    }
    shows_all
}
