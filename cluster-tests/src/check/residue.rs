//! S13: when a run has settled, nothing is left over of attempts that have ended: no process, watchdog, guardian,
//! directory, control group or container.
//!
//! The verdict is unknown unless an inventory was taken after the last fault and the last submission. An earlier
//! inventory, taken while jobs ran, must have found things of each kind. It shows that inventories can find them.

use std::collections::{BTreeMap, HashSet};

use super::{Judge, flows, observations};
use crate::history::{Evidence, InventoryItem, Note, Request};

/// The kinds of thing that every running attempt has. Histories that do not name their kinds have inventories of the
/// first two.
pub(crate) const KINDS: [&str; 4] = ["process", "directory", "watchdog", "guardian"];

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let observations = observations::observations(evidence);
    // Tasks have no events, so only their flows name them.
    let flow_jobs = flows::jobs(evidence).flat_map(|(_, jobs)| jobs).map(String::as_str);
    let known_jobs: Vec<&str> = observations.keys().copied().chain(flow_jobs).collect();

    let mut latest = None;
    let mut unsettled = None;
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for (at, note) in evidence.notes() {
        match note {
            Note::Inventory(inventory) if inventory.busy => {
                let is_ours = |found: &&InventoryItem| known_jobs.iter().any(|job| found.owner.starts_with(job));
                let ours = inventory.found.iter().filter(|found| latest.is_none() && is_ours(found));
                ours.for_each(|found| *seen.entry(&found.what).or_default() += 1);
            }
            Note::Inventory(inventory) => {
                latest = Some(at);
                judge.judged(1);
                let live: HashSet<_> = inventory.live.iter().map(String::as_str).collect();
                for attempt in &live {
                    let of_job =
                        attempt.split_once('/').and_then(|(job, _)| observations.get(job)).into_iter().flatten();
                    let ended = of_job
                        .clone()
                        .find(|observation| observation.at < at && observation.status.state.is_terminal());
                    if let Some(ended) = ended {
                        let lines = (judge.line(ended.at), judge.line(at));
                        judge.invalid(format!("{}, {}: {attempt} is said to live, and has ended", lines.0, lines.1));
                    }
                }
                for InventoryItem { what, id, owner } in
                    inventory.found.iter().filter(|found| !live.contains(found.owner.as_str()))
                {
                    let of =
                        if owner.is_empty() { "nobody".to_owned() } else { format!("{owner}, which does not live") };
                    judge.invalid(format!("{}: {what} {id} is left over, of {of}", judge.line(at)));
                }
            }
            Note::Fault(_) => unsettled = Some(at),
            _ => {}
        }
    }
    let expected = &evidence.run().inventories;
    let expected =
        if expected.is_empty() { KINDS[..2].to_vec() } else { expected.iter().map(String::as_str).collect() };
    for what in expected.into_iter().filter(|what| !seen.contains_key(what)) {
        judge.missing("S13", &format!("no inventory found a {what} while jobs ran"));
    }
    judge.remark(format!("found while jobs ran: {seen:?}"));
    let submitted = evidence.ops().filter(|op| matches!(op.request, Request::Submit(_))).map(|op| op.invoked);
    let unsettled = unsettled.into_iter().chain(submitted).max();
    if let (Some(latest), Some(unsettled)) = (latest, unsettled)
        && latest < unsettled
    {
        judge.unknown(format!("{}: no inventory was taken after this", judge.line(unsettled)));
    }
}
