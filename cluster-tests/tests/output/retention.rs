//! Ended jobs go on request, by the cluster's settings, and when their space is needed. Each time, the disks get it back.

use std::{fs, path::Path, time::Duration};

use cluster_tests::{Cluster, Node, cli::Cli, wait};

/// Shorter than the intervals at which nodes and leader look by themselves.
const WAIT_TIMEOUT: Duration = Duration::from_secs(45);
const MIB: u64 = 1 << 20;

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |meta| meta.len()),
    }
}

async fn until_used(cluster: &Cluster, most: u64) {
    let used = || cluster.nodes.iter().map(|node| bytes_in(&node.data.join("logs"))).max().unwrap();
    wait::until_true("the space is free", WAIT_TIMEOUT, || async { used() <= most }).await;
}

/// Runs a job that keeps so many MiB.
async fn keep(cli: &Cli, name: &str, mib: u64) {
    let script = format!("head -c {mib}M /dev/urandom > result");
    cli.ok(&["job", "run", "--name", name, "--output-file", "result", "--", "sh", "-c", &script]).await;
}

async fn names(cli: &Cli) -> Vec<String> {
    let jobs = cli.json(&["job", "list"]).await;
    let jobs = jobs.as_array().or(jobs["jobs"].as_array()).unwrap();
    jobs.iter().map(|job| job["name"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn jobs_go_on_request_and_by_the_settings() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    fs::write(cluster.dir().join("p.yaml"), "name: piped\njobs:\n  a: {run: 'seq 300000'}\n").unwrap();
    cli.ok(&["pipeline", "run", "-f", "p.yaml"]).await;
    for name in ["old", "twice", "twice", "new"] {
        keep(&cli, name, 1).await;
    }
    let held = cluster.submit(&["--name", "held", "--hold"], &["true"]).await;
    assert!(cli.run(&["job", "remove", &held]).await.stderr.contains("a job that has ended"));
    cli.ok(&["job", "remove", "twice", "twice"]).await;
    cli.ok(&["pipeline", "remove", "piped"]).await;
    assert_eq!(names(&cli).await, ["held", "new", "twice", "old"]);
    until_used(&cluster, 3 * MIB + MIB / 2).await;

    cli.ok(&["cluster", "retention", "--count", "1"]).await;
    until_used(&cluster, MIB + MIB / 2).await;
    assert_eq!(names(&cli).await, ["held", "new"]);
    assert_eq!(
        cli.json(&["cluster", "retention", "--age", "1s"]).await,
        serde_json::json!({"age_ms": 1_000, "count": 1, "when_full": "refuse"})
    );
    until_used(&cluster, MIB / 2).await;
}

async fn with_six_mib(dir: &tempfile::TempDir) -> Cluster {
    let config = dir.path().join("node.toml").display().to_string();
    fs::write(&config, "log_space = \"6M\"\n").unwrap();
    let configure = |node: &mut Node, _| node.env.push(("HODEI_CONFIG".to_owned(), config.clone()));
    let mut cluster = Cluster::start_with(0..1, configure).await;
    cluster.agent(&[0], &[]).await;
    cluster
}

#[tokio::test]
async fn no_result_goes_for_the_files_of_a_former_schedule_or_for_what_cannot_fit() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = with_six_mib(&dir).await;
    let cli = cluster.cli().request_timeout(WAIT_TIMEOUT);
    keep(&cli, "result", 1).await;
    for _ in 0..4 {
        fs::write(cluster.dir().join("input"), rand::random_iter::<u8>().take(2 << 20).collect::<Vec<_>>()).unwrap();
        cli.ok(&["schedule", "put", "s", "--cron", "@yearly", "--input-file", "input", "--", "true"]).await;
    }
    let too_large = ["job", "run", "--output-file", "r", "--", "sh", "-c", "head -c 7M /dev/urandom > r"];
    assert!(cli.run(&too_large).await.stderr.contains("log_space is 6 MiB"));
    cli.ok(&["job", "download", "result", "--to", "out"]).await;
}

#[tokio::test]
async fn results_stay_and_stop_their_owner_until_an_administrator_allows_their_removal() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = with_six_mib(&dir).await;
    let cli = cluster.cli();
    cli.ok(&["job", "run", "--name", "silent", "--", "true"]).await;
    for name in ["needed", "oldest", "newer"] {
        keep(&cli, name, 2).await;
    }
    fs::write(cluster.dir().join("taker.toml"), "name = 'taker'\nrun = 'true'\ninputs = ['needed']\n").unwrap();
    cli.ok(&["job", "submit", "--hold", "-f", "taker.toml"]).await;

    // Uploads are refused, and only jobs with outputs wait.
    let is_refused = || async { cli.json(&["cluster", "space"]).await[0]["over_share"] == true };
    wait::until_true("the user is over the share", WAIT_TIMEOUT, is_refused).await;
    fs::write(cluster.dir().join("input"), rand::random_iter::<u8>().take(100_000).collect::<Vec<_>>()).unwrap();
    let submit = ["job", "submit", "--name", "sender", "--hold", "--input-file", "input", "--", "true"];
    assert!(cli.run(&submit).await.stderr.contains("an equal share is 3 MiB"));

    let waiting = cluster.submit(&["--name", "waiting", "--output-file", "r"], &["touch", "r"]).await;
    cli.ok(&["job", "run", "--name", "plain", "--", "true"]).await;
    assert_eq!(cli.json(&["job", "explain", &waiting]).await["blocker"], "space");

    cli.ok(&["cluster", "retention", "--when-full", "remove"]).await;
    cli.clone().request_timeout(WAIT_TIMEOUT).ok(&submit).await;
    cluster.wait_state(&waiting, "Succeeded").await;
    assert_eq!(names(&cli).await, ["sender", "plain", "waiting", "taker", "newer", "needed", "silent"]);
    assert!(cli.run(&["job", "logs", "oldest"]).await.stderr.contains("log_space was used up"));
    assert!(cli.run(&["doctor", "--output", "quiet"]).await.text().contains("removed_early"));
}

