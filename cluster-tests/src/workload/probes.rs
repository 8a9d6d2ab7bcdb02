//! Clients that keep asking each node for a job that does not exist. A node may say so only with a majority (L7).

use std::time::Duration;

use uuid::Uuid;

use super::jobs;
use crate::context::{RunContext, task::Task};

const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// Starts a probing client for each node. The clients stop when the run is quiet.
pub fn start(context: &RunContext) -> impl Iterator<Item = Task<()>> {
    (0..context.endpoints().len()).map(|node| Task::spawn(format!("probe {node}"), probe(context.clone(), node)))
}

async fn probe(context: RunContext, node: usize) {
    let (proc, mut rng) = context.process();
    while !context.is_quiet() {
        let _ = jobs::get(&context, proc, context.endpoints()[node], &Uuid::now_v7().to_string(), false).await;
        RunContext::pause(&mut rng, PROBE_INTERVAL).await;
    }
}
