//! Measures the time from `kill -9` of the leader to the next accepted write.

use std::time::{Duration, Instant};

use cluster_tests::{Client, Cluster, client::shell};
use tokio::sync::mpsc;

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two writes to the same surviving node.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Kills the leader `kills` times, each time after the cluster has recovered. Returns a duration for each kill: from
/// just before the signal to the first answer to a write that was sent after it, on any surviving node.
///
/// # Panics
/// If no write is accepted any more.
pub async fn run(kills: usize) -> Vec<Duration> {
    let mut cluster = Cluster::start(3).await;
    let clients: Vec<_> = (0..3).map(|node| cluster.client(node)).collect();
    let mut outages = Vec::new();
    for i in 1..=kills {
        cluster.wait_healthy(3).await;
        for client in &clients {
            // This opens the connection and lets the node find the leader.
            client.submit(shell("true", &[]), WRITE_TIMEOUT).await.expect("a whole cluster takes writes");
        }
        let leader = cluster.leader().await;
        let survivors = clients.iter().enumerate().filter(|&(node, _)| node != leader);
        let survivors: Vec<_> = survivors.map(|(_, client)| client.clone()).collect();
        let begin = Instant::now();
        cluster.nodes[leader].kill();
        let outage = first_answer(survivors, begin).await;
        eprintln!("failover {i:>2}: {:.0} ms", outage.as_secs_f64() * 1000.0);
        outages.push(outage);
        cluster.nodes[leader].restart().await;
    }
    outages
}

/// The time from `begin` to the first write that one of the survivors accepts.
pub(super) async fn first_answer(survivors: Vec<Client>, begin: Instant) -> Duration {
    let (answered, mut answers) = mpsc::channel(1);
    let writers: Vec<_> = survivors
        .into_iter()
        .map(|client| {
            let answered = answered.clone();
            tokio::spawn(async move {
                loop {
                    let (client, answered) = (client.clone(), answered.clone());
                    tokio::spawn(async move {
                        if client.submit(shell("true", &[]), WRITE_TIMEOUT).await.is_ok() {
                            let _ = answered.try_send(begin.elapsed());
                        }
                    });
                    tokio::time::sleep(WRITE_INTERVAL).await;
                }
            })
        })
        .collect();
    let first = tokio::time::timeout(2 * WRITE_TIMEOUT, answers.recv()).await;
    for writer in writers {
        writer.abort();
    }
    first.ok().flatten().expect("a write is accepted again")
}
