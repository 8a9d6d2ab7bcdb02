//! Reads a range of a finished log, or searches it, directly on a node that holds it.
//!
//! This bypasses the cache, which is always filled from the first entry. So the tail of a long log arrives at once, a
//! search transfers only matching lines, and reading works on a node with a full disk. Logs that still grow are always
//! read through the cache.

use std::time::Duration;

use futures::StreamExt as _;
use hodei_api_types::log_entries;
use hodei_proto::v1::{LogBatch, PullLogRequest, PullLogResponse, pull_log_response::Kind};
use hodei_state::{State, ids::NodeId};
use tokio::time::timeout;

use super::{
    filter::Filter,
    frame::LogKey,
    hub::{Hub, PullResponses},
    source::holders::LogHolders,
};

/// The timeout for each response. If all nodes fail, the reader falls back to reading through a local cache.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The entries of an ended log from some sequence on, as far as they pass a filter.
pub(super) struct RemoteRange {
    hub: Hub,
    key: LogKey,
    /// The nodes still to ask, as a stack.
    holders: Vec<NodeId>,
    pulled: Option<PullResponses>,
    filter: Filter,
    /// Whether the holder applies the filter, so that its batches may skip sequences. A holder announces this by
    /// sending its position (a `LogMark`) before the first batch.
    is_searching: bool,
    next: u64,
    last: u64,
}

impl RemoteRange {
    /// The entries from `next` on, or the last `tail` lines. `None` if this node has a copy, or if the log may still
    /// grow.
    pub(super) fn new(
        hub: &Hub,
        state: &State,
        key: LogKey,
        (next, tail): (u64, u64),
        filter: &Filter,
    ) -> Option<Self> {
        let LogHolders { holders, totals, .. } = LogHolders::of(state, key);
        let totals = totals.filter(|_| !holders.contains(&hub.node()))?;
        let last = totals.last_sequence;
        let next = match tail {
            0 => next,
            // If lines span several entries, the start of the tail cannot be computed without reading the log.
            _ if totals.lines != last => return None,
            _ => next.max((last + 1).saturating_sub(tail)),
        };

        // Ask the other members after the holders, because one of them has the second copy.
        let members = state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id);
        let others = members.filter(|id| *id != hub.node() && !holders.contains(id));
        let mut holders: Vec<_> = holders.iter().copied().chain(others).collect();
        holders.reverse();

        (next <= last).then(|| Self {
            hub: hub.clone(),
            key,
            holders,
            pulled: None,
            filter: filter.clone(),
            is_searching: false,
            next,
            last,
        })
    }

    /// Whether the range is the whole, unfiltered log. A cache is then as fast, and also serves later readers.
    pub(super) fn is_whole(&self) -> bool {
        self.next == 1 && self.filter.passes_all()
    }

    pub(super) fn position(&self) -> u64 {
        self.next
    }

    pub(super) fn is_over(&self) -> bool {
        self.next > self.last
    }

    /// The next entries. `None` at the end of the log, or if no node has more.
    pub(super) async fn next(&mut self) -> Option<LogBatch> {
        while !self.is_over() {
            let Some(pulled) = &mut self.pulled else {
                let holder = self.holders.pop()?;
                self.start_pull(holder).await;
                continue;
            };

            let response = timeout(self.hub.extend_timeout(RESPONSE_TIMEOUT), pulled.next()).await;
            let kind = match response {
                Ok(Some(Ok(PullLogResponse { kind }))) => kind,
                _ => None,
            };

            match kind {
                Some(Kind::Batch(batch)) if self.accepts(&batch) => {
                    let Some(batch) = log_entries::from_sequence(batch, self.next) else { continue };
                    self.next = log_entries::last_sequence(&batch) + 1;
                    return Some(batch);
                }
                // During a search, a mark reports how far the holder has searched.
                Some(Kind::Mark(mark)) if !self.filter.passes_all() && !mark.unknown => {
                    self.is_searching = true;
                    self.next = self.next.max(mark.last_sequence + 1);
                }
                // The holder has failed or has no more entries, so try the next node.
                _ => self.pulled = None,
            }
        }
        None
    }

    /// Whether `batch` is well-formed and continues the range. Only a search may skip entries.
    fn accepts(&self, batch: &LogBatch) -> bool {
        log_entries::check(batch).is_ok() && (self.is_searching || !log_entries::leaves_hole(batch, self.next))
    }

    async fn start_pull(&mut self, holder: NodeId) {
        let (grep, stream) = self.filter.to_arguments();
        let request = PullLogRequest {
            job_id: self.key.job.to_string(),
            attempt: self.key.attempt,
            from_sequence: self.next,
            follow: false,
            grep,
            stream,
        };

        self.is_searching = false;
        let answer =
            timeout(self.hub.extend_timeout(RESPONSE_TIMEOUT), self.hub.upstream().pull(holder, request)).await;
        self.pulled = answer.ok().and_then(Result::ok);
    }
}
