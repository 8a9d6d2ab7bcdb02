//! Gives a cluster what feature level 7 added: checkpoints, a fraction of a GPU, updated jobs, an undelivered notification, limits on
//! timeouts, a price, and a planned drain.

use super::fill::WAIT_TIMEOUT;
use crate::{Cluster, wait};

/// A script that appends one line to its checkpoint. It exits with 0 on SIGTERM, so that a cancel saves the checkpoint.
const COUNTER: &str = "trap 'exit 0' TERM; echo step >> state/steps; echo saved; sleep 600 & wait";

/// Adds timeout limits, a priced pool, an updated job, notifications, a checkpoint and a GPU worker. The user `ana` and
/// her team `web` must exist. No job changes its state after this returns.
pub(super) async fn add(cluster: &mut Cluster) {
    for command in [
        "user set ana --email ana@example.org",
        "limit put team:web --default-timeout 1d --max-timeout 7d --borrow",
        "pool set priced --provider spare --max 1 --on-request --price 2.5",
        "job submit --name updated --hold -- true",
        "job update updated --timeout 3h --priority 5 --cpu 0.5 --gpu 0.5",
    ] {
        run(cluster, command).await;
    }

    // The nodes' notification command always fails, so the notification about the job `notified` stays undelivered.
    let ana = cluster.cli().with_identity(cluster.dir().join("ana"));
    ana.ok(&["job", "run", "--name", "notified", "--notify", "--", "true"]).await;
    ana.ok(&["job", "submit", "--name", "to-notify", "--notify=failure", "--hold", "--", "true"]).await;

    save_checkpoint(cluster).await;
    use_gpu_worker(cluster).await;
}

/// Leaves the cancelled job `counter`, whose checkpoint has one line. Its timeout has changed while it ran.
async fn save_checkpoint(cluster: &Cluster) {
    let options = ["--name", "counter", "--checkpoint", "state", "--timeout", "1h"];
    let job = cluster.submit(&options, &["bash", "-c", COUNTER]).await;
    wait::until_true("the job has written its line", WAIT_TIMEOUT, || async {
        cluster.cli().run(&["job", "logs", &job]).await.text() == "saved"
    })
    .await;

    run(cluster, "job update counter --timeout 2h").await;
    run(cluster, "job cancel counter").await;
    cluster.wait_state(&job, "Cancelled").await;
}

/// Runs a job on a fraction of a new worker's GPU, plans a drain of that worker, and stops its agent.
async fn use_gpu_worker(cluster: &mut Cluster) {
    let agent = cluster.agent(&[0], &["--gpus", "1"]).await;
    run(cluster, "job run --name fraction --gpu 0.25 -- true").await;

    let worker = &cluster.agents[agent].worker;
    run(cluster, &format!("worker drain {worker} --at 30d --reason firmware")).await;
    cluster.agents[agent].stop().await;
}

async fn run(cluster: &Cluster, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    cluster.cli().ok(&words).await;
}
