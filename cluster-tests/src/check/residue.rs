//! S13: when a run has settled, nothing is left over of attempts that have ended: no process, watchdog, guardian,
//! directory, control group or container.
//!
//! ```text
//! get job a     ok: Succeeded
//! inventory     finds process 4711 of job a    <- a leftover
//! ```
//!
//! An inventory lists all such items on the machine. The verdict is unknown unless one was taken after the last fault
//! and the last submission. An earlier one, taken while jobs ran, must have found an item of each kind, which shows
//! that inventories work.

use std::collections::{BTreeMap, HashSet};

use super::{
    Judge, flows,
    observations::{self, Observations},
};
use crate::history::{Evidence, Inventory, InventoryItem, Note, RecordIndex, Request};

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let observations = observations::observations(evidence);
    let mut last_inventory = None;
    for (at, note) in evidence.notes() {
        if let Note::Inventory(inventory) = note
            && !inventory.busy
        {
            last_inventory = Some(at);
            judge.judged(1);
            check_inventory(judge, &observations, at, inventory);
        }
    }

    check_inventories_work(evidence, judge, &observations);

    let faults = evidence.notes().filter(|(_, note)| matches!(note, Note::Fault(_))).map(|(at, _)| at);
    let submissions = evidence.ops().filter(|op| matches!(op.request, Request::Submit(_))).map(|op| op.invoked);
    if let Some(last_activity) = faults.chain(submissions).max()
        && last_inventory.is_some_and(|inventory| inventory < last_activity)
    {
        judge.unknown(format!("{}: no inventory was taken after this", judge.line(last_activity)));
    }
}

/// Everything in an inventory belongs to an attempt that still runs.
fn check_inventory(judge: &mut Judge<'_>, observations: &Observations<'_>, at: RecordIndex, inventory: &Inventory) {
    let live: HashSet<_> = inventory.live.iter().map(String::as_str).collect();
    for attempt in &live {
        if let Some((job, _)) = attempt.split_once('/')
            && let Some(end) = observations::first_end(observations, job)
            && end.at < at
        {
            judge.invalid(format!("{}: {attempt} is said to live, and has ended", judge.lines(end.at, at)));
        }
    }

    let leftovers = inventory.found.iter().filter(|found| !live.contains(found.owner.as_str()));
    for InventoryItem { what, id, owner } in leftovers {
        let owner = if owner.is_empty() { "nobody".to_owned() } else { format!("{owner}, which does not live") };
        judge.invalid(format!("{}: {what} {id} is left over, of {owner}", judge.line(at)));
    }
}

/// The inventories that were taken while jobs ran have found an item of each kind.
fn check_inventories_work(evidence: &Evidence, judge: &mut Judge<'_>, observations: &Observations<'_>) {
    // Tasks have no events, so only their flows name them.
    let flow_jobs = flows::jobs(evidence).flat_map(|(_, jobs)| jobs).map(String::as_str);
    let known_jobs: Vec<&str> = observations.keys().copied().chain(flow_jobs).collect();

    let inventories = evidence.notes().filter_map(|(_, note)| match note {
        Note::Inventory(inventory) => Some(inventory),
        _ => None,
    });
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for item in inventories.take_while(|inventory| inventory.busy).flat_map(|inventory| &inventory.found) {
        if known_jobs.iter().any(|job| item.owner.starts_with(job)) {
            *counts.entry(&item.what).or_default() += 1;
        }
    }
    judge.remark(format!("found while jobs ran: {counts:?}"));

    let named = &evidence.run().inventories;
    let expected =
        if named.is_empty() { InventoryItem::KINDS[..2].to_vec() } else { named.iter().map(String::as_str).collect() };
    for what in expected.into_iter().filter(|what| !counts.contains_key(what)) {
        judge.missing("S13", &format!("no inventory found a {what} while jobs ran"));
    }
}
