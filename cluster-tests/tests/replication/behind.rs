//! A node that lags draws no conclusion from what its state lacks.

use std::time::Duration;

use cluster_tests::{Cluster, Node, client::Client, cluster::SETTLE_TIMEOUT, wait};
use hodei_proto::v1::EnrollRequest;
use rcgen::{CertificateParams, KeyPair};
use tonic::{Code, Request};

#[tokio::test]
async fn a_node_that_lags_refuses_no_newer_token() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(0).await;
    let cli = cluster.cli_at(0);
    cli.ok(&["ca", "add"]).await;
    cluster.nodes[2].stop().await;

    cli.ok(&["ca", "use", "2"]).await;
    let token = cli.ok(&["token", "create", "--role", "user", "--output", "quiet"]).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.nodes[2].restart().await;

    let csr = CertificateParams::default().serialize_request(&KeyPair::generate().unwrap()).unwrap();
    let message = EnrollRequest { token, nonce: vec![7; 16], csr_der: csr.der().to_vec(), ..EnrollRequest::default() };
    let client = Client::without_identity(cluster.nodes[2].address, &cluster.admin()).unwrap();
    let enroll = async || {
        let mut request = Request::new(message.clone());
        request.set_timeout(Duration::from_secs(1));
        let answer = client.cluster().enroll(request).await;
        assert!(!answer.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied), "{answer:?}");
        answer.is_ok()
    };
    assert!(!enroll().await);
    cluster.nodes[0].restart().await;
    wait::until_true("the node has caught up", SETTLE_TIMEOUT, enroll).await;
}
