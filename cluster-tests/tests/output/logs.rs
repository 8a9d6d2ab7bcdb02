//! The log of a job contains exactly what the job wrote, on every node and at any time.

use std::{
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cluster, cli,
    client::{STDERR, STDOUT},
    cluster::Node,
    timing, wait,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes that are easily damaged on the way: every value, NUL, CR, invalid UTF-8, a line far longer than 64 KiB, empty
/// lines, and no newline at the end.
fn nasty() -> Vec<u8> {
    let mut bytes: Vec<u8> = (0..=255).cycle().take(4096).collect();
    bytes.extend(b"\n\n\r\n\xff\xfe\x00middle\n");
    bytes.extend(std::iter::repeat_n(b'x', 200_000));
    bytes.extend(b"\nlast line without its newline");
    bytes
}

#[tokio::test]
async fn every_node_returns_the_whole_log_before_during_and_after_the_run() {
    let mut cluster = Cluster::start(3).await;
    let (out, err, gate) = (cluster.dir().join("out"), cluster.dir().join("err"), cluster.dir().join("gate"));
    let (out_bytes, err_bytes) = (nasty(), b"warning\n\xc3\x28 not UTF-8\n".repeat(300));
    fs::write(&out, &out_bytes).unwrap();
    fs::write(&err, &err_bytes).unwrap();
    let script = format!(
        "cat {}; while [ ! -e {} ]; do sleep 0.02; done; cat {} >&2",
        out.display(),
        gate.display(),
        err.display()
    );

    // Before the run: there is no agent yet, so the job cannot have started.
    let job = cluster.submit(&[], &["bash", "-c", &script]).await;
    let before: Vec<_> = (0..3).map(|node| (cluster.client(node), job.clone())).collect();
    let before: Vec<_> =
        before.into_iter().map(|(client, job)| tokio::spawn(async move { client.follow(&job).await })).collect();
    cluster.agent(&[0], &[]).await;
    cluster.wait_state(&job, "Running").await;
    // During the run: the job waits at the gate.
    let during: Vec<_> = (0..3).map(|node| (cluster.client(node), job.clone())).collect();
    let during: Vec<_> =
        during.into_iter().map(|(client, job)| tokio::spawn(async move { client.follow(&job).await })).collect();
    fs::write(&gate, "").unwrap();

    let mut logs = Vec::new();
    for task in before.into_iter().chain(during) {
        logs.push(task.await.unwrap().unwrap());
    }
    cluster.wait_state(&job, "Succeeded").await;
    for node in 0..3 {
        logs.push(cluster.client(node).follow(&job).await.unwrap());
    }
    let lines = |bytes: &[u8]| bytes.split_inclusive(|&byte| byte == b'\n').count() as u64;
    let lines = lines(&out_bytes) + lines(&err_bytes);
    for (i, log) in logs.iter().enumerate() {
        assert!(log.bytes(STDOUT) == out_bytes, "subscriber {i}: standard output differs");
        assert!(log.bytes(STDERR) == err_bytes, "subscriber {i}: standard error differs");
        assert!(log.is_contiguous(), "subscriber {i}: lines are missing or repeated");
        let end = log.ends.last().unwrap_or_else(|| panic!("subscriber {i}: no end record"));
        let figures = end.log.as_ref().unwrap_or_else(|| panic!("subscriber {i}: no figures"));
        assert!(end.complete, "subscriber {i}: incomplete");
        assert_eq!((figures.lines, figures.dropped), (lines, 0), "subscriber {i}");
        assert_eq!(figures.bytes, (out_bytes.len() + err_bytes.len()) as u64, "subscriber {i}");
        assert!(log.job.is_some(), "subscriber {i}: no terminal state");
    }

    for node in 0..3 {
        let output = cluster.cli_at(node).run(&["job", "logs", &job]).await.expect(0);
        assert!(output.stdout == out_bytes, "the command line on node {node} changed standard output");
        assert!(output.stderr.contains("warning\n"), "standard error goes to standard error");
    }
}

#[tokio::test]
async fn tail_shows_the_last_entries_and_an_empty_log_nothing() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();

    let job = cluster.submit(&["--name", "counting"], &["seq", "1", "50"]).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cli.ok(&["job", "logs", "counting", "--tail", "3"]).await, "48\n49\n50");
    assert_eq!(cli.ok(&["job", "logs", "last"]).await.lines().count(), 50);
    assert_eq!(cluster.job(&job).await["log_lines"], 50);

    let silent = cluster.submit(&[], &["true"]).await;
    let output = cli.run(&["job", "logs", "-f", &silent]).await.expect(0);
    assert!(output.stdout.is_empty());
}

#[tokio::test]
async fn the_log_of_every_attempt_can_be_read() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let retry = ["--retry-failure", "2", "--retry-backoff", "1ms"];
    let job = cluster.submit(&retry, &["bash", "-c", "echo attempt; echo $HODEI_ATTEMPT; exit 3"]).await;
    cluster.wait_state(&job, "Failed").await;
    let cli = cluster.cli_at(1);
    let logs = async |args: &[&str]| cli.run(&[&["job", "logs", &job][..], args].concat()).await;
    assert_eq!(logs(&[]).await.expect(0).text(), "attempt\n3");
    for number in ["1", "2", "3"] {
        assert_eq!(logs(&["--attempt", number]).await.expect(0).text(), format!("attempt\n{number}"));
        assert_eq!(logs(&["--attempt", number, "--tail", "1"]).await.expect(0).text(), number);
    }
    assert_eq!(logs(&["-f", "--attempt", "2"]).await.expect(3).text(), "attempt\n2\nattempt\n3");
    for more in [&["--attempt", "4"][..], &["--attempt", "4", "-f"]] {
        let refused = logs(more).await.expect(1);
        assert!(refused.stderr.contains("has no attempt 4: its newest is 3"), "{}", refused.stderr);
    }
    logs(&["--attempt", "0"]).await.expect(2);
}

