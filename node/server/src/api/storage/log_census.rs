//! Asks the nodes which logs they have, before a node or a worker leaves.
//!
//! The state is not enough: it omits second copies, and an attempt's result is committed before its last lines arrive.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use hodei_api_types::convert::{from_proto, to_proto};
use hodei_common::blocking::spawn_blocking;
use hodei_logs::{
    frame::LogKey,
    hub::{Hub, OpenMode},
};
use hodei_proto::v1::{
    self, MeasureLogsRequest, MeasureLogsResponse, UndeliveredLogsRequest, UndeliveredLogsResponse,
    peer_service_client::PeerServiceClient,
};
use hodei_state::{
    State,
    ids::{Caller, NodeId, WorkerId},
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};
use tonic::{Code, Status, transport::Channel};

use crate::{
    error,
    gateway::{relay::WorkerOrder, terminals::Terminals},
    members::Members,
};

/// How long the removal of a node or a worker waits for logs to be transferred. After that, the removal fails.
pub(in crate::api) const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
pub(in crate::api) const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node may take to answer. A node that has been silent for longer is skipped.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_LOGS_PER_REQUEST: usize = 256;
/// How many of a disconnected worker's newest logs are looked for on the nodes.
const MAX_CHECKED_LOGS: usize = 4_096;
const MAX_NAMED_LOGS: usize = 3;

/// Cheap to clone.
#[derive(Clone)]
pub struct LogCensus {
    pub hub: Hub,
    pub members: Arc<dyn Members>,
    /// The agents connected to this node.
    pub agents: Terminals,
}

/// The result of measuring a list of logs on several nodes.
pub(in crate::api) struct LongestCopies {
    /// For each log, the last sequence of its longest copy; 0 if there is none.
    pub last_sequences: Vec<u64>,
    pub has_all_answers: bool,
    /// A node runs a release before 0.7.0, which cannot be asked.
    pub has_old_node: bool,
}

impl LogCensus {
    pub(in crate::api) async fn longest_copies(&self, nodes: &[NodeId], logs: &[LogKey]) -> LongestCopies {
        let mut copies =
            LongestCopies { last_sequences: vec![0; logs.len()], has_all_answers: true, has_old_node: false };

        for answer in join_all(nodes.iter().map(|node| self.measure(*node, logs))).await {
            match answer {
                Ok(sequences) => {
                    for (longest, sequence) in copies.last_sequences.iter_mut().zip(sequences) {
                        *longest = sequence.max(*longest);
                    }
                }
                Err(status) => {
                    copies.has_all_answers = false;
                    copies.has_old_node |= status.code() == Code::Unimplemented;
                }
            }
        }
        copies
    }

    async fn measure(&self, node: NodeId, logs: &[LogKey]) -> Result<Vec<u64>, Status> {
        let mut sequences = Vec::new();
        for page in logs.chunks(MAX_LOGS_PER_REQUEST) {
            let request = MeasureLogsRequest { attempts: page.iter().copied().map(Into::into).collect() };
            let answer = if node == self.hub.node() {
                self.measure_here(request).await?
            } else {
                self.within_timeout(self.client(node)?.measure_logs(request)).await??.into_inner()
            };
            sequences.extend(answer.last_sequences);
        }
        Ok(sequences)
    }

    pub(in crate::api) async fn measure_here(
        &self,
        request: MeasureLogsRequest,
    ) -> Result<MeasureLogsResponse, Status> {
        if request.attempts.len() > MAX_LOGS_PER_REQUEST {
            return Err(error::invalid("attempts", format!("at most {MAX_LOGS_PER_REQUEST}")));
        }

        let mut last_sequences = Vec::new();
        for attempt in &request.attempts {
            let copy = self.hub.open_copy(log_key(attempt)?, OpenMode::Existing).await.ok().flatten();
            last_sequences.push(copy.map_or(0, |copy| copy.progress().durable));
        }
        Ok(MeasureLogsResponse { last_sequences })
    }

    /// The ended attempts whose output this worker has not fully delivered to any node.
    pub(in crate::api) async fn undelivered(
        &self,
        state: &State,
        worker: WorkerId,
        by: Instant,
    ) -> Result<Vec<LogKey>, Status> {
        // A removed worker can deliver nothing.
        if state.is_revoked(Caller::Agent(worker)) {
            return Ok(Vec::new());
        }

        let search = async {
            // The worker's gateway knows which logs are outstanding. If it cannot be asked, check the newest logs.
            let candidates = if let Ok(logs) = self.ask_gateway(state, worker).await {
                logs
            } else {
                let state = state.clone();
                spawn_blocking(move || newest_logs(&state, worker)).await.map_err(error::internal)?
            };
            Ok(self.incomplete(state, candidates).await)
        };
        timeout_at(by, search).await.map_err(|_| timed_out())?
    }

