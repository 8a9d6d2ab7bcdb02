//! Clients that ask each node for its status ten times a second.

use std::time::Duration;

use hodei_proto::v1::{Position, StatusRequest, StatusResponse};

use crate::{
    context::{NodeEndpoint, RunContext, load},
    history::{Body, Note, Poll, Record},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node may take to answer before it is asked again.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls the node with this index until the run is over, also after the node has moved.
pub async fn poll(context: RunContext, index: usize) {
    let (proc, _) = context.process();
    let mut every = tokio::time::interval(load::stretched(POLL_INTERVAL));
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !context.is_over() {
        every.tick().await;
        let Some(endpoint) = context.endpoints().get(index).copied() else { return };
        let mut client = context.client(endpoint, proc).cluster();
        if let Ok(Ok(status)) = tokio::time::timeout(POLL_TIMEOUT, client.status(StatusRequest {})).await {
            // If the node was restarted meanwhile, drop the answer: it is unknown which process gave it.
            if context.endpoints().get(index) == Some(&endpoint) {
                let status = status.into_inner();
                if let Some(leader) = status.leader {
                    context.record_leader(status.term, leader);
                }
                context.history().push(|t_ns| record(t_ns, proc, endpoint, &status));
                context.record_poll(status.answered_by, endpoint.starts, status.applied_index, &status.state_hash);
            }
        }
    }
}

fn record(t_ns: u64, proc: u32, endpoint: NodeEndpoint, status: &StatusResponse) -> Record {
    let id = |position: &Option<Position>| position.as_ref().map(|at| (at.term, at.index));
    let poll = Poll {
        start: u64::from(endpoint.starts),
        term: status.term,
        leader: status.leader,
        last_log: id(&status.last_log),
        committed: id(&status.committed),
        applied: status.applied_index,
        applied_term: status.applied.as_ref().map(|at| at.term),
        hash: status.state_hash.clone(),
        feature_level: status.feature_level,
    };
    Record { node: Some(status.answered_by), ..Record::new(t_ns, proc, "", Body::Note(Note::Poll(poll))) }
}
