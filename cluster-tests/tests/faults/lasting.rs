//! Faults that last: distance, slow and hanging disks, a thin link, a node that is cut off or down. Work goes on meanwhile.

use std::{fs, time::Duration};

use cluster_tests::{
    Cluster, Node,
    cli::Cli,
    netns::{Link, Net},
    wait,
};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn patient(cluster: &Cluster) -> Cli {
    cluster.cli().request_timeout(WAIT_TIMEOUT)
}

/// Runs a job that prints and keeps a file, and reads both back.
async fn work(cluster: &Cluster, word: &str) {
    let (cli, script) = (patient(cluster), format!("echo {word} | tee {word}"));
    assert_eq!(cli.ok(&["job", "run", "--name", word, "--output-file", word, "--", "sh", "-c", &script]).await, word);
    cli.ok(&["job", "download", word, "--to", "out"]).await;
    assert_eq!(fs::read_to_string(cluster.dir().join("out").join(word)).unwrap().trim(), word);
    assert_eq!(cli.json(&["job", "get", word]).await["attempt"], 1);
}

async fn until_found(cluster: &Cluster, code: &str) {
    let is_found = || async { patient(cluster).run(&["doctor", "--output", "quiet"]).await.text().contains(code) };
    wait::until_true(&format!("doctor finds {code}"), WAIT_TIMEOUT, is_found).await;
}

async fn until_moved(cluster: &Cluster, from: u64, asked: usize) {
    wait::until_true("the agent is at another node", WAIT_TIMEOUT, || async {
        let workers = cluster.cli_at(asked).run(&["worker", "list", "--output", "json"]).await;
        let workers: Value = serde_json::from_str(&workers.text()).unwrap_or_default();
        workers[0]["gateway"].as_u64().is_some_and(|gateway| gateway != from)
    })
    .await;
}

/// Three nodes whose disks [`delay_syncs`] can slow down.
async fn with_slowable_disks(orders: &tempfile::TempDir) -> Cluster {
    let file = |node: usize| orders.path().join(node.to_string()).display().to_string();
    Cluster::start_with(0..3, |node: &mut Node, at| node.env.push(("FAILPOINTS_FILE".to_owned(), file(at)))).await
}