#[tokio::test]
async fn sent_files_go_before_any_job_and_a_refused_submission_sends_none() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = with_six_mib(&dir).await;
    let cli = cluster.cli().request_timeout(WAIT_TIMEOUT);
    let new_input = || {
        fs::write(cluster.dir().join("input"), rand::random_iter::<u8>().take(2 << 20).collect::<Vec<_>>()).unwrap();
    };

    new_input();
    let typo = cli.run(&["job", "submit", "--secret", "typo=T", "--input-file", "input", "--", "true"]).await;
    assert!(typo.stderr.contains("typo"), "{}", typo.stderr);
    assert_eq!(cli.json(&["cluster", "space"]).await, serde_json::json!([]));

    keep(&cli, "result", 1).await;
    for name in ["first", "second", "third", "fourth"] {
        new_input();
        cli.ok(&["job", "run", "--name", name, "--input-file", "input", "--", "true"]).await;
    }
    assert_eq!(names(&cli).await, ["fourth", "third", "second", "first", "result"]);
    assert!(cli.run(&["job", "retry", "first"]).await.stderr.contains("were removed to free disk space"));
}

#[tokio::test]
async fn a_running_log_beyond_the_space_keeps_no_result_out_and_costs_no_history() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = with_six_mib(&dir).await;
    let cli = cluster.cli();
    keep(&cli, "before", 1).await;
    cluster.submit(&["--name", "loop"], &["sh", "-c", "head -c 6M /dev/urandom | base64 -w 4000; sleep 600"]).await;
    let log_bytes = || bytes_in(&cluster.nodes[0].data.join("logs"));
    wait::until_true("the node has the log", WAIT_TIMEOUT, || async { log_bytes() > 8 * MIB }).await;
    keep(&cli, "after", 1).await;
    assert_eq!(names(&cli).await, ["after", "loop", "before"]);
    let is_named = || async { cli.run(&["doctor"]).await.text().contains("(loop), with ") };
    wait::until_true("doctor names the job", WAIT_TIMEOUT, is_named).await;
}
