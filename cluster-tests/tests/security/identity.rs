//! The cluster continues when certificates expire, clocks are wrong, and users are revoked.

use std::{fs, path::Path, time::Duration};

use cluster_tests::{Cluster, clock::Clock, wait};
use hodei_common::{
    certificate::Certificate,
    pem::{self, generate_key},
    request,
};
use hodei_proto::v1::RenewRequest;
use rcgen::KeyPair;
use tonic::Code;

const DAY: i64 = 24 * 3600;
/// How long a renewal may take. Certificates are checked every ten seconds.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Three nodes and an agent that use a clock of the test.
async fn start(clock: &impl Fn(&Path) -> Clock) -> (Cluster, Clock) {
    let mut cluster = Cluster::empty();
    let clock = clock(cluster.dir());
    cluster.env = clock.env();
    let first = cluster.prepare();
    cluster.nodes[first].start(&["init"]).await;
    cluster.join().await;
    cluster.join().await;
    cluster.wait_healthy(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    (cluster, clock)
}

/// The age of a certificate in days, by a clock that is `ahead` days ahead.
fn age(path: &Path, ahead: i64) -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs().cast_signed();
    let leaf = pem::certificates("", &fs::read(path).unwrap()).unwrap().remove(0);
    (now + ahead * DAY - Certificate::parse(&leaf).unwrap().validity.not_before) / DAY
}

async fn runs_jobs(cluster: &Cluster) {
    let job = cluster.submit(&[], &["true"]).await;
    cluster.wait_state(&job, "Succeeded").await;
}

#[tokio::test]
async fn a_cluster_renews_its_certificates_by_itself() {
    let (mut cluster, clock) = start(&|dir| Clock::new(dir, "all")).await;
    let job = cluster.submit(&[], &["bash", "-c", "while :; do echo line; sleep 0.1; done"]).await;
    cluster.wait_state(&job, "Running").await;
    let mut reader = cluster.cli().spawn("reader", &["job", "logs", "--follow", &job]);
    for days in [8, 100].into_iter().chain((130..=400).step_by(30)) {
        clock.set_ahead(days);
        runs_jobs(&cluster).await;
        let read = reader.stdout().len();
        wait::until_true("the open stream continues", WAIT_TIMEOUT, || async { reader.stdout().len() > read }).await;
        if days == 100 {
            cluster.nodes[1].stop().await;
            cluster.nodes[1].restart().await;
            cluster.wait_healthy(3).await;
        }
    }
    // While the job runs, the agent is replaced by one that starts with an old certificate.
    cluster.agents[0].kill();
    cluster.start_agent(0).await;
    let files = [cluster.nodes[0].data.join("pki/node.pem"), cluster.agents[0].data.join("pki/cert.pem")];
    for file in files.iter().chain([&cluster.admin().join("cert.pem")]) {
        wait::until_true("certificates are renewed", RENEWAL_TIMEOUT, || async { age(file, 400) <= 30 }).await;
    }
    let now = cluster.job(&job).await;
    assert_eq!((&now["state"], &now["attempts"].as_array().unwrap().len()), (&"Running".into(), &1), "{now}");
    assert!(!reader.is_gone(), "{}", reader.stderr_text());
}

