//! Any node returns the metrics of the whole cluster.

use std::time::{Duration, Instant};

use cluster_tests::{Cluster, wait};
use hodei_proto::v1::{
    GetAggregatedMetricsRequest, GetAggregatedMetricsResponse, MetricQuery, StreamMetricsRequest,
    metrics_service_client::MetricsServiceClient,
};

/// Samples are taken every ten seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

async fn ask(cluster: &Cluster, node: usize, metric: &str, by: &str) -> GetAggregatedMetricsResponse {
    let query = MetricQuery { metric: metric.to_owned(), by: vec![by.to_owned()], ..MetricQuery::default() };
    let mut client = MetricsServiceClient::new(cluster.client(node).channel());
    client.get_aggregated_metrics(GetAggregatedMetricsRequest { query: Some(query) }).await.unwrap().into_inner()
}

#[tokio::test]
async fn any_node_returns_the_metrics_of_all_and_names_those_that_do_not_answer() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    cli.run(&["job", "run", "--", "true"]).await.expect(0);
    cli.run(&["job", "run", "--", "false"]).await.expect(1);
    for node in 0..3 {
        wait::until_true("both jobs are counted, once", WAIT_TIMEOUT, || async {
            let answer = ask(&cluster, node, "hodei_jobs_ended_total", "state").await;
            // The other final states also have a series, whose value is 0.
            let counted = answer.items.iter().filter(|item| item.value != Some(0.0));
            let ended: Vec<_> = counted.map(|item| (item.labels["state"].as_str(), item.value)).collect();
            ended == [("completed", Some(1.0)), ("failed", Some(1.0))]
        })
        .await;
    }
    wait::until_true("all nodes have samples", WAIT_TIMEOUT, || async {
        ask(&cluster, 1, "hodei_raft_applied_index", "node").await.items.len() == 3
    })
    .await;

    let request = StreamMetricsRequest { metrics: vec!["hodei_raft_leader".to_owned()], interval_ms: 1_000 };
    let mut client = MetricsServiceClient::new(cluster.client(0).channel());
    let mut stream = client.stream_metrics(request).await.unwrap().into_inner();
    // A sample may fall into an election, or miss a slow node.
    let (deadline, mut in_a_row) = (Instant::now() + WAIT_TIMEOUT, 0);
    while in_a_row < 2 {
        let now = stream.message().await.unwrap().unwrap();
        let leaders: f64 = now.values.iter().map(|value| value.value).sum();
        let is_whole = (now.values.len(), leaders, now.silent_nodes.len()) == (3, 1.0, 0);
        assert!(is_whole || Instant::now() < deadline, "{now:?}");
        in_a_row = if is_whole { in_a_row + 1 } else { 0 };
    }

    let gone = cluster.id_of(2).await;
    cluster.nodes[2].kill();
    let answer = wait::until("the node that lives answers in time", WAIT_TIMEOUT, || async {
        let answer = ask(&cluster, 0, "hodei_raft_applied_index", "node").await;
        answer.silent_nodes.iter().all(|node| *node == gone).then_some(answer)
    })
    .await;
    assert_eq!((answer.items.len(), answer.silent_nodes), (2, vec![gone]));
}
