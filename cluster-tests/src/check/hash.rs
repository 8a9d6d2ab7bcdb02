//! S12: nodes that have applied the same entries at the same feature level have the same state.
//!
//! ```text
//! poll node 1     applied 5, hash aa
//! poll node 2     applied 5, hash bb           <- the replicas have diverged
//! ```
//!
//! The verdict is unknown if the state of a member was never compared with that of another node.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Judge,
    timeline::{self, PollRecord},
};
use crate::history::Evidence;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    // For each index and feature level: the first poll of each node.
    let mut hashes: BTreeMap<(u64, u32), Vec<PollRecord<'_>>> = BTreeMap::new();
    for polled in timeline::polls(evidence).filter(|polled| !polled.poll.hash.is_empty()) {
        let at_same_index = hashes.entry((polled.poll.applied, polled.poll.feature_level)).or_default();
        judge.judged(usize::from(!at_same_index.is_empty()));
        if let Some(first) = at_same_index.first().filter(|first| first.poll.hash != polled.poll.hash) {
            let lines = judge.lines(first.at, polled.at);
            let text = format!("nodes {} and {} differ at index {}", first.node, polled.node, polled.poll.applied);
            judge.invalid(format!("{lines}: {text}"));
        }
        if at_same_index.iter().all(|other| other.node != polled.node) {
            at_same_index.push(polled);
        }
    }

    // Each member must have been compared with another node at least once.
    let compared: BTreeSet<_> =
        hashes.values().filter(|at_same_index| at_same_index.len() > 1).flatten().map(|polled| polled.node).collect();
    let members = timeline::members(evidence).unwrap_or_default();
    if !hashes.is_empty() && members.len() > 1 {
        for node in members.iter().filter(|node| !compared.contains(node)) {
            judge.unknown(format!("the state of node {node} was never compared with another one's"));
        }
    }
}
