//! A node that lags draws no conclusion from what its state lacks.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, Node, client::Client, cluster::SETTLE_TIMEOUT, wait};
use hodei_common::pem::generate_key;
use hodei_proto::v1::EnrollRequest;
use rcgen::CertificateParams;
use tonic::{Code, Request};

use crate::output::archive::lines;

#[tokio::test]
async fn a_node_that_lags_refuses_no_newer_token_and_shows_no_newer_job() {
    let dir = tempfile::tempdir().unwrap();
    let (archive, config) = (dir.path().join("archive"), dir.path().join("node.toml"));
    fs::create_dir(&archive).unwrap();
    fs::write(&config, format!("archive.to = 'file://{}'", archive.display())).unwrap();
    let configure = |node: &mut Node, _| node.env.push(("HODEI_CONFIG".to_owned(), config.display().to_string()));
    let mut cluster = Cluster::start_with(0..3, configure).await;
    cluster.lead(0).await;
    let cli = cluster.cli_at(0);
    cli.ok(&["ca", "add"]).await;
    cluster.nodes[2].stop().await;

    let job = cli.ok(&["job", "submit", "--output", "quiet", "--", "true"]).await;
    cli.ok(&["job", "cancel", &job]).await;
    cli.ok(&["ca", "use", "2"]).await;
    let token = cli.ok(&["token", "create", "--role", "user", "--output", "quiet"]).await;
    wait::until_true("the job is archived", SETTLE_TIMEOUT, || async { !lines(&archive).is_empty() }).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.nodes[2].restart().await;

    let stale = cluster.cli_at(2).run(&["job", "get", "--stale", &job]).await;
    assert!(stale.code != 0 && stale.stderr.contains("does not know"), "{} {}", stale.text(), stale.stderr);

    let csr = CertificateParams::default().serialize_request(&generate_key().unwrap()).unwrap();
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
