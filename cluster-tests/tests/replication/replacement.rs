//! A node that has lost its log becomes a new member by itself.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::{Cluster, wait};
use serde_json::Value;

use crate::durability::log_damage::flip_a_bit_of_the_log;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn members(cluster: &Cluster, node: usize) -> Vec<Value> {
    cluster.wait_status(node).await["nodes"].as_array().unwrap().clone()
}

async fn ids(cluster: &Cluster) -> Vec<u64> {
    let mut ids: Vec<_> = members(cluster, 0).await.iter().filter_map(|member| member["id"].as_u64()).collect();
    ids.sort_unstable();
    ids
}

#[tokio::test]
async fn a_voter_with_a_damaged_log_comes_back_under_a_new_id_and_keeps_the_logs_of_jobs() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[1], &[]).await;
    let old = cluster.id_of(1).await;
    let job = cluster.submit(&[], &["seq", "1000"]).await;
    cluster.wait_job(&job, "succeeded", |job| job["state"] == "Succeeded").await;

    cluster.nodes[1].stop().await;
    flip_a_bit_of_the_log(&cluster.nodes[1].data);
    cluster.nodes[1].restart().await;
    cluster.wait_healthy(3).await;
    assert!(cluster.id_of(1).await > 3, "the new member has a new id");
    let known = members(&cluster, 0).await;
    assert!(known.iter().all(|member| member["id"] != old), "{known:?}");

    // The output that the node holds as a gateway can still be read, from any node.
    let expected: String = (1..=1000).map(|line| format!("{line}\n")).collect();
    for node in 0..3 {
        let output = cluster.cli_at(node).run(&["job", "logs", &job]).await;
        assert_eq!((output.code, String::from_utf8_lossy(&output.stdout).into_owned()), (0, expected.clone()));
        let held = cluster.cli_at(node).json(&["job", "get", &job]).await;
        assert_eq!(held["state"], "Succeeded", "node {node}");
    }
    // The node votes: without another voter, there is still a majority.
    cluster.nodes[2].kill();
    cluster.leader_other_than(Some(2)).await;
    let job = cluster.submit(&[], &["true"]).await;
    cluster.wait_job(&job, "succeeded", |job| job["state"] == "Succeeded").await;
    // From now on, the node starts as usual.
    let id = cluster.id_of(1).await;
    cluster.nodes[2].restart().await;
    cluster.nodes[1].stop().await;
    cluster.nodes[1].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(cluster.id_of(1).await, id);
}

/// A bind mount. Dropping it unmounts it.
struct Mount(PathBuf);

impl Mount {
    fn new(from: &Path, at: PathBuf) -> Self {
        assert!(Command::new("mount").arg("--bind").args([from, &at]).status().unwrap().success());
        Self(at)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount lazily, because a failed test may leave a process that still uses the directory.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// The mount of `wal/` is missing at the start of the third node, which gets another id. Returns the cluster, its jobs
/// and the directory with the old log.
async fn replaced_without_its_log() -> (Cluster, Vec<String>, PathBuf) {
    let mut cluster = Cluster::start(3).await;
    let mut jobs = Vec::new();
    for _ in 0..5 {
        jobs.push(cluster.submit(&[], &["true"]).await);
    }
    cluster.nodes[1].stop().await;
    cluster.nodes[2].stop().await;
    let (wal, disk) = (cluster.nodes[2].data.join("wal"), cluster.dir().join("disk-of-the-log"));
    fs::rename(&wal, &disk).unwrap();
    fs::create_dir(&wal).unwrap();

    // Without a majority, nobody can accept the node. Its request stays on disk.
    let note = cluster.nodes[2].data.join("pki/replacement.toml");
    for _ in 0..3 {
        cluster.nodes[2].launch(&["run"]);
        wait::until_true("the request is on disk", WAIT_TIMEOUT, || async { note.exists() }).await;
        cluster.nodes[2].kill();
    }
    cluster.nodes[2].launch(&["run"]);
    wait::until_true("the node waits for a quorum", WAIT_TIMEOUT, || async {
        cluster.nodes[2].stderr().contains("no quorum answers yet")
    })
    .await;
    // Two of three voters run. If node 3 still voted, there would be a leader.
    let read = cluster.cli_at(0).request_timeout(Duration::from_secs(2)).run(&["job", "get", &jobs[0]]).await;
    assert_ne!(read.code, 0, "the node answered without a majority");
    cluster.nodes[1].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(ids(&cluster).await, [1, 2, 4], "all requests together create one new member");
    assert!(!note.exists());
    for job in &jobs {
        assert_eq!(cluster.cli_at(2).json(&["job", "get", job]).await["id"], job.as_str());
    }
    (cluster, jobs, disk)
}

#[tokio::test]
async fn a_voter_whose_log_is_not_mounted_waits_for_a_quorum_and_makes_one_new_member() {
    replaced_without_its_log().await;
}

/// The mounted log belongs to node 3, not to node 4.
#[tokio::test]
#[ignore = "needs root"]
async fn a_log_that_is_mounted_after_its_voter_was_replaced_is_set_aside() {
    let (mut cluster, jobs, disk) = replaced_without_its_log().await;
    let wal = cluster.nodes[2].data.join("wal");
    cluster.nodes[2].stop().await;
    let _mount = Mount::new(&disk, wal.clone());
    cluster.nodes[2].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(ids(&cluster).await, [1, 2, 5]);
    assert!(wal.join("damaged/mark").exists(), "the old files are moved within the mount point");
    for job in &jobs {
        assert_eq!(cluster.cli_at(2).json(&["job", "get", job]).await["id"], job.as_str());
    }
    cluster.nodes[2].stop().await;
}

#[tokio::test]
async fn a_removed_node_cannot_be_replaced() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.id_of(2).await.to_string();
    cluster.nodes[2].stop().await;
    cluster.cli().ok(&["cluster", "remove", &id]).await;
    flip_a_bit_of_the_log(&cluster.nodes[2].data);
    cluster.nodes[2].launch(&["run"]);
    let process = cluster.nodes[2].process();
    assert!(!process.exit(WAIT_TIMEOUT).await.success());
    let output = process.stderr_text();
    assert!(
        output.contains("HODEI-STORAGE-01") && output.contains("is unknown to this cluster, or was revoked"),
        "{output}"
    );
}
