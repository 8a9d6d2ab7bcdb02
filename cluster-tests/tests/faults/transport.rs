//! A fault that blocks the run's thread does not turn a node's answer into a timeout.

use std::{pin::pin, thread, time::Duration};

use cluster_tests::{
    Cluster,
    context::{NodeEndpoint, REQUEST_TIMEOUT, RunContext, Witnesses, within},
    history::Capacity,
};
use hodei_proto::v1::StatusRequest;

#[tokio::test]
async fn an_answer_counts_that_arrived_while_the_thread_was_blocked() {
    let cluster = Cluster::start(1).await;
    let context = RunContext::new(0, cluster.admin(), Witnesses::default(), Capacity::default());
    context.start_transport();
    let endpoint = NodeEndpoint { id: None, address: cluster.nodes[0].address, starts: 0 };
    let mut client = context.new_client(endpoint).cluster();

    // The first poll sends the request. Then the thread is blocked beyond the deadline, as by a slow mount.
    let mut answer = pin!(within(client.status(RunContext::ask(StatusRequest::default()))));
    assert!(futures::poll!(&mut answer).is_pending());
    thread::sleep(REQUEST_TIMEOUT + Duration::from_secs(1));

    answer.await.expect("the node has answered in time");
}
