//! A node refuses messages that are not meant for it.

use bytes::Bytes;
use hodei_proto::v1::{RaftMessage, raft_service_client::RaftServiceClient};
use hodei_raft::Dialer as _;
use tonic::Code;

use crate::nodes::{self, Cluster};

#[tokio::test]
async fn messages_for_another_cluster_or_node_are_refused() {
    let cluster = Cluster::start(1, |_| ()).await;
    let mut client = RaftServiceClient::new(cluster.net.channel(1).unwrap());
    let message = |cluster_id: String, to| RaftMessage { cluster_id, founding: 0, from: 9, to, payload: Bytes::new() };
    let foreign = client.probe(message("another".to_owned(), 1)).await.unwrap_err();
    assert_eq!(foreign.code(), Code::FailedPrecondition, "{foreign:?}");
    let misdirected = client.probe(message(nodes::CLUSTER.to_string(), 2)).await.unwrap_err();
    assert_eq!(misdirected.code(), Code::FailedPrecondition, "{misdirected:?}");
    let malformed = client.probe(message(nodes::CLUSTER.to_string(), 1)).await.unwrap_err();
    assert_eq!(malformed.code(), Code::InvalidArgument, "{malformed:?}");
    let stream = futures::stream::iter([message("another".to_owned(), 1)]);
    let foreign = client.append(stream).await.unwrap_err();
    assert_eq!(foreign.code(), Code::FailedPrecondition, "{foreign:?}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn messages_of_another_founding_are_refused() {
    let cluster = Cluster::start(1, |config| config.founding = hodei_raft::FoundingId(7)).await;
    let mut client = RaftServiceClient::new(cluster.net.channel(1).unwrap());
    // A message that passes the check fails on its empty payload.
    for (founding, code) in [(8, Code::FailedPrecondition), (7, Code::InvalidArgument), (0, Code::InvalidArgument)] {
        let message =
            RaftMessage { cluster_id: nodes::CLUSTER.to_string(), founding, from: 9, to: 1, payload: Bytes::new() };
        assert_eq!(client.probe(message).await.unwrap_err().code(), code, "founding {founding}");
    }
    cluster.shutdown().await;
}