fn delay_syncs(orders: &tempfile::TempDir, node: usize, ms: u64) {
    let (text, new) =
        (format!("wal::before-fsync=sleep({ms})\nwal::before-mark-fsync=sleep({ms})\n"), orders.path().join("new"));
    fs::write(&new, text).unwrap();
    fs::rename(new, orders.path().join(node.to_string())).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn at_a_round_trip_of_300_ms_jobs_run_and_a_vanished_leader_is_replaced() {
    let mut net = Net::new();
    let hosts = [net.host(), net.host(), net.host()];
    let mut cluster = Cluster::start_at(&hosts).await;
    let leader = cluster.leader().await;
    let ways =
        hosts.iter().flat_map(|from| hosts.iter().filter(|to| to.address() != from.address()).map(|to| from.to(to)));
    net.add_faults(ways.map(|way| (way, Link { delay: Duration::from_millis(150), ..Link::GOOD })).collect());
    cluster.agent_at(Some(&hosts[(leader + 1) % 3]), &[leader], &[]).await;
    work(&cluster, "before").await;
    until_found(&cluster, "long_round_trip").await;
    hosts[leader].carrier(false);
    cluster.nodes[leader].kill();
    work(&cluster, "after").await;
}

#[tokio::test]
async fn with_syncs_of_500_ms_jobs_run_and_a_dead_leader_is_replaced() {
    let orders = tempfile::tempdir().unwrap();
    let mut cluster = with_slowable_disks(&orders).await;
    let leader = cluster.leader().await;
    cluster.agent(&[leader], &[]).await;
    (0..3).for_each(|node| delay_syncs(&orders, node, 500));
    patient(&cluster).ok(&["job", "submit", "--", "true"]).await;
    cluster.nodes[leader].kill();
    work(&cluster, "after").await;
    until_found(&cluster, "slow_disk").await;
}

#[tokio::test]
async fn an_idle_leader_whose_disk_hangs_is_not_healthy_and_loses_its_agent_and_its_part() {
    let orders = tempfile::tempdir().unwrap();
    let mut cluster = with_slowable_disks(&orders).await;
    cluster.lead(0).await;
    cluster.agent(&[0], &[]).await;
    let [hanging, other] = [cluster.id_of(0).await, cluster.id_of(1).await];
    delay_syncs(&orders, 0, 3_600_000);
    until_moved(&cluster, hanging, 1).await;
    cluster.leader_other_than(Some(0)).await;
    let (cli, status) = (cluster.cli_at(1), cluster.wait_status(1).await);
    let healthy: Vec<_> = status["nodes"].as_array().unwrap().iter().map(|node| node["healthy"] == true).collect();
    assert!(!healthy[0] && status["findings"].to_string().contains("disk_hangs"), "{status}");
    for cli in [&cli, &cluster.cli()] {
        let refused = cli.run(&["cluster", "remove", &other.to_string()]).await;
        assert!(refused.stderr.contains("would have no majority"), "{}", refused.stderr);
        assert_ne!(cli.run(&["cluster", "transfer-leader", &hanging.to_string()]).await.code, 0);
    }
    assert_eq!(cli.ok(&["job", "run", "--", "echo", "done"]).await, "done");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_node_that_reaches_no_leader_is_named_and_counts_for_no_majority() {
    let mut net = Net::new();
    let hosts = [net.host(), net.host(), net.host()];
    let cluster = Cluster::start_at(&hosts).await;
    cluster.lead(2).await;
    let [apart, between] = [cluster.id_of(0).await, cluster.id_of(1).await];
    net.part(&[&hosts[0]], &[&hosts[2]]);
    let is_named = |node| {
        let cli = cluster.cli_at(node);
        async move { cli.run(&["doctor"]).await.text().contains(&format!("node {apart} is not healthy")) }
    };
    wait::until_true("doctor names it", WAIT_TIMEOUT, || async { is_named(0).await && is_named(1).await }).await;
    assert!(cluster.cli().json(&["cluster", "status"]).await["leader"].is_u64(), "another node is asked");
    let refused = patient(&cluster).run(&["cluster", "remove", &between.to_string()]).await;
    assert!(refused.stderr.contains("would have no majority"), "{}", refused.stderr);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_idle_agent_leaves_a_node_that_is_cut_off() {
    let mut net = Net::new();
    let hosts = [net.host(), net.host(), net.host()];
    let mut cluster = Cluster::start_at(&hosts).await;
    cluster.agent(&[2], &[]).await;
    let cut_off = cluster.id_of(2).await;
    net.part(&[&hosts[2]], &[&hosts[0], &hosts[1]]);
    until_moved(&cluster, cut_off, 0).await;
    assert_eq!(cluster.cli_at(0).ok(&["job", "run", "--", "echo", "done"]).await, "done");
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_agent_behind_one_megabit_soon_keeps_its_stream() {
    let mut net = Net::new();
    let [node, far] = [net.host(), net.host()];
    let mut cluster = Cluster::start_at(std::slice::from_ref(&node)).await;
    cluster.agent_at(Some(&far), &[0], &[]).await;
    net.add_faults(vec![(far.to(&node), Link { bytes_per_s: 125_000, ..Link::GOOD })]);
    let printed =
        patient(&cluster).ok(&["job", "run", "--", "sh", "-c", "head -c 2400000 /dev/urandom | base64 -w 1000"]).await;
    assert_eq!(printed.lines().count(), 3_200);
    let said = cluster.nodes[0].stderr();
    assert!(said.matches("worker attached").count() <= 5, "{said}");
}

#[tokio::test]
async fn output_has_two_copies_while_the_usual_partner_is_down() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(2).await;
    cluster.agent(&[0], &[]).await;
    cluster.nodes[1].stop().await;
    work(&cluster, "result").await;
    let attempts = cluster.agents[0].data.join("attempts");
    let is_confirmed = || async { fs::read_dir(&attempts).unwrap().next().is_none() };
    wait::until_true("the agent forgets the log", WAIT_TIMEOUT, is_confirmed).await;
    cluster.agents[0].stop().await;
    cluster.nodes[0].kill();
    cluster.nodes[1].restart().await;
    assert_eq!(patient(&cluster).ok(&["job", "logs", "result"]).await, "result");
}
