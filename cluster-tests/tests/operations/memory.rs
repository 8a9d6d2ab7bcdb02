//! Nodes whose memory is nearly used up.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, clock::Clock, groups::Group, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = r#"{"command": {"shell": {"cmd": "true"}}}"#;
/// So many jobs count for a tenth of a node's memory.
const BALLAST: usize = 5_000;

/// The node finds that it has used its limit. The kernel counts only what it takes from now on.
fn squeeze(cluster: &mut Cluster, node: usize) -> Group {
    let pid = cluster.nodes[node].process().pid();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    Group::with_memory(pid, kib.unwrap().parse::<u64>().unwrap() << 10)
}

async fn until_short(cluster: &Cluster, asked: usize, nodes: usize) {
    wait::until_true("the findings name the nodes that are short", WAIT_TIMEOUT, async || {
        let findings = cluster.wait_status(asked).await["findings"].as_array().cloned().unwrap_or_default();
        findings.iter().filter(|found| found["code"] == "memory").count() == nodes
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_cluster_refuses_new_work_and_finishes_what_it_has_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new(dir.path(), "all");
    let mut cluster = Cluster::start_with([(); 3], |node, ()| node.env.extend(clock.env())).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let write = |name, text: &str| {
        fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let keyed = write("keyed", r#"{"idempotency_key": "k", "command": {"shell": {"cmd": "true"}}}"#);
    let pipeline = write("pipeline.toml", "name = 'p'\njobs.a.run = 'true'");
    let nightly = write("nightly.toml", &format!("run = 'touch {}/ran'", dir.path().display()));
    // This node has room all the time.
    let cli = cluster.cli_at(0);
    cli.ok(&["schedule", "put", "nightly", "-f", &nightly, "--cron", "30 2 * * *"]).await;
    let (failed, held) = (cluster.submit(&[], &["false"]).await, cluster.submit(&["--hold"], &["true"]).await);
    cluster.wait_state(&failed, "Failed").await;

    let ballast = write("ballast", &format!("{JOB}\n").repeat(BALLAST));
    let bulk = cluster.cli_at(0).request_timeout(Duration::from_secs(50));
    let ballast = bulk.ok(&["job", "submit", "--output", "quiet", "--cpu", "999", "--each", &ballast]).await;

    let _first = squeeze(&mut cluster, 1);
    until_short(&cluster, 0, 1).await;
    let submit_keyed = ["job", "submit", "--output", "quiet", "--each", &keyed];
    let accepted = cli.ok(&submit_keyed).await;

    let _second = squeeze(&mut cluster, 2);
    let submit = ["job", "submit", "--", "true"];
    let is_refused =
        async |args: &[&str]| cli.run(args).await.stderr.contains("the cluster is full: memory is short on");
    wait::until_true("a job is refused", WAIT_TIMEOUT, async || is_refused(&submit).await).await;
    for args in [
        &["job", "submit", "--array", "1-3", "--", "true"][..],
        &["job", "submit", "--dry-run", "--", "true"],
        &["job", "retry", &failed],
        &["job", "retry", &failed, "--memory", "64MiB"],
        &["pipeline", "submit", "-f", &pipeline],
        &["schedule", "run", "nightly"],
    ] {
        assert!(is_refused(args).await, "{args:?}");
    }
    let many = write("many", &format!("{JOB}\n").repeat(3));
    let refused = cli.run(&["job", "submit", "--each", &many]).await.stderr;
    assert!(refused.matches("the cluster is full").count() == 1 && refused.contains("0 jobs were"), "{refused}");
    assert!(
        String::from_utf8_lossy(&cli.run(&["doctor"]).await.stdout)
            .contains("the cluster is full, because memory is short on")
    );
    assert_eq!(cli.ok(&submit_keyed).await, accepted);
    cli.ok(&["job", "release", &held]).await;
    cluster.wait_state(&held, "Succeeded").await;
    clock.set_ahead(1);
    // A new leader reads the clocks at once.
    cluster.lead((cluster.leader().await + 1) % 3).await;
    wait::until_true("the schedule runs", WAIT_TIMEOUT, async || dir.path().join("ran").exists()).await;
    assert!(is_refused(&submit).await);

    // Memory stays as short as it is. But cancelled jobs are removed early, and few jobs never make a cluster full.
    let cancel: Vec<_> = ["job", "cancel", "--output", "quiet"].into_iter().chain(ballast.lines()).collect();
    cli.ok(&cancel).await;
    wait::until_true("a job is accepted", WAIT_TIMEOUT, async || cli.run(&submit).await.code == 0).await;
}
