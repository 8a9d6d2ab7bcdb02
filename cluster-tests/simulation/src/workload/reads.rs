//! Clients that only read jobs.

use std::{collections::VecDeque, time::Duration};

use cluster_tests::{context::RunContext, workload::jobs};

const READ_INTERVAL: Duration = Duration::from_millis(400);
/// A job is read after this many newer jobs have been accepted.
const LAG: usize = 8;

/// Sends stale reads for jobs that were submitted a few seconds ago. Such a job may already be in the archive before a
/// partitioned node has applied its submission.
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