#[tokio::test]
async fn following_ends_with_the_jobs_own_exit_code() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let job = cluster.submit(&[], &["bash", "-c", "echo so far; exit 3"]).await;
    let output = cluster.cli().run(&["job", "logs", "-f", &job]).await.expect(3);
    assert_eq!(output.text(), "so far");
    // Without -f, the command only shows the log, and succeeds.
    cluster.cli().run(&["job", "logs", &job]).await.expect(0);
    cluster.cli().run(&["job", "wait", &job]).await.expect(3);
}

#[tokio::test]
async fn output_survives_a_node_and_is_reported_as_missing_without_its_second_copy() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[2], &[]).await;
    // Too long for the agent's journal, so the attempt has a directory until it is forgotten. For nodes it is still a small log.
    let line = "kept".repeat(1_250);
    let job = cluster.submit(&[], &["bash", "-c", &format!("echo {line}; exit 3")]).await;
    cluster.wait_state(&job, "Failed").await;
    // Until the end of the attempt is acknowledged, the agent also has the log, and would send it to another node.
    let attempts = cluster.agents[0].data.join("attempts");
    let forgotten = || async { fs::read_dir(&attempts).is_ok_and(|mut left| left.next().is_none()) };
    wait::until_true("the agent forgets the attempt", WAIT_TIMEOUT, forgotten).await;
    cluster.nodes[2].kill();
    cluster.leader_other_than(Some(2)).await;
    for node in [0, 1] {
        let read = cluster.cli_at(node).run(&["job", "logs", &job]).await.expect(0);
        assert_eq!((read.text(), read.stderr), (line.clone(), String::new()), "node {node}");
    }

    // A running node may have a small log in memory, too, and gives it to a node that lacks it.
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes[..2] {
        fs::remove_dir_all(node.data.join("logs")).unwrap();
        node.restart().await;
    }
    cluster.leader_other_than(Some(2)).await;
    let output = cluster.cli_at(0).run(&["job", "logs", &job]).await.expect(69);
    assert!(output.stderr.contains("do not answer"), "{}", output.stderr);
    assert!(output.stdout.is_empty(), "{}", output.text());

    let mut following = cluster.cli_at(0).spawn("follow", &["job", "logs", "-f", &job]);
    wait::until_true("the command says which nodes are missing", WAIT_TIMEOUT, || async {
        following.stderr_text().contains("do not answer")
    })
    .await;
    cluster.nodes[2].restart().await;
    let status = following.exit(WAIT_TIMEOUT).await;
    assert_eq!((cli::exit_code(status), following.stdout_text()), (3, format!("{line}\n")));
    cluster.cli_at(0).run(&["job", "logs", &job]).await.expect(0);
}

/// The gateway is lost with its disk while jobs begin, print and end. It is removed while they go on.
#[tokio::test]
async fn a_busy_cluster_loses_a_node_for_good_and_no_line() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "2"]).await;
    let array = cluster.submit(&["--array", "1-1000"], &["sh", "-c", "seq 50; sleep 0.3; seq 51 100"]).await;
    cluster.wait_job(&array, "some tasks have ended", |job| job["array"]["succeeded"].as_u64() >= Some(8)).await;
    let worker = cluster.wait_worker(&cluster.agents[0].worker, |worker| !worker["gateway"].is_null()).await;
    let lost = cluster.index_of(&cluster.wait_status(0).await, &worker["gateway"]).unwrap();
    cluster.keep_admin(&cluster.dir().join("kept-admin"));
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].data).unwrap();

    let (cli, id) = (cluster.cli_at((lost + 2) % 3), worker["gateway"].to_string());
    let is_removed = async || cli.run(&["cluster", "remove", &id]).await.code == 0;
    wait::until_true("the others know that they have all of its logs", WAIT_TIMEOUT, is_removed).await;
    assert_eq!(cluster.job(&array).await["state"], "Running");
    let whole = (1..=100).map(|line| line.to_string()).collect::<Vec<_>>().join("\n");
    for task in 1..=cluster.job(&array).await["array"]["succeeded"].as_u64().unwrap() {
        assert_eq!(cli.ok(&["job", "logs", "-f", &array, "--task", &task.to_string()]).await, whole, "task {task}");
    }
}

/// The partner of the gateway stands still. Agents wait for it at first, and then no more.
#[tokio::test]
async fn nobody_waits_long_for_the_second_copy() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[1], &[]).await;
    let attempts = cluster.agents[0].data.join("attempts");
    let forgotten = async || fs::read_dir(&attempts).is_ok_and(|mut left| left.next().is_none());
    cluster.lead(0).await;
    cluster.nodes[2].freeze();
    let mut took = Vec::new();
    for _ in 0..3 {
        // Too much output for the agent's journal, so the attempt has a directory.
        let job = cluster.submit(&[], &["seq", "2000"]).await;
        cluster.wait_state(&job, "Succeeded").await;
        let ended = Instant::now();
        wait::until_true("the agent forgets the attempt", WAIT_TIMEOUT, forgotten).await;
        took.push(ended.elapsed());
    }
    timing::within("the first wait for a frozen node", took[0], Duration::from_secs(12));
    timing::within("a later wait for a frozen node", took[2], Duration::from_secs(2));
    cluster.nodes[2].thaw();
}