    /// Keeps the finished logs of which no node has a complete copy.
    async fn incomplete(&self, state: &State, logs: Vec<LogKey>) -> Vec<LogKey> {
        let copies = self.longest_copies(&member_ids(state), &logs).await;
        if copies.has_old_node {
            // The old node cannot be asked, and may hold all of the logs.
            return Vec::new();
        }

        let measured = logs.into_iter().zip(copies.last_sequences);
        measured.filter(|(key, kept)| final_sequence(state, *key) > Some(*kept)).map(|(key, _)| key).collect()
    }

    async fn ask_gateway(&self, state: &State, worker: WorkerId) -> Result<Vec<LogKey>, Status> {
        let gateway = state.worker(worker).and_then(|worker| worker.gateway).ok_or_else(not_connected)?;
        let request = UndeliveredLogsRequest { worker_id: worker.to_string() };

        let answer = if gateway == self.hub.node() {
            self.undelivered_here(request).await?
        } else {
            self.within_timeout(self.client(gateway)?.undelivered_logs(request)).await??.into_inner()
        };
        answer.attempts.iter().map(log_key).collect()
    }

    pub(in crate::api) async fn undelivered_here(
        &self,
        request: UndeliveredLogsRequest,
    ) -> Result<UndeliveredLogsResponse, Status> {
        let worker = from_proto::id(&request.worker_id, "worker_id")?;
        let session = self.agents.session(worker).ok_or_else(not_connected)?;

        let (reply, answer) = oneshot::channel();
        session.try_send(WorkerOrder::ListUndeliveredLogs(reply)).map_err(|_| not_connected())?;
        let attempts = self.within_timeout(answer).await?.map_err(|_| not_connected())?;
        Ok(UndeliveredLogsResponse { attempts: attempts.iter().map(to_proto::attempt_ref).collect() })
    }

    fn client(&self, node: NodeId) -> Result<PeerServiceClient<Channel>, Status> {
        let is_alive = self.members.silent_for(node) < self.hub.extend_timeout(ANSWER_TIMEOUT);
        let channel = self.members.channel(node).filter(|_| is_alive);
        channel.map(PeerServiceClient::new).ok_or_else(|| error::unavailable(format!("node {node} does not answer")))
    }

    async fn within_timeout<T>(&self, answer: impl Future<Output = T>) -> Result<T, Status> {
        timeout(self.hub.extend_timeout(ANSWER_TIMEOUT), answer).await.map_err(|_| timed_out())
    }
}

/// The newest ended logs of a worker, except those that were lost with a removed node or predate a recovery.
fn newest_logs(state: &State, worker: WorkerId) -> Vec<LogKey> {
    let recovered_at = state.cluster().and_then(|cluster| cluster.recovered_at);
    let mut logs = Vec::new();
    for (attempt, _) in state.ended_logs().filter(|(attempt, _)| attempt.worker == worker) {
        let key = LogKey { job: attempt.id.job, attempt: attempt.id.attempt };
        let ended_at = attempt.end.as_ref().map(|end| end.at);
        let last_holder = state.log_location(key.job, key.attempt).last;
        if ended_at > recovered_at && last_holder.is_none_or(|node| state.is_member(node)) {
            logs.push((ended_at, key));
        }
    }

    logs.sort_unstable();
    logs.into_iter().rev().take(MAX_CHECKED_LOGS).map(|(_, key)| key).collect()
}

/// The sequence of a log's last entry; `None` if its attempt runs or was lost.
pub(in crate::api) fn final_sequence(state: &State, key: LogKey) -> Option<u64> {
    Some(state.attempt(key.job, key.attempt)?.end.as_ref()?.log.as_ref()?.last_sequence)
}

pub(in crate::api) fn member_ids(state: &State) -> Vec<NodeId> {
    state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id).collect()
}

pub(in crate::api) fn log_key(attempt: &v1::AttemptRef) -> Result<LogKey, Status> {
    Ok(LogKey { job: from_proto::id(&attempt.job_id, "job_id")?, attempt: attempt.attempt })
}

/// Counts logs and names the first ones: `2 attempts (JOB/1, JOB/2)`.
pub(in crate::api) fn describe(logs: &[LogKey]) -> String {
    let names: Vec<_> = logs.iter().take(MAX_NAMED_LOGS).map(|key| format!("{}/{}", key.job, key.attempt)).collect();
    let noun = if logs.len() == 1 { "attempt" } else { "attempts" };
    let more = if logs.len() > names.len() { ", …" } else { "" };
    format!("{} {noun} ({}{more})", logs.len(), names.join(", "))
}

pub(in crate::api) fn timed_out() -> Status {
    error::unavailable("timed out asking the nodes which logs they have; retry with a longer --request-timeout")
}

fn not_connected() -> Status {
    error::unavailable("the worker is not connected")
}
