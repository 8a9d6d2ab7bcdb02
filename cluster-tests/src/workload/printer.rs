//! One job that prints without end. It has no checker of its own: the checkers `logs` and `flows` show that it harms no
//! other job.

use std::time::Duration;

use hodei_proto::v1::JobSpec;
use tokio::time::sleep;
use tonic::Code;
use uuid::Uuid;

use super::jobs;
use crate::{Cluster, client::shell, context::RunContext};

/// The job's output rate. It is low, so that the job needs little CPU time and its log fits through a slow link.
const BYTES_PER_SECOND: u64 = 16_000;
/// How much the job prints at its start if the nodes have little space: more than their `log_space`.
pub const BURST_BYTES: u64 = 5 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(20);

fn spec(burst: u64) -> JobSpec {
    let print = |bytes: u64| format!("head -c {bytes} /dev/zero | tr '\\0' x | fold -w 4000; echo");
    let script = format!("{}; while :; do {}; sleep 1; done", print(burst), print(BYTES_PER_SECOND));
    JobSpec { name: "printer".to_owned(), ..jobs::patient(shell("sh", &["-c", &script])) }
}

/// Submits the job, and cancels it when the run is quiet.
pub async fn run(context: RunContext) {
    let (proc, mut rng) = context.process();
    let id = Uuid::now_v7().to_string();
    while jobs::queue(&context, proc, context.any_node(&mut rng), &id, None, spec(0), ("printer", None)).await.is_err()
    {
        sleep(POLL_INTERVAL).await;
    }
    while !context.is_quiet() {
        sleep(POLL_INTERVAL).await;
    }
    while let Err(status) = jobs::cancel(&context, proc, context.any_node(&mut rng), &id).await {
        if status.code() == Code::FailedPrecondition {
            return context.violation(format!("the job that prints without end has ended: {}", status.message()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Submits the job for a run under lasting faults, whose history has only flows. It ends with the cluster.
///
/// # Panics
/// If the cluster refuses it.
pub async fn start(cluster: &Cluster, burst_bytes: u64) {
    // Use the default lease, because the shortest one would expire under lasting faults.
    let spec = JobSpec { lost_after_ms: 0, ..spec(burst_bytes) };
    cluster.client(0).submit(spec, SUBMIT_TIMEOUT).await.expect("a cluster without faults takes a job");
}
