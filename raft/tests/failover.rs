//! A leader whose process has died is replaced at once. A leader that only lost its connections stays.

use crate::nodes::{self, Cluster, Flow, until};
use hodei_raft::Config;

/// The election time-outs are longer than the test, so they elect nobody.
pub fn slow_elections(config: &mut Config) {
    (config.timing.election_min, config.timing.election_max) =
        (2 * nodes::OPERATION_TIMEOUT, 3 * nodes::OPERATION_TIMEOUT);
}

#[tokio::test]
async fn a_leader_whose_process_died_is_replaced_without_a_time_out() {
    let cluster = Cluster::start(3, slow_elections).await;
    for job in 1..=3 {
        // Each node learns who leads, and connects to the leader.
        cluster.submit(u64::try_from(job).unwrap(), job).await;
    }
    cluster.net.dies(1);
    until("another one leads", || [2, 3].iter().any(|id| cluster.node(*id).status().leader.is_some_and(|it| it != 1)))
        .await;
    cluster.submit(2, 4).await;
    cluster.submit(3, 5).await;
    assert_eq!(cluster.read(3).await.state.counts().pending, 5);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_leader_that_only_lost_its_connections_stays_leader() {
    let cluster = Cluster::start(3, slow_elections).await;
    cluster.submit(2, 1).await;
    let term = cluster.node(1).status().term;
    cluster.net.cut(1);
    cluster.submit(2, 2).await;
    cluster.converged().await;
    assert_eq!(cluster.node(1).status().term, term, "nobody was elected");
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_leader_whose_successor_cannot_be_elected_stands_again() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.hand_over(1).await;
    cluster.stop(3).await;

    // Node 2 still answers the leader, but its requests for votes reach nobody.
    cluster.net.hold([Flow::Requests(2, 1)]);
    let transfer = cluster.node(1).transfer_leader(Some(2)).await;
    assert!(transfer.is_err(), "{transfer:?}");

    cluster.submit(1, 1).await;
    cluster.shutdown().await;
}
