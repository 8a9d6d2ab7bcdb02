//! This build opens the data directories, snapshots and backups of releases, with all their content.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use cluster_tests::{
    Cluster,
    cluster::SETTLE_TIMEOUT,
    failpoints::Failpoints,
    release::{self, PASSWORD, Record},
    wait,
};
use futures::{StreamExt as _, stream};
use serde_json::Value;

/// The failpoint that keeps leases from expiring.
const POSTPONE_EXPIRY: &str = "tune::postpone-expiry";
/// Each test waits half of the time for a lease to expire, so it uses the directories of several releases at once.
const PARALLEL_CLUSTERS: usize = 3;

#[tokio::test]
async fn this_build_reads_everything_that_a_released_node_stored() {
    for_each_archive("one", hodei_released::releases().len(), use_all).await;
}

#[tokio::test]
async fn this_build_reads_everything_that_three_released_nodes_stored() {
    for_each_archive("three", hodei_released::releases().len(), use_all).await;
}

#[tokio::test]
async fn this_build_reads_released_snapshots() {
    for_each_archive("snapshot", 2, use_all).await;
}

#[tokio::test]
async fn a_released_node_is_rebuilt_from_its_log() {
    for_each_archive("one", hodei_released::releases().len(), rebuild).await;
}

#[tokio::test]
async fn three_released_nodes_are_rebuilt_from_their_logs() {
    for_each_archive("three", hodei_released::releases().len(), rebuild).await;
}

#[tokio::test]
async fn released_nodes_are_rebuilt_from_their_snapshots() {
    for_each_archive("snapshot", 2, rebuild).await;
}

#[tokio::test]
async fn this_build_restores_released_backups() {
    for_each_archive("backup", 2, restore).await;
}

/// Runs `test` on the archive `name` of each release that has one. At least `expected` releases must have it.
async fn for_each_archive(name: &str, expected: usize, test: impl AsyncFn(&Path, Cluster, Record)) {
    let mut releases = hodei_released::releases();
    releases.retain(|folder| folder.join(name).with_extension("tar.gz").exists());
    assert!(releases.len() >= expected, "only {releases:?} have the archive {name}");

    let run = async |folder: &PathBuf| {
        let (cluster, record) = release::unpack(folder, name);
        test(folder, cluster, record).await;
    };
    stream::iter(&releases).for_each_concurrent(PARALLEL_CLUSTERS, run).await;
}

/// The recorded answers hold only until the lease of the interrupted job expires.
fn postpone_expiry(cluster: &mut Cluster) -> Failpoints {
    let failpoints = Failpoints::of(cluster.dir(), "nodes");
    failpoints.arm(POSTPONE_EXPIRY, 0);
    for node in &mut cluster.nodes {
        node.env.push(failpoints.orders_variable());
    }
    failpoints
}

async fn assert_answers(folder: &Path, cluster: &Cluster, answers: &[(String, Value)]) {
    let changed = release::changed(cluster, answers).await;
    assert!(changed.is_empty(), "{}: {}", folder.display(), changed.join("\n"));
}

async fn use_all(folder: &Path, mut cluster: Cluster, record: Record) {
    let failpoints = postpone_expiry(&mut cluster);
    let alone = release::start_again(&mut cluster, &record).await;
    assert_eq!(alone, record.alone, "index and hash of the state before anything new is written");
    assert_answers(folder, &cluster, &record.answers).await;

    failpoints.disarm(POSTPONE_EXPIRY);
    jobs_go_on(&mut cluster, &record).await;
    people_and_tokens_are_known(&mut cluster, &record).await;
}

/// Removes `db/`. Of three nodes, the first one keeps the rows that the release wrote, and the others must arrive at the same.
async fn rebuild(folder: &Path, mut cluster: Cluster, record: Record) {
    for node in cluster.nodes.iter().rev().take(2) {
        fs::remove_dir_all(node.data.join("db")).unwrap();
    }

    postpone_expiry(&mut cluster);
    release::start_again(&mut cluster, &record).await;
    assert_answers(folder, &cluster, &record.answers).await;

    let hashes = wait::until("all nodes have applied the same entries", SETTLE_TIMEOUT, || async {
        let mut seen = Vec::new();
        for node in 0..record.nodes {
            seen.push(release::index_and_hash(&cluster, &record, node).await);
        }
        let is_level = seen.iter().all(|(index, _)| *index == seen[0].0);
        is_level.then(|| seen.into_iter().map(|(_, hash)| hash).collect::<BTreeSet<_>>())
    })
    .await;
    assert_eq!(hashes.len(), 1, "{}: a replay of the log gives other rows than the release stored", folder.display());
}

async fn restore(folder: &Path, mut cluster: Cluster, record: Record) {
    let from = format!("file://{}", cluster.dir().join(release::BACKUPS).display());
    let restore = ["restore", &from, "--key", release::BACKUP_KEY, "--force", "--accept-data-loss"];
    let restored = cluster.nodes[0].command(&restore).output().unwrap();
    assert!(restored.status.success(), "{}: {}", folder.display(), String::from_utf8_lossy(&restored.stderr));

    postpone_expiry(&mut cluster);
    release::start_again(&mut cluster, &record).await;
    assert_answers(folder, &cluster, &unchanged_by_restore(&record)).await;

    cluster.start_agent(0).await;
    the_secret_is_known(&cluster).await;
    let job = release::user(&cluster).json(&["job", "get", &record.waiting]).await;
    assert!(job["hold"]["by"].as_str().is_some_and(|by| by.starts_with("node/")), "{job}");
}

/// The answers about ended jobs and about settings. A restore replaces the nodes and holds the waiting jobs, and a backup
/// has no logs, files or checkpoints.
fn unchanged_by_restore(record: &Record) -> Vec<(String, Value)> {
    let settings =
        ["user list", "key list", "secret list", "scheduler get", "limit list", "template list", "team list"];
    let mut answers = record.answers.clone();
    answers.retain(|(command, _)| command == "job list" || settings.contains(&command.as_str()));

    let (_, jobs) = answers.iter_mut().find(|(command, _)| command == "job list").unwrap();
    let jobs = jobs.as_array_mut().unwrap();
    let has_checkpoint = |job: &Value| job["checkpoints"][0].is_object() || job["unconfirmed_checkpoint"].is_object();
    jobs.retain(|job| !job["finished_at"].is_null() && !has_checkpoint(job));
    assert!(jobs.len() >= 10, "{jobs:?}");
    answers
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
    if record.answers.iter().any(|(command, _)| command == "job files parts") {
        cluster.cli().ok(&["job", "download", "parts", "--to", "parts"]).await;
        assert!(fs::read(cluster.dir().join("parts/copy")).unwrap() == vec![0; release::LARGE_FILE_BYTES]);

        cluster.cli().ok(&["job", "download", "crashed", "--checkpoint=unconfirmed", "--to", "crashed"]).await;
        assert_eq!(fs::read_to_string(cluster.dir().join("crashed/data/b")).unwrap(), "b\n");
    }

    the_secret_is_known(cluster).await;
    assert_eq!(cluster.submit(&["--idempotency-key", "once"], &["true"]).await, record.once);
}

async fn the_secret_is_known(cluster: &Cluster) {
    let print = format!("[ $PASSWORD = {PASSWORD} ] && echo right");
    // After a restore, a job starts only when its `lost_after` has passed.
    let options = ["--secret", "password=PASSWORD", "--lost-after", "10s"];
    let job = cluster.submit(&options, &["bash", "-c", &print]).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "right");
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
