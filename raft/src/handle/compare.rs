//! Checks that all members compute the same state. Every few seconds each node asks the others for the hashes of their
//! states at recent indexes. A node stops if its hash differs from a majority's at the same index and feature level.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use futures::future::join_all;
use hodei_state::ids::NodeId;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Handle, leadership};
use crate::error::{Fatal, STATE_DIVERGED};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Periodically compares this node's state hashes with those of the other voters, and stops the node if it diverges.
pub(super) async fn run(handle: Handle) {
    let mut last_compared = 0;
    loop {
        tokio::time::sleep(handle.inner.config.timing.compare).await;
        let own = handle.inner.replica.hashes();
        let Some((newest, _)) = own.last().copied() else { continue };
        if newest <= last_compared {
            continue;
        }

        let (voters, others) = members(&handle);
        let first_index = last_compared + 1;
        let peer_hashes = fetch_hashes(&handle, &others, first_index).await;

        for (index, hash) in own.into_iter().filter(|(index, _)| *index >= first_index) {
            let other_hashes = peer_hashes.iter().filter_map(|hashes| hashes.get(&index).copied());
            match compare(hash, other_hashes, voters) {
                Comparison::Agrees => last_compared = index,
                Comparison::Undecided => {}
                Comparison::Differs => return stop_diverged(&handle, index).await,
            }
        }
    }
}

/// Returns the state hashes, by log index, of each of the `nodes` that responds and is at this node's feature level.
async fn fetch_hashes(handle: &Handle, nodes: &[NodeId], first_index: u64) -> Vec<BTreeMap<u64, u128>> {
    let level = handle.feature_level();
    let probes = nodes.iter().map(|id| leadership::probe(&handle.inner.peers, *id, first_index, PROBE_TIMEOUT));
    let responses = join_all(probes).await.into_iter().flatten();
    responses
        .filter(|response| response.feature_level == level)
        .map(|response| response.hashes.into_iter().collect())
        .collect()
}

/// Returns the number of voters, and the voters other than this node.
fn members(handle: &Handle) -> (usize, Vec<NodeId>) {
    let metrics = handle.inner.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let voters: Vec<NodeId> = metrics.membership_config.voter_ids().collect();
    (voters.len(), voters.into_iter().filter(|id| *id != handle.node_id()).collect())
}

#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Agrees,
    Differs,
    Undecided,
}

/// Compares the hash `own` with the hash that a majority of `voters` has.
fn compare(own: u128, others: impl Iterator<Item = u128>, voters: usize) -> Comparison {
    let mut votes = HashMap::from([(own, 1)]);
    for hash in others {
        *votes.entry(hash).or_insert(0) += 1;
    }

    match votes.into_iter().find(|(_, count)| *count > voters / 2) {
        Some((hash, _)) if hash == own => Comparison::Agrees,
        Some(_) if !hodei_state::armed!("bug::hash-not-compared") => Comparison::Differs,
        Some(_) => Comparison::Agrees,
        None => Comparison::Undecided,
    }
}

async fn stop_diverged(handle: &Handle, index: u64) {
    tracing::error!(index, code = STATE_DIVERGED, "this node's state differs from the majority's; stopping");
    if handle.leader() == Some(handle.node_id())
        && let Err(error) = handle.start_transfer(None).await
    {
        tracing::warn!(%error, "cannot transfer leadership before exiting");
    }

    handle.inner.fatal.send_replace(Some(Fatal {
        code: STATE_DIVERGED,
        message: format!("the state after entry {index} differs from what a majority of the members has"),
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_decides() {
        assert_eq!(compare(7, [7, 8].into_iter(), 3), Comparison::Agrees);
        assert_eq!(compare(7, [8, 8].into_iter(), 3), Comparison::Differs);
        assert_eq!(compare(7, [8].into_iter(), 3), Comparison::Undecided);
        assert_eq!(compare(7, [8, 9].into_iter(), 3), Comparison::Undecided);
        assert_eq!(compare(7, [].into_iter(), 1), Comparison::Agrees);
    }
}
