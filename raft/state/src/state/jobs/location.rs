//! Where the log of an attempt is. Agents send output to the node that they are connected to, so after a change of the
//! gateway several nodes hold copies.
//!
//! The agent sends the whole part again to each new gateway. So the last holder of a part has everything that earlier
//! holders have, once the agent has finished. This does not hold for a lost attempt: its agent may have died before it
//! sent everything to the last holder.

use std::collections::BTreeSet;

use crate::model::{
    ids::{JobId, NodeId},
    job::{Attempt, EndedBy, LogPart},
};
use crate::state::State;

/// The nodes that hold an attempt's log. A replaced node is mapped to the node that took over its data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogLocation {
    /// The nodes that hold at least some of the log, in the order in which to ask them: the worker's gateway, then the
    /// others, newest first.
    pub holders: Vec<NodeId>,
    /// The node to which the agent delivered last.
    pub last: Option<NodeId>,
    /// The gateway of the attempt's worker. It need not hold anything yet.
    pub gateway: Option<NodeId>,
}

impl State {
    pub fn log_location(&self, job: JobId, attempt: u32) -> LogLocation {
        let worker = self.attempt(job, attempt).and_then(|attempt| self.worker(attempt.worker));
        let gateway = worker.and_then(|worker| worker.gateway);

        let mut holders: Vec<NodeId> = Vec::new();
        for part in self.log_parts(job, attempt).rev() {
            for holder in part.holders.iter().rev().map(|holder| self.data_holder(*holder)) {
                if !holders.contains(&holder) {
                    holders.push(holder);
                }
            }
        }

        let last = holders.first().copied();
        // Move the gateway to the front. The sort is stable, so the other holders keep their order.
        holders.sort_by_key(|holder| Some(*holder) != gateway);
        LogLocation { holders, last, gateway }
    }

    /// Where the parts of an attempt's log are, in the order of the parts' numbers.
    pub fn log_parts(&self, job: JobId, attempt: u32) -> impl DoubleEndedIterator<Item = &LogPart> {
        self.log_parts.range((job, attempt, 0)..=(job, attempt, u32::MAX)).map(|(_, part)| part)
    }

    /// The ended attempts that have a log, each with the log's last sequence number. It is unknown for lost attempts.
    pub fn ended_logs(&self) -> impl Iterator<Item = (&Attempt, Option<u64>)> {
        self.indexes.ended_logs.iter().filter_map(|key| {
            let attempt = self.attempts.get(key)?;
            let last = attempt.end.as_ref()?.log.as_ref().map(|log| log.last_sequence);
            let has_parts = || self.log_parts(attempt.id.job, attempt.id.attempt).next().is_some();
            (last.is_some() || has_parts()).then_some((attempt, last))
        })
    }

    /// Finds the attempts with a log part that is on `node`, and that no other member is known to hold completely.
    /// Returns their number, and the newest `max_examples` of them.
    pub fn logs_held_only_by(&self, node: NodeId, max_examples: usize) -> (usize, Vec<(JobId, u32)>) {
        let is_lost = |part: &LogPart| {
            let end = self.attempt(part.job, part.attempt).and_then(|attempt| attempt.end.as_ref());
            end.is_some_and(|end| end.by != EndedBy::Result)
        };
        let is_only_here = |part: &&LogPart| {
            let last = part.holders.last().map(|holder| self.data_holder(*holder));
            let is_complete_elsewhere = last.is_some_and(|last| last != node && self.is_member(last)) && !is_lost(part);
            part.holders.iter().any(|holder| self.data_holder(*holder) == node) && !is_complete_elsewhere
        };

        let parts = self.log_parts.iter().map(|(_, part)| part).filter(|_| self.is_member(node));
        let attempts: BTreeSet<_> = parts.filter(is_only_here).map(|part| (part.job, part.attempt)).collect();
        (attempts.len(), attempts.into_iter().rev().take(max_examples).collect())
    }

    /// The node that now holds the data of `node`: the node itself, or the newest node that has replaced it.
    pub fn data_holder(&self, node: NodeId) -> NodeId {
        // A replacement always has a larger id, so the loop ends.
        let mut holder = node;
        while let Some(next) = self.member(holder).and_then(|member| member.replaced_by) {
            holder = next;
        }
        holder
    }
}
