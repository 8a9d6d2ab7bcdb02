//! Whom nodes accept after a rotation of the CA: those who were offline, but not the holder of a former CA's key.

use std::{fs, path::Path};

use cluster_tests::{
    Cluster,
    client::{Client, shell},
    cluster::SETTLE_TIMEOUT,
    wait,
};
use hodei_common::{
    certificate::Certificate,
    pem::{self, generate_key},
};
use hodei_proto::v1::{JobSelector, RenewRequest, ReplaceRequest, SubscribeLogsRequest};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
use tokio::time::timeout;
use tonic::Code;

fn certificates(file: &Path) -> Vec<Vec<u8>> {
    pem::certificates("", &fs::read(file).unwrap()).unwrap().iter().map(|der| der.to_vec()).collect()
}

async fn rotate(cluster: &Cluster) {
    let number = cluster.cli().ok(&["ca", "add", "-o", "quiet"]).await;
    cluster.cli().ok(&["ca", "use", &number]).await;
}

#[tokio::test]
async fn a_node_and_an_agent_sleep_through_rotations_and_a_removal() {
    let mut cluster = Cluster::start(3).await;
    cluster.keep_admin(&cluster.dir().join("admin"));
    cluster.agent(&[2], &[]).await;
    let (early, late) = (cluster.token("user").await, cluster.token("user").await);
    let address = cluster.nodes[0].address.to_string();
    cluster.agents[0].stop().await;
    cluster.nodes[2].stop().await;

    rotate(&cluster).await;
    rotate(&cluster).await;
    let user = cluster.cli().with_identity(cluster.dir().join("early"));
    user.ok(&["enroll", &address, "--token", &early]).await;
    cluster.cli_at(0).ok(&["ca", "remove", "1"]).await;
    let refused = cluster.cli().with_identity(cluster.dir().join("late"));
    let refused = refused.run(&["enroll", &address, "--token", &late]).await.expect(77);
    assert!(refused.stderr.contains("CA that was removed"), "{}", refused.stderr);

    // The sleeper has heard neither of the CA nor of the leader.
    let newcomer = cluster.join().await;
    let id = cluster.id_of(newcomer).await;
    wait::until_true("the new node votes", SETTLE_TIMEOUT, || async {
        let status = cluster.wait_status(0).await;
        status["nodes"].as_array().unwrap().iter().any(|node| node["id"] == id && node["role"] == "voter")
    })
    .await;
    cluster.lead(newcomer).await;
    cluster.nodes[2].restart().await;
    cluster.start_agent(0).await;
    user.ok(&["job", "run", "--", "true"]).await;

    // The files follow: those of the nodes by themselves, those of a person with one renewal.
    user.ok(&["renew"]).await;
    let trusted = certificates(&cluster.dir().join("early/ca.pem"));
    assert_eq!(trusted.len(), 2);
    for file in [cluster.nodes[2].data.join("pki/ca.pem"), cluster.nodes[0].data.join("admin/ca.pem")] {
        wait::until_true("the file has the CAs", SETTLE_TIMEOUT, || async { certificates(&file) == trusted }).await;
    }
}

/// A client with a new key and a certificate that the CA in the first node's files has signed for `who`.
fn forge(cluster: &Cluster, who: &str) -> Client {
    let read = |name: &str| fs::read_to_string(cluster.nodes[0].data.join("pki").join(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let (mut params, key) = (CertificateParams::default(), generate_key().unwrap());
    params.subject_alt_names = vec![SanType::URI(who.try_into().unwrap())];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.signed_by(&key, &issuer).unwrap().pem();
    Client::with_identity(cluster.nodes[0].address, read("ca.pem"), certificate, key.serialize_pem()).unwrap()
}

#[tokio::test]
async fn ca_use_ends_the_open_connections_of_a_stolen_ca_key_and_no_others() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let job = cluster.submit(&[], &["sleep", "600"]).await;
    let uri = |file: &Path| Certificate::parse(&certificates(file)[0]).unwrap().uri;
    let node = uri(&cluster.nodes[0].data.join("pki/node.pem"));
    let (admin, agent) = (uri(&cluster.admin().join("cert.pem")), uri(&cluster.agents[0].data.join("pki/cert.pem")));
    let unknown_node = format!("{node}9");
    let forge_all = || [&admin, &agent, &node, &unknown_node].map(|who| forge(&cluster, who));
    let (open, unused) = (forge_all(), forge_all());
    // A request that passes the port is refused for being empty.
    let codes = async |[admin, agent, node, unknown]: &[Client; 4]| {
        [
            admin.cluster().renew(RenewRequest::default()).await.unwrap_err().code(),
            agent.cluster().renew(RenewRequest::default()).await.unwrap_err().code(),
            node.cluster().replace(ReplaceRequest::default()).await.unwrap_err().code(),
            unknown.cluster().replace(ReplaceRequest::default()).await.unwrap_err().code(),
        ]
    };
    assert_eq!(codes(&open).await, [Code::InvalidArgument; 4]);
    let follow =
        SubscribeLogsRequest { job: Some(JobSelector { text: job.clone() }), follow: true, ..Default::default() };
    let mut stream = open[0].logs().subscribe_logs(follow.clone()).await.unwrap().into_inner();
    // Unlike the command line, this client repeats nothing.
    let known = cluster.client(0);
    let mut known_stream = known.logs().subscribe_logs(follow).await.unwrap().into_inner();

    rotate(&cluster).await;
    for thieves in [&open, &unused] {
        assert_eq!(codes(thieves).await, [Code::Unauthenticated; 4]);
    }
    let broken = async { while stream.message().await.is_ok_and(|event| event.is_some()) {} };
    timeout(SETTLE_TIMEOUT, broken).await.expect("the open stream ends");
    cluster.wait_state(&job, "Running").await;

    known.submit(shell("true", &[]), SETTLE_TIMEOUT).await.expect("a known key submits on its open connection");
    cluster.cli().ok(&["job", "cancel", &job]).await;
    let whole = async { while known_stream.message().await.expect("the stream of a known key continues").is_some() {} };
    timeout(SETTLE_TIMEOUT, whole).await.expect("the stream ends with the job");
}
