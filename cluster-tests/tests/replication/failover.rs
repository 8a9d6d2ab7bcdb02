//! The death of a node loses nothing.

use std::{
    fmt::Write as _,
    io::Write as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use cluster_tests::{Cluster, client::STDOUT, history::Kind, submitters::Submitters, wait};
use hodei_proto::v1::ListJobsRequest;
use nix::{
    sys::{
        signal::{Signal, kill},
        stat::Mode,
    },
    unistd::mkfifo,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A script that prints `line 1` … `line n`, about a hundred a second.
fn counting(lines: u32) -> String {
    format!("for ((i = 1; i <= {lines}; i++)); do echo line $i; sleep 0.01; done")
}

fn counted(lines: u32) -> String {
    (1..=lines).fold(String::new(), |mut text, i| {
        writeln!(text, "line {i}").expect("a String takes everything");
        text
    })
}

#[tokio::test]
async fn the_leader_dies_while_it_is_the_jobs_gateway() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[0, 1, 2], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    // The job stops in the middle of its output until the gateway is dead.
    let gate = cluster.dir().join("gate");
    let closed = format!("[ $i != 300 ] || until [ -e {} ]; do sleep 0.01; done", gate.display());
    let script = counting(500).replace("echo", &format!("{closed}; echo"));
    let job = cluster.submit(&[], &["bash", "-c", &script]).await;
    cluster.wait_state(&job, "Running").await;

    let row = cluster.wait_worker(&worker, |row| row["state"] == "Busy").await;
    let status = cluster.wait_status(0).await;
    let gateway = cluster.index_of(&status, &row["gateway"]).expect("the gateway is a member");
    cluster.lead(gateway).await;
    let others: Vec<_> = (0..3).filter(|&node| node != gateway).collect();

    let (client, id) = (cluster.client(others[0]), job.clone());
    let followed = tokio::spawn(async move { client.follow(&id).await });
    let mut shown = cluster.cli_at(others[1]).spawn("logs", &["job", "logs", "-f", &job]);
    wait::until_true("some of the job's lines", WAIT_TIMEOUT, || async { shown.stdout().len() > 1000 }).await;
    assert_eq!(cluster.job(&job).await["state"], "Running");
    std::fs::write(&gate, "").unwrap();
    cluster.nodes[gateway].kill();

    let status = shown.exit(WAIT_TIMEOUT).await;
    assert!(status.success(), "{}", shown.stderr_text());
    assert_eq!(shown.stdout_text(), counted(500));
    // The client follows the log at a node that lives, so its stream never breaks.
    let log = followed.await.unwrap().expect("the subscription continues without the old leader");
    assert_eq!(String::from_utf8(log.bytes(STDOUT)).unwrap(), counted(500));
    assert!(log.is_contiguous());
    let end = cluster.job(&job).await;
    assert_eq!((&end["state"], &end["attempt"], &end["exit_code"]), (&"Succeeded".into(), &1.into(), &0.into()));

    // The dead node restarts, catches up, and serves the same log.
    cluster.nodes[gateway].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(cluster.cli_at(gateway).run(&["job", "logs", &job]).await.expect(0).stdout, counted(500).into_bytes());
}

/// The first gateway is frozen. The agent moves to another gateway and dies there. Then the first gateway continues,
/// and has a shorter log.
#[tokio::test]
async fn a_former_gateway_hides_no_line_of_a_lost_attempt() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[0, 1, 2], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    let job = cluster.submit(&["--lost-after", "15s"], &["bash", "-c", &counting(1_000_000)]).await;
    cluster.wait_state(&job, "Running").await;
    let row = cluster.wait_worker(&worker, |row| row["state"] == "Busy").await;
    let status = cluster.wait_status(0).await;
    let gateway = cluster.index_of(&status, &row["gateway"]).expect("the gateway is a member");
    let others: Vec<_> = (0..3).filter(|&node| node != gateway).collect();
    cluster.lead(gateway).await;

    let read = cluster.cli_at(others[0]).spawn("logs", &["job", "logs", "-f", &job]);
    wait::until_true("some of the job's lines", WAIT_TIMEOUT, || async { read.stdout().len() > 1_000 }).await;
    cluster.nodes[gateway].freeze();
    let before = read.stdout().len();
    wait::until_true("lines that another gateway forwards", WAIT_TIMEOUT, || async {
        read.stdout().len() > before + 3_000
    })
    .await;
    // Neither the agent nor its watchdog can report the end of the job.
    cluster.agents[agent].freeze();
    for watchdog in cluster.watchdogs() {
        kill(watchdog, Signal::SIGKILL).unwrap();
    }
    cluster.agents[agent].kill();
    cluster.nodes[gateway].thaw();
    cluster.wait_healthy(3).await;
    assert_eq!(cluster.job(&job).await["attempt"], 1);
    let lost = |job: &serde_json::Value| job["state"] == "Pending" || job["attempt"] != 1;
    cluster.wait_job(&job, "the job's attempt is lost", lost).await;

    let read = read.stdout();
    for node in 0..3 {
        let log = cluster.cli_at(node).run(&["job", "logs", "--attempt", "1", &job]).await.stdout;
        assert!(log.starts_with(&read), "node {node} has {} bytes of {} that were read", log.len(), read.len());
    }
}