#[tokio::test]
async fn a_wrong_clock_refuses_only_people_whose_certificate_has_ended() {
    let (mut cluster, clock) = start(&|dir| Clock::new(dir, "others")).await;
    // Keep a copy of the administrator's certificate, because the first node renews its own copy.
    let admin = cluster.dir().join("admin");
    cluster.keep_admin(&admin);
    // The clock of one node is ahead. The node renews its certificate, and all others accept the new one.
    let wrong = Clock::new(cluster.dir(), "wrong");
    cluster.nodes[0].stop().await;
    cluster.nodes[0].env = wrong.env();
    wrong.set_ahead(30);
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(3).await;
    let own = cluster.nodes[0].data.join("pki/node.pem");
    wait::until_true("the node has a certificate from the future", RENEWAL_TIMEOUT, || async { age(&own, 0) < -20 })
        .await;
    let job = cluster.cli_at(0).ok(&["-o", "quiet", "job", "submit", "--", "true"]).await;
    cluster.wait_state(&job, "Succeeded").await;
    wrong.set_ahead(0);
    wait::until_true("the node replaces this certificate when the clock is right", RENEWAL_TIMEOUT, || async {
        age(&own, 0) == 0
    })
    .await;

    // The clock of one node is past the end of the administrator's certificate. Another node answers.
    wrong.set_ahead(5 * 365);
    let addresses = cluster.addresses();
    cluster.cli().at(addresses).ok(&["job", "list"]).await;
    let refused = cluster.cli_at(0).run(&["job", "list"]).await.expect(77);
    assert!(refused.stderr.contains("expired") && refused.stderr.contains("hodei-node renew"), "{}", refused.stderr);

    // All clocks are past the end. Nodes and agents continue, and on a node's machine people can get a new certificate.
    clock.set_ahead(5 * 365);
    cluster.cli().run(&["job", "list"]).await.expect(77);
    let data = cluster.nodes[1].data.display().to_string();
    cluster.cli().ok(&["renew", "--data-dir", &data]).await;
    runs_jobs(&cluster).await;
    clock.set_ahead(0);
    wrong.set_ahead(0);
    wait::until_true("a command replaces a certificate that is dated ahead", RENEWAL_TIMEOUT, || async {
        cluster.cli().ok(&["job", "list"]).await;
        age(&cluster.admin().join("cert.pem"), 0) == 0
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_revoked_user_is_refused_at_once_and_an_administrator_can_regain_access() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let (token, address) = (cluster.token("user").await, cluster.nodes[0].address.to_string());
    let home = cluster.dir().join("user");
    let user = cluster.cli().with_identity(&home);
    user.ok(&["enroll", &address, "--token", &token]).await;
    let job = user.ok(&["-o", "quiet", "job", "submit", "--", "sleep", "600"]).await;
    cluster.wait_state(&job, "Running").await;
    let mut reader = user.spawn("reader", &["job", "logs", "--follow", &job]);
    let mut watcher = user.spawn("watcher", &["events", "--follow"]);
    wait::until_true("the stream is open", WAIT_TIMEOUT, || async { !watcher.stdout().is_empty() }).await;

    renewal_wants_the_same_key(&cluster).await;
    user.ok(&["renew"]).await;
    let users = cluster.cli().json(&["user", "list"]).await;
    let id = |role| users.as_array().unwrap().iter().find(|row| row["role"] == role).unwrap()["id"].as_str().unwrap();
    cluster.cli().ok(&["user", "revoke", id("user")]).await;
    for stream in [&mut reader, &mut watcher] {
        let ended = stream.exit(WAIT_TIMEOUT).await;
        assert_eq!(ended.code(), Some(77), "{}", stream.stderr_text());
    }
    user.run(&["renew"]).await.expect(77);
    cluster.wait_state(&job, "Running").await;

    let last = cluster.cli().run(&["user", "revoke", id("admin")]).await.expect(1);
    assert!(last.stderr.contains("last administrator"), "{}", last.stderr);
    // The administrator's key is lost.
    fs::remove_dir_all(cluster.admin()).unwrap();
    let nobody = cluster.cli().with_identity(cluster.dir().join("new"));
    let data = cluster.nodes[0].data.display().to_string();
    let token = nobody.ok(&["-o", "quiet", "token", "create", "--role", "admin", "--data-dir", &data]).await;
    nobody.ok(&["enroll", &address, "--token", &token]).await;
    nobody.ok(&["user", "revoke", id("admin")]).await;
    let states: Vec<_> =
        nobody.json(&["user", "list"]).await.as_array().unwrap().iter().map(|row| row["state"].clone()).collect();
    assert_eq!(states.iter().filter(|state| **state == "valid").count(), 1, "{states:?}");
}

/// If the answer to a renewal is lost, the same request succeeds again. A request for another key is refused.
async fn renewal_wants_the_same_key(cluster: &Cluster) {
    let client = cluster.client(0);
    let own = pem::key_pair(&fs::read(cluster.admin().join("key.pem")).unwrap()).unwrap();
    let renew =
        async |key: &KeyPair| client.cluster().renew(RenewRequest { csr_der: request::create(key).unwrap() }).await;
    for _ in 0..2 {
        let answer = renew(&own).await.unwrap().into_inner();
        let leaf = pem::certificates("", answer.certificate_pem.as_bytes()).unwrap().remove(0);
        assert_eq!(Certificate::parse(&leaf).unwrap().key, request::key_hash(&own));
    }
    let refused = renew(&generate_key().unwrap()).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{}", refused.message());
}
