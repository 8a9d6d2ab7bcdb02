//! Reads many small logs of ended attempts at once: in one pass over this node's disk, and with one request to each
//! other node.
//!
//! A log is accepted only if it matches the totals recorded at the end of its attempt. Otherwise the reader falls back
//! to the log's [`source`](super::source), which also diagnoses the problem.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use hodei_api_types::{
    convert::{from_proto, to_proto},
    error,
};
use hodei_proto::v1::{AttemptRef, LogEnd, PullSmallLogsRequest, PullSmallLogsResponse};
use hodei_state::{
    State,
    ids::{JobId, NodeId},
};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Status;

use super::{
    copies::partner,
    file::{LogFile, blocking, small::SMALL_BYTES},
    frame::LogKey,
    hub::Hub,
};

/// The maximum number of logs in one request.
pub(super) const MAX_PAGE_LOGS: usize = 256;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

type Page = Shared<BoxFuture<'static, Arc<HashMap<LogKey, Arc<LogFile>>>>>;

/// A handle to one log of a page, that is, of a group of small logs that are fetched together.
pub(super) struct Fetch {
    pub key: LogKey,
    page: Page,
}

impl Fetch {
    /// The complete log, if any node has returned it.
    pub async fn log(self) -> Option<Arc<LogFile>> {
        self.page.await.get(&self.key).cloned()
    }
}

/// Fetches pages of logs for one client.
#[derive(Clone)]
pub(super) struct BulkReader {
    hub: Hub,
    /// The nodes that have failed once. Waiting for them again would delay every page.
    failed: Arc<Mutex<HashSet<NodeId>>>,
}

struct PendingLog {
    key: LogKey,
    totals: LogEnd,
    /// The nodes still to ask, as a stack.
    nodes: Vec<NodeId>,
}

impl BulkReader {
    pub fn new(hub: &Hub) -> Self {
        Self { hub: hub.clone(), failed: Arc::default() }
    }

    /// Prepares a fetch of each job's log, or `None` if the log is large or still growing. Takes at most
    /// [`MAX_PAGE_LOGS`] jobs. An `attempt` of 0 means each job's newest attempt.
    pub fn fetch(&self, jobs: impl Iterator<Item = JobId>, attempt: u32) -> Vec<Option<Fetch>> {
        let state = self.hub.ledger().state();
        let wanted: Vec<_> = jobs.map(|job| self.wanted(&state, job, attempt)).collect();
        let keys: Vec<_> = wanted.iter().map(|wanted| wanted.as_ref().map(|wanted| wanted.key)).collect();

        let page = self.clone().page(wanted.into_iter().flatten().collect()).map(Arc::new).boxed().shared();
        keys.into_iter().map(|key| Some(Fetch { key: key?, page: page.clone() })).collect()
    }

    fn wanted(&self, state: &State, job: JobId, attempt: u32) -> Option<PendingLog> {
        let attempt = if attempt == 0 { state.job(job)?.attempt } else { attempt };
        let totals = to_proto::log_end(state.attempt(job, attempt)?.end.as_ref()?.log.as_ref()?);

        // Ask the last holder, then its partner, which keeps the second copy. If this node is one of the two, its own
        // disk comes first. `nodes` is popped from the end.
        let last = state.log_location(job, attempt).last;
        let mut nodes: Vec<_> = last.and_then(|last| partner(state, last, |_| false)).into_iter().chain(last).collect();
        nodes.sort_by_key(|node| *node == self.hub.node());

        (totals.bytes <= SMALL_BYTES as u64).then_some(PendingLog { key: LogKey { job, attempt }, totals, nodes })
    }

    /// Fetches the `wanted` logs and returns those that are complete. Each round checks the latest answers, and asks
    /// the next node for every log that is still incomplete.
    async fn page(self, wanted: Vec<PendingLog>) -> HashMap<LogKey, Arc<LogFile>> {
        let mut complete = HashMap::new();

        // Start with an empty answer for each log, so that empty logs are complete without a request.
        let mut answers: Vec<_> = wanted.into_iter().map(|wanted| (wanted, Vec::new())).collect();
        while !answers.is_empty() {
            let mut by_node = BTreeMap::<NodeId, Vec<PendingLog>>::new();
            for (mut pending, frames) in answers.drain(..) {
                let may_be_complete = !frames.is_empty() || pending.totals.last_sequence == 0;
                let log = may_be_complete.then(|| LogFile::small(PathBuf::new(), pending.key, frames));
                let complete_log = log.filter(|log| log.progress().tally.matches(&pending.totals));
                if let Some(log) = complete_log {
                    complete.insert(pending.key, Arc::new(log));
                } else if let Some(node) = pending.nodes.pop() {
                    by_node.entry(node).or_default().push(pending);
                }
            }

            // A node that fails counts as having sent an empty answer for each log.
            for (node, pending_logs) in by_node {
                let keys = pending_logs.iter().map(|pending| pending.key).collect();
                let mut frames_per_log = self.fetch_from(node, keys).await.unwrap_or_default();
                frames_per_log.resize(pending_logs.len(), Vec::new());
                answers.extend(pending_logs.into_iter().zip(frames_per_log));
            }
        }
        complete
    }

    async fn fetch_from(&self, node: NodeId, keys: Vec<LogKey>) -> Option<Vec<Vec<u8>>> {
        if node == self.hub.node() {
            return read(&self.hub, keys).await.ok();
        }
        if self.failed.lock().contains(&node) {
            return None;
        }

        let request = PullSmallLogsRequest { attempts: keys.into_iter().map(AttemptRef::from).collect() };
        let answer =
            timeout(self.hub.extend_timeout(RESPONSE_TIMEOUT), self.hub.upstream().pull_small(node, request)).await;

        let logs = answer.ok().and_then(Result::ok).map(|answer| answer.logs);
        if logs.is_none() {
            self.failed.lock().insert(node);
        }
        logs
    }
}

/// Serves another node's request for small logs.
///
/// # Errors
/// The request names too many logs, or has an invalid job id.
pub async fn serve(hub: &Hub, request: PullSmallLogsRequest) -> Result<PullSmallLogsResponse, Status> {
    if request.attempts.len() > MAX_PAGE_LOGS {
        return Err(error::invalid("attempts", "at most 256"));
    }

    let key = |of: &AttemptRef| Ok(LogKey { job: from_proto::id(&of.job_id, "job_id")?, attempt: of.attempt });
    let keys = request.attempts.iter().map(key).collect::<Result<_, Status>>()?;
    Ok(PullSmallLogsResponse { logs: read(hub, keys).await.map_err(error::internal)? })
}

async fn read(hub: &Hub, keys: Vec<LogKey>) -> std::io::Result<Vec<Vec<u8>>> {
    let store = hub.store().clone();
    blocking(move || Ok(store.read_small(&keys))).await
}
