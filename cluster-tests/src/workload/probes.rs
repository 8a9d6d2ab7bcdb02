//! Clients that keep asking each node for a job that does not exist. A node may say so only with a majority (L7).

use std::time::Duration;

use tokio::{task::JoinSet, time::timeout};
use uuid::Uuid;

use super::jobs;
use crate::run::{Task, context::RunContext};

const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The next request does not wait longer for an answer. L7 judges only requests that begin early in a fault, and an older
/// request could block the probe for all that time.
const OVERLAP_DELAY: Duration = Duration::from_millis(500);

/// One client for each node. They stop when the run is quiet.
pub fn start(context: &RunContext) -> impl Iterator<Item = Task<()>> {
    (0..context.endpoints().len()).map(|node| Task::spawn(format!("probe {node}"), probe(context.clone(), node)))
}

async fn probe(context: RunContext, node: usize) {
    let (mut proc, mut rng) = context.process();
    let mut slow_requests = JoinSet::new();

    while !context.is_quiet() {
        let mut request = Box::pin(ask(context.clone(), proc, node));
        if timeout(OVERLAP_DELAY, &mut request).await.is_err() {
            slow_requests.spawn(request);
            // A process of the history has one open request at most.
            (proc, _) = context.process();
        }
        RunContext::pause(&mut rng, PROBE_INTERVAL).await;
    }

    slow_requests.join_all().await;
}

async fn ask(context: RunContext, proc: u32, node: usize) {
    let _ = jobs::get(&context, proc, context.endpoints()[node], &Uuid::now_v7().to_string(), false).await;
}
