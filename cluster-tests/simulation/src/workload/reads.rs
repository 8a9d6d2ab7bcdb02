//! Clients that only read jobs.

use std::{collections::VecDeque, time::Duration};

use cluster_tests::{run::context::RunContext, workload::jobs};

const READ_INTERVAL: Duration = Duration::from_millis(400);
/// How many later jobs are noted before a job is read.
const LAG: usize = 8;

/// Reads jobs of a few seconds ago from the nodes' own states. By then, the archive may have a job that a node which is cut off has
/// never heard of.
pub async fn stale(context: RunContext) {
    let (proc, mut rng) = context.process();
    let mut noted = VecDeque::new();
    while !context.is_quiet() {
        noted.extend(context.last_accepted().filter(|job| noted.back() != Some(job)));
        if noted.len() > LAG
            && let Some(job) = noted.pop_front()
        {
            let _ = jobs::get(&context, proc, context.any_node(&mut rng), &job, true).await;
        }
        RunContext::pause(&mut rng, READ_INTERVAL).await;
    }
}
