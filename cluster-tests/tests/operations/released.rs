//! This build opens data directories of each release, with all their content.

use std::{fs, path::Path};

use cluster_tests::{
    Cluster,
    failpoints::Failpoints,
    release::{self, PASSWORD, Record},
};
use futures::{StreamExt as _, stream};

/// The failpoint that keeps leases from expiring.
const POSTPONE_EXPIRY: &str = "tune::postpone-expiry";
/// Each test waits half of the time for a lease to expire, so it uses the directories of several releases at once.
const PARALLEL_CLUSTERS: usize = 3;

#[tokio::test]
async fn this_build_reads_everything_that_a_released_node_stored() {
    use_each("one").await;
}

#[tokio::test]
async fn this_build_reads_everything_that_three_released_nodes_stored() {
    use_each("three").await;
}

async fn use_each(name: &str) {
    let releases = hodei_released::releases();
    stream::iter(&releases).for_each_concurrent(PARALLEL_CLUSTERS, |folder| use_all(folder, name)).await;
}

async fn use_all(folder: &Path, name: &str) {
    let (mut cluster, record) = release::unpack(folder, name);

    // The recorded answers hold only until the lease of the interrupted job expires.
    let failpoints = Failpoints::of(cluster.dir(), "nodes");
    failpoints.arm(POSTPONE_EXPIRY, 0);
    for node in &mut cluster.nodes {
        node.env.push(failpoints.orders_variable());
    }

    let alone = release::start_again(&mut cluster, record.nodes).await;
    assert_eq!(alone, record.alone, "index and hash of the state before anything new is written");
    let changed = release::changed(&cluster, &record.answers).await;
    assert!(changed.is_empty(), "{}: {}", folder.display(), changed.join("\n"));

    failpoints.disarm(POSTPONE_EXPIRY);
    jobs_go_on(&mut cluster, &record).await;
    people_and_tokens_are_known(&mut cluster, &record).await;
}

async fn jobs_go_on(cluster: &mut Cluster, record: &Record) {
    cluster.start_agent(0).await;
    // One command that waits costs less than many that look.
    cluster.cli().ok(&["job", "wait", &record.interrupted]).await;
    for attempt in ["1", "2"] {
        let output = cluster.cli().ok(&["job", "logs", &record.interrupted, "--attempt", attempt]).await;
        assert_eq!(output, format!("attempt {attempt}"));
    }

    if let Some(held) = &record.held {
        cluster.cli().ok(&["job", "release", held]).await;
        cluster.wait_state(held, "Succeeded").await;
    }
    if record.answers.iter().any(|(command, _)| command == "job files copy") {
        let to = cluster.dir().join("downloaded");
        cluster.cli().ok(&["job", "download", "copy", "--to", to.to_str().unwrap()]).await;
        assert_eq!(fs::read_to_string(to.join("output.txt")).unwrap(), "kept");
    }
    if record.answers.iter().any(|(command, _)| command == "job get counter") {
        let to = cluster.dir().join("checkpoint");
        cluster.cli().ok(&["job", "download", "counter", "--checkpoint", "--to", to.to_str().unwrap()]).await;
        assert_eq!(fs::read_to_string(to.join("state/steps")).unwrap(), "step\n");
    }
    let print = format!("[ $PASSWORD = {PASSWORD} ] && echo right");
    let job = cluster.submit(&["--secret", "password=PASSWORD"], &["bash", "-c", &print]).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "right");
    assert_eq!(cluster.submit(&["--idempotency-key", "once"], &["true"]).await, record.once);
}

async fn people_and_tokens_are_known(cluster: &mut Cluster, record: &Record) {
    let job = release::user(cluster).ok(&["-o", "quiet", "job", "submit", "--", "true"]).await;
    cluster.wait_state(&job, "Succeeded").await;

    let [user, agent, node] = &record.unused;
    let address = cluster.nodes[0].address.to_string();
    let new = cluster.cli().with_identity(cluster.dir().join("new-user"));
    new.run(&["enroll", &address, "--token", &record.revoked]).await.expect(77);
    new.ok(&["enroll", &address, "--token", user]).await;
    new.ok(&["job", "get", &record.waiting]).await;

    // The waiting job needs a worker with this label.
    let worker = "01900000-0000-7000-8000-000000000001";
    let agent = cluster.prepare_agent(worker, &[0], &["--token", agent, "--label", "zone=new"]);
    cluster.start_agent(agent).await;
    cluster.wait_state(&record.waiting, "Succeeded").await;
    cluster.cli().ok(&["worker", "undrain", &record.drained]).await;

    let index = cluster.prepare();
    cluster.nodes[index].start(&["join", &address, "--token", node]).await;
    cluster.wait_healthy(record.nodes + 1).await;
    assert!(fs::exists(cluster.nodes[index].data.join("identity.toml")).unwrap());
}