#[tokio::test]
async fn a_restart_of_all_nodes_keeps_everything() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let done = cluster.submit(&["--name", "done"], &["bash", "-c", "echo kept; exit 4"]).await;
    let before = cluster.wait_state(&done, "Failed").await;
    // This job asks for more CPU than the agent has, so it stays in the queue.
    let waiting = cluster.submit(&["--name", "waiting", "--cpu", "1000"], &["true"]).await;

    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.launch(&["run"]);
    }
    for node in &mut cluster.nodes {
        node.process().ready(WAIT_TIMEOUT).await;
    }
    cluster.wait_healthy(3).await;
    for node in 0..3 {
        let cli = cluster.cli_at(node);
        assert_eq!(cli.json(&["job", "get", &done]).await, before, "node {node}");
        assert_eq!(cli.json(&["job", "get", &waiting]).await["state"], "Pending", "node {node}");
        assert_eq!(cli.ok(&["job", "logs", &done]).await, "kept", "node {node}");
    }
    // The agent reconnects by itself, and new jobs run.
    cluster.cli().run(&["job", "run", "--", "true"]).await.expect(0);
}

#[tokio::test]
async fn leadership_is_handed_over_without_an_outage() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let new = (old + 1) % 3;
    let submitters = Submitters::start(&cluster, 3);
    submitters.wait_for(20).await;
    cluster.lead(new).await;
    submitters.wait_for(20).await;
    let field = submitters.stop().await;
    let ended_badly = [Kind::Fail, Kind::Info].map(|kind| field.history().keys("submit", kind).len());
    assert_eq!(ended_badly, [0, 0]);
}

/// Writes one job a line to the pipe that `job submit --each` reads, until it is told to stop.
fn write_jobs(pipe: &Path, stop: &AtomicBool) -> String {
    let mut pipe = std::fs::OpenOptions::new().write(true).open(pipe).expect("the command reads the pipe");
    let mut all = String::new();
    for number in 0.. {
        let line = format!(
            "{{\"idempotency_key\": \"{number}\", \"name\": \"job {number}\", \"command\": {{\"shell\": {{\"cmd\": \"true\"}}}}}}\n"
        );
        pipe.write_all(line.as_bytes()).expect("the command reads to the end");
        all += &line;
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    all
}

#[tokio::test]
async fn a_stream_of_submissions_survives_the_leader_and_creates_no_job_twice() {
    let mut cluster = Cluster::start(3).await;
    let pipe = cluster.dir().join("jobs");
    mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writing = tokio::task::spawn_blocking({
        let (pipe, stop) = (pipe.clone(), stop.clone());
        move || write_jobs(&pipe, &stop)
    });
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut servers = cluster.addresses();
    servers.rotate_left(follower);
    let cli = cluster.cli().at(servers.iter().map(ToString::to_string)).request_timeout(WAIT_TIMEOUT);
    let submit = ["job", "submit", "--each", pipe.to_str().unwrap(), "--output", "quiet"];
    let mut command = cli.spawn("submit", &submit);
    let printed = || command.stdout().iter().filter(|byte| **byte == b'\n').count();
    wait::until_true("some jobs are submitted", WAIT_TIMEOUT, || async { printed() > 1_000 }).await;
    cluster.nodes[leader].kill();
    let before = printed();
    wait::until_true("more jobs are submitted than were in flight", WAIT_TIMEOUT, || async {
        printed() > before + 2_000
    })
    .await;
    stop.store(true, Ordering::Relaxed);
    let lines = writing.await.unwrap();
    let status = command.exit(WAIT_TIMEOUT).await;
    assert!(status.success(), "{}", command.stderr_text());

    let ids = command.stdout_text();
    let submitted: Vec<_> = ids.lines().collect();
    assert_eq!(submitted.len(), lines.lines().count());
    let mut listed = Vec::new();
    let client = cluster.client(follower);
    let mut request = ListJobsRequest { limit: 5_000, ..ListJobsRequest::default() };
    loop {
        let page = client.jobs().list_jobs(request.clone()).await.unwrap().into_inner();
        listed.extend(page.jobs.into_iter().map(|job| (job.name, job.id)));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    let expected = submitted.iter().enumerate().map(|(number, id)| (format!("job {number}"), (*id).to_owned()));
    let (mut expected, mut found) = (expected.collect::<Vec<_>>(), listed);
    expected.sort();
    found.sort();
    assert!(expected == found, "{} jobs instead of {}", found.len(), expected.len());

    // Submitting the same file again returns the same jobs.
    let file = cluster.dir().join("jobs.jsonl");
    std::fs::write(&file, lines).unwrap();
    let again = cli.run(&["job", "submit", "--each", file.to_str().unwrap(), "--output", "quiet"]).await;
    assert_eq!(again.expect(0).text(), ids.trim());
}
