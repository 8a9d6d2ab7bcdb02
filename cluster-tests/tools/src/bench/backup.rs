//! Measures a backup of many waiting jobs to a directory, its effect on other requests, and the restore.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Cli, Client, Cluster, client::shell, wait};
use futures::FutureExt as _;
use hdrhistogram::Histogram;
use tokio::time::sleep;

use super::load::{self, histogram, micros};

const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two timed submissions.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(2);
/// How long the node gets to store what has filled it, before anything is timed.
const SETTLE_DELAY: Duration = Duration::from_secs(20);

pub struct Figures {
    /// The seconds of each `backup now`.
    pub backups: Vec<f64>,
    /// Microseconds of submissions during each of these.
    pub during: Vec<Histogram<u64>>,
    /// The same during an equal time after each.
    pub after: Vec<Histogram<u64>>,
    /// From the start of `restore` until the new node has accepted a job.
    pub restore: Duration,
    /// The part of this from the node's start on. It loads the state once, as any restore must.
    pub start: Duration,
}

/// Fills one node, backs it up several times, and restores it.
///
/// # Panics
/// If a step fails.
pub async fn run(jobs: u64, rounds: usize) -> Figures {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let key = dir.path().join("operator.key").display().to_string();
    let mut cluster = start(dir.path(), &key).await;
    let (client, cli) = (cluster.client(0), cluster.cli().request_timeout(STEP_TIMEOUT));
    load::fill(&client, jobs).await;
    sleep(SETTLE_DELAY).await;
    let (mut backups, mut during, mut after) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (output, meanwhile) = submit_during(cli.run(&["backup", "now"]), &client).await;
        let took = output.expect(0).took;
        during.push(meanwhile);
        after.push(submit_during(sleep(took), &client).await.1);
        backups.push(took.as_secs_f64());
    }

    let restore_command = restore(&mut cluster, &key);
    let start = start_restored(&mut cluster).await;
    Figures { backups, during, after, restore: restore_command + start, start }
}

async fn start(dir: &Path, key: &str) -> Cluster {
    let recipient = Cli::nobody(dir).ok(&["backup", "keygen", key]).await;
    let config = dir.join("node.toml").display().to_string();
    let text = format!("[backup]\nrecipients = [\"{recipient}\"]\nto = \"file://{}\"\n", dir.display());
    fs::write(&config, text).expect("a file can be written");
    let mut cluster =
        Cluster::start_with([config], |node, config| node.env.push(("HODEI_CONFIG".into(), config))).await;
    cluster.keep_admin(&dir.join("admin"));
    cluster
}

/// Times one submission after the other until the work is done. The last one counts, too, however long it takes.
async fn submit_during<T>(work: impl Future<Output = T>, client: &Client) -> (T, Histogram<u64>) {
    tokio::pin!(work);
    let mut took = histogram();
    loop {
        if let Some(done) = work.as_mut().now_or_never() {
            return (done, took);
        }
        let sent = Instant::now();
        client.submit(shell("true", &[]), STEP_TIMEOUT).await.expect("a job is taken");
        took.saturating_record(micros(sent.elapsed()));
        sleep(SUBMIT_INTERVAL).await;
    }
}

fn restore(cluster: &mut Cluster, key: &str) -> Duration {
    let node = &mut cluster.nodes[0];
    node.kill();
    fs::remove_dir_all(&node.data).expect("the node's directory can be removed");
    let begun = Instant::now();
    let restored = node.command(&["restore", "--key", key, "--force", "--accept-data-loss"]).output();
    assert!(restored.as_ref().is_ok_and(|output| output.status.success()), "{restored:?}");
    begun.elapsed()
}

async fn start_restored(cluster: &mut Cluster) -> Duration {
    let begun = Instant::now();
    cluster.nodes[0].launch(&["run"]);
    let is_taken = async || cluster.client(0).submit(shell("true", &[]), STEP_TIMEOUT).await.is_ok();
    wait::until_true("the new node takes a job", STEP_TIMEOUT, is_taken).await;
    begun.elapsed()
}
