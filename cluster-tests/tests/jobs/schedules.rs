//! Schedules, templates and limits with real processes.

use std::{fs, path::Path, time::Duration};

use cluster_tests::{Cluster, clock::Clock, wait};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader that dies here has noted that a run is due, and has not submitted it.
pub const BETWEEN: &str = "schedule::before-submit";

/// Three nodes that use a clock of the test, and an agent.
async fn start() -> (Cluster, Clock) {
    let mut cluster = Cluster::empty();
    let clock = Clock::new(cluster.dir(), "all");
    cluster.env = clock.env();
    cluster.failpoints = Some(cluster.dir().to_path_buf());
    let first = cluster.prepare();
    cluster.nodes[first].start(&["init"]).await;
    cluster.join().await;
    cluster.join().await;
    cluster.wait_healthy(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "4"]).await;
    (cluster, clock)
}

fn lines(file: &Path) -> usize {
    fs::read_to_string(file).unwrap_or_default().lines().count()
}

/// A new leader reads the clocks at once.
async fn depose(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.leader_other_than(Some(leader)).await;
    cluster.nodes[leader].restart().await;
    cluster.wait_healthy(3).await;
}

#[tokio::test]
async fn a_missed_run_is_made_up_for_once_although_its_leader_dies_and_clocks_go_back() {
    let (mut cluster, clock) = start().await;
    let (file, runs) = (cluster.dir().join("nightly.toml"), cluster.dir().join("runs"));
    fs::write(&file, format!("run = \"echo run >> {}\"\n", runs.display())).unwrap();
    let file = file.to_str().unwrap();
    let put = ["schedule", "put", "nightly", "-f", file, "--cron", "30 2 * * *", "--timezone", "Europe/Madrid"];
    let next = cluster.cli().json(&put).await["next_at"].clone();

    let controls: Vec<_> = cluster.nodes.iter().map(|node| node.failpoints.clone().unwrap()).collect();
    controls.iter().for_each(|control| control.arm(BETWEEN, 0));
    // A leader that is elected between the jump and the kill would die at the failpoint too early.
    let leader = cluster.leader().await;
    clock.set_ahead(3);
    cluster.nodes[leader].kill();
    wait::until_true("the next leader dies before the submission", WAIT_TIMEOUT, async || {
        controls[0].ended_at(BETWEEN) == 1
    })
    .await;
    controls.iter().for_each(|control| control.disarm(BETWEEN));
    // A node notes the failpoint before it dies.
    wait::until_true("its process is gone", WAIT_TIMEOUT, || {
        let is_gone = cluster.nodes.iter_mut().any(|node| node.is_started() && node.process().is_gone());
        async move { is_gone }
    })
    .await;
    assert_eq!(lines(&runs), 0);
    for node in &mut cluster.nodes {
        if !node.is_started() || node.process().is_gone() {
            node.kill();
            node.restart().await;
        }
    }
    cluster.wait_healthy(3).await;
    wait::until_true("the run is submitted", WAIT_TIMEOUT, async || lines(&runs) == 1).await;
    let schedule = async |cluster: &Cluster| cluster.cli().json(&["schedule", "get", "nightly"]).await;
    let ran = |schedule: &Value| schedule["runs"].as_array().map_or(0, Vec::len);
    wait::until_true("the run is noted", WAIT_TIMEOUT, async || ran(&schedule(&cluster).await) == 1).await;
    let told = schedule(&cluster).await;
    cluster.wait_state(told["runs"][0]["id"].as_str().unwrap(), "Succeeded").await;

    // The clocks were wrong. What is next is moved back, and nothing runs for a time that has had its run.
    clock.set_ahead(0);
    depose(&mut cluster).await;
    wait::until_true("the next time is what it was", WAIT_TIMEOUT, async || {
        schedule(&cluster).await["next_at"] == next
    })
    .await;
    assert_eq!((ran(&schedule(&cluster).await), lines(&runs)), (1, 1));
}

#[tokio::test]
async fn a_limit_holds_while_leaders_change() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "8"]).await;
    let log = cluster.dir().join("log");
    // Between two tasks the limit has room. So the first two stay until a waiting job has been explained.
    let script = format!("echo + >> {0}; until sleep 0.3; [ -e {0}.go ]; do :; done; echo - >> {0}", log.display());
    cluster.cli().ok(&["limit", "put", "licences", "--running", "2"]).await;
    let submit = ["--limit", "licences", "--array", "1-20"];
    let array = cluster.submit(&submit, &["sh", "-c", &script]).await;
    wait::until_true("two run", WAIT_TIMEOUT, async || lines(&log) == 2).await;
    let waits = cluster.submit(&["--limit", "licences", "--priority", "-1"], &["true"]).await;
    let explained = cluster.cli().json(&["job", "explain", &waits]).await;
    assert_eq!((&explained["blocker"], &explained["limit"]["running"]), (&"limit".into(), &2.into()), "{explained}");
    fs::write(log.with_extension("go"), "").unwrap();
    wait::until_true("some have run", WAIT_TIMEOUT, async || lines(&log) > 8).await;
    depose(&mut cluster).await;
    cluster.wait_state(&array, "Succeeded").await;
    cluster.wait_state(&waits, "Succeeded").await;
    let (mut now, mut most) = (0_i32, 0);
    for line in fs::read_to_string(&log).unwrap().lines() {
        now += if line == "+" { 1 } else { -1 };
        most = most.max(now);
    }
    assert_eq!((now, most), (0, 2), "two at a time, and never more");
}
