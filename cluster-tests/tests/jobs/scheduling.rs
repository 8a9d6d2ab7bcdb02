//! Scheduling as users see it: constraints, weights, and the reasons why a job waits.

use std::time::{Duration, Instant};

use cluster_tests::{Cluster, wait};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks until the answer is as wanted, because heartbeats and streams take their time.
async fn explained(cluster: &Cluster, node: usize, job: &str, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let found = std::cell::RefCell::new(Value::Null);
    wait::until_true(what, WAIT_TIMEOUT, || async {
        let answer = cluster.cli_at(node).json(&["job", "explain", job]).await;
        let fits = wanted(&answer);
        *found.borrow_mut() = answer;
        fits
    })
    .await;
    found.into_inner()
}

#[tokio::test]
async fn every_node_says_why_a_job_waits_and_where_it_runs() {
    let mut cluster = Cluster::start(3).await;
    let job = cluster.submit(&["--constraint", "label.zone in a,b", "--cpu", "0.5"], &["sleep", "300"]).await;
    for node in 0..3 {
        let answer =
            explained(&cluster, node, &job, "the leader explains the job", |answer| answer["heard"] == true).await;
        assert_eq!((&answer["standing"], &answer["blocker"]), (&"pending".into(), &"no_worker".into()), "{answer}");
        assert_eq!((&answer["ahead"], &answer["start"]["kind"]), (&0.into(), &"unknown".into()), "{answer}");
    }

    cluster.agent(&[0], &["--label", "zone=c"]).await;
    let answer =
        explained(&cluster, 1, &job, "the explanation names the worker", |answer| answer["blocker"] == "none_suits")
            .await;
    let verdict = &answer["workers"][0];
    assert_eq!((&verdict["verdict"], &verdict["constraint"]["actual"]), (&"constraint".into(), &"c".into()));

    cluster.agent(&[1], &["--label", "zone=b"]).await;
    cluster.wait_state(&job, "Running").await;
    for node in 0..3 {
        let answer = cluster.cli_at(node).json(&["job", "explain", &job]).await;
        assert_eq!(answer["standing"], "running");
        assert_eq!(answer["attempt"]["choice"]["candidates"], 1, "{answer}");
    }
    let shown = cluster.cli().ok(&["job", "explain", &job]).await;
    assert!(shown.contains("the best of 1 suitable workers"), "{shown}");
    cluster.cli().ok(&["job", "cancel", &job]).await;
    explained(&cluster, 2, &job, "the job has ended", |answer| answer["reason"]["kind"] == "cancelled").await;
    cluster.cli().run(&["job", "explain", "nosuchjob"]).await.expect(1);
}

#[tokio::test]
async fn a_job_waits_for_the_worker_that_has_its_program_and_a_mistyped_one_fails() {
    let mut cluster = Cluster::one().await;
    let tools = cluster.dir().join("tools");
    std::fs::create_dir(&tools).unwrap();
    std::os::unix::fs::symlink("/bin/sh", tools.join("rare-tool")).unwrap();
    let token = cluster.token("agent").await;
    let able = cluster.prepare_agent(&uuid::Uuid::now_v7().to_string(), &[0], &["--token", &token, "--capacity", "1"]);
    cluster.agents[able].env.push(("PATH".into(), format!("{}:/usr/bin:/bin", tools.display())));
    cluster.start_agent(able).await;
    let busy = cluster.submit(&[], &["sleep", "300"]).await;
    cluster.wait_state(&busy, "Running").await;
    cluster.agent(&[0], &["--capacity", "1"]).await;

    let array = cluster.submit(&["--array", "1-4"], &["rare-tool", "-c", "true"]).await;
    let declines = |answer: &Value| answer["workers"].to_string().contains("declines");
    explained(&cluster, 0, &array, "the explanation names the unfit worker", declines).await;
    let mistyped = cluster.cli().run(&["job", "run", "--", "rare-toll"]).await.expect(127);
    assert!(mistyped.stderr.contains("rare-toll: command not found"), "{}", mistyped.stderr);

    cluster.cli().ok(&["job", "cancel", &busy]).await;
    cluster.cli().ok(&["job", "wait", &array, "--timeout", "1m"]).await;
}

#[tokio::test]
async fn the_weights_decide_and_only_administrators_change_them() {
    let mut cluster = Cluster::one().await;
    for zone in ["zone=a", "zone=b"] {
        cluster.agent(&[0], &["--label", zone, "--capacity", "4"]).await;
    }
    let cli = cluster.cli();
    cli.ok(&["scheduler", "set", "--backfill", "timeouts", "--half-life", "7d"]).await;
    let weights = cli.json(&["scheduler", "set", "--bin-packing", "0", "--load", "0", "--spread", "500"]).await;
    assert_eq!(weights, cli.json(&["scheduler", "get"]).await);
    assert_eq!((&weights["weights"]["spread"], &weights["weights"]["affinity"]), (&500.into(), &200.into()));
    assert_eq!((&weights["backfill"], &weights["half_life_ms"]), (&"timeouts".into(), &604_800_000.into()));
    cli.run(&["scheduler", "set", "--spread", "1001"]).await.expect(2);
    cli.run(&["scheduler", "set"]).await.expect(2);

    let mut workers = Vec::new();
    for _ in 0..2 {
        let job = cluster.submit(&[], &["sleep", "300"]).await;
        workers.push(cluster.wait_state(&job, "Running").await["worker_id"].clone());
    }
    assert_ne!(workers[0], workers[1], "the jobs run on different workers");
    // A preference outweighs the small load of the worker.
    let preferred = cluster.submit(&["--prefer", "label.zone=b:10"], &["true"]).await;
    let preferred = cluster.wait_state(&preferred, "Succeeded").await;
    let zone = cluster.wait_worker(preferred["worker_id"].as_str().unwrap_or_default(), |_| true).await;
    assert_eq!(zone["labels"]["zone"], "b");
}

#[tokio::test]
async fn preferences_apply_with_short_leases_and_do_not_wait_for_silent_workers() {
    let mut cluster = Cluster::start(3).await;
    let mut agents = Vec::new();
    for (gateway, zone) in [(0, "zone=a"), (1, "zone=b")] {
        agents.push(cluster.agent(&[gateway], &["--label", zone, "--capacity", "2"]).await);
    }
    let [other, preferred] = [0, 1].map(|at| cluster.agents[agents[at]].worker.clone());
    // This job keeps the heartbeats of its worker frequent. The other worker sends a heartbeat every three seconds,
    // which is more than a third of this lease.
    cluster.submit(&["--lost-after", "5s", "--constraint", "label.zone=a"], &["sleep", "300"]).await;
    let options = ["--lost-after", "5s", "--prefer", "label.zone=b:10"];
    let dry_run = [&["job", "submit", "--dry-run", "--output", "json"], &options[..], &["--", "true"]].concat();
    let would_wait = || async {
        let answer: Value = serde_json::from_str(&cluster.cli().ok(&dry_run).await).unwrap();
        answer["blocker"] == "awaits_better"
    };
    for _ in 0..6 {
        wait::until_true("the heartbeat of the better worker is too old", WAIT_TIMEOUT, would_wait).await;
        let begun = Instant::now();
        let job = cluster.submit(&options, &["true"]).await;
        let job = cluster.wait_state(&job, "Succeeded").await;
        // The preferred worker has half a second to answer. A very busy machine may need longer.
        let waited = begun.elapsed() >= Duration::from_millis(500);
        assert!(job["worker_id"] == preferred.as_str() || waited, "{job}");
    }

    // If the preferred worker is gone, the leader asks it and waits in vain.
    let frozen = cluster.agents[agents[1]].pid().expect("it runs");
    kill(frozen, Signal::SIGSTOP).unwrap();
    wait::until_true("the heartbeat of the better worker is too old", WAIT_TIMEOUT, would_wait).await;
    for _ in 0..3 {
        let term = cluster.wait_status(0).await["term"].clone();
        let job = cluster.submit(&options, &["true"]).await;
        let job = cluster.wait_state(&job, "Succeeded").await;
        assert_eq!((&job["worker_id"], &job["attempt"]), (&other.as_str().into(), &1.into()), "{job}");
        // A newly elected leader does not know yet that the worker does not answer.
        assert!(
            !would_wait().await || cluster.wait_status(0).await["term"] != term,
            "the leader does not wait for the worker again"
        );
    }

    kill(frozen, Signal::SIGCONT).unwrap();
    let preferred_again = || async {
        let job = cluster.submit(&options, &["true"]).await;
        cluster.wait_state(&job, "Succeeded").await["worker_id"] == preferred.as_str()
    };
    wait::until_true("the worker is preferred again", WAIT_TIMEOUT, preferred_again).await;
}

#[tokio::test]
async fn a_higher_priority_takes_the_room_of_a_job_that_allows_it() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "1"]).await;
    let dir = tempfile::tempdir().unwrap_or_else(|error| panic!("{error}"));
    // A running attempt holds this directory, so a second one at the same time would fail.
    let lock = dir.path().join("running");
    let script =
        format!("trap 'rmdir {0}; exit 3' TERM; mkdir {0} || exit 9; echo up; sleep 300 & wait", lock.display());
    let victim = cluster.submit(&["--preemptible", "--retry-preemption", "1"], &["bash", "-c", &script]).await;
    cluster.wait_state(&victim, "Running").await;
    wait::until_true("the job handles SIGTERM", WAIT_TIMEOUT, || async { lock.exists() }).await;

    let brief = format!("mkdir {0} || exit 9; sleep 1; rmdir {0}", lock.display());
    let urgent = cluster.submit(&["--priority", "1"], &["bash", "-c", &brief]).await;
    let urgent = cluster.wait_state(&urgent, "Succeeded").await;
    assert_eq!(urgent["attempt"], 1, "{urgent}");
    let job =
        cluster.wait_job(&victim, "the job runs again", |job| job["state"] == "Running" && job["attempt"] == 2).await;
    let first = &job["attempts"][0];
    assert_eq!((&first["taken_back"], &first["preempted_for"]), (&"preempted".into(), &urgent["id"]), "{first}");
    let events = cluster.cli_at(2).ok(&["events", "--kind", "job_preempted", "--output", "json"]).await;
    let event: Value = serde_json::from_str(&events).unwrap();
    assert_eq!(
        (&event["job_id"], &event["for_job_id"]),
        (&victim.as_str().into(), &urgent["id"]),
        "one event: {events}"
    );
    assert_eq!((&event["attempt"], &event["worker_id"]), (&1.into(), &first["worker_id"]));
    assert_eq!(first["reason"]["kind"], "taken_back");
    assert_eq!((&first["reason"]["cause"], &first["reason"]["exit_code"]), (&"preempted".into(), &3.into()), "{first}");
    assert_eq!((&first["next"]["kind"], &first["next"]["budget"]), (&"retry".into(), &"preemption".into()));
    assert_eq!(job["retries_used"]["preemption"], 1);

    // The job has used up its retries for preemption, so it is not preempted again.
    let next = cluster.submit(&["--priority", "1"], &["true"]).await;
    let answer = explained(&cluster, 1, &next, "it waits", |answer| answer["blocker"] == "no_room").await;
    assert_eq!(answer["workers"][0]["held_by"][0].as_str(), Some(victim.as_str()), "{answer}");
    cluster.cli().run(&["job", "wait", &next, &victim, "--timeout", "300ms"]).await.expect(124);
    cluster.cli().ok(&["job", "cancel", &victim]).await;
    cluster.cli().run(&["job", "wait", &next, &victim, "--timeout", "1m"]).await.expect(130);
}

#[tokio::test]
async fn each_attempt_is_explained_and_a_failed_job_can_be_retried_as_a_new_job() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let options = ["--name", "flaky", "--retry-failure", "1", "--retry-exit-codes", "5", "--retry-backoff", "50ms"];
    let job = cluster.submit(&options, &["bash", "-c", "exit 5"]).await;
    cluster.cli().run(&["job", "wait", &job, "--timeout", "1m"]).await.expect(5);
    let told = cluster.job(&job).await;
    let next =
        |at: usize| (told["attempts"][at]["next"]["kind"].clone(), told["attempts"][at]["next"]["budget"].clone());
    assert_eq!(next(0), ("retry".into(), "failure".into()), "{told}");
    assert_eq!(next(1), ("spent".into(), "failure".into()), "{told}");
    assert!(told["attempts"][0]["next"]["not_before"].is_string() && told["attempts"][0]["ended_by"] == "result");
    let shown = cluster.cli().ok(&["job", "get", &job]).await;
    assert!(shown.contains("retry (failure), not before") && shown.contains("no retries left (failure)"), "{shown}");

    let again = cluster.cli_at(1).json(&["job", "retry", "flaky"]).await;
    assert_eq!(again["retry_of"].as_str(), Some(job.as_str()));
    let id = again["id"].as_str().unwrap_or_default();
    cluster.cli().run(&["job", "wait", id, "--timeout", "1m"]).await.expect(5);
    assert_eq!(cluster.job(id).await["retry_of"].as_str(), Some(job.as_str()));
    assert_eq!(cluster.job(&job).await["state"], "Failed", "the retry does not change the first job");

    let done = cluster.submit(&[], &["true"]).await;
    cluster.wait_state(&done, "Succeeded").await;
    cluster.cli().run(&["job", "retry", &done]).await.expect(1);

    let missing = cluster.submit(&[], &["/no/such/command"]).await;
    cluster.cli().run(&["job", "wait", &missing, "--timeout", "1m"]).await.expect(127);
    let shown = cluster.cli().ok(&["job", "get", &missing]).await;
    assert!(shown.contains("command not found"), "{shown}");
    let text = cluster.submit(&[], &["/etc/passwd"]).await;
    cluster.cli().run(&["job", "wait", &text, "--timeout", "1m"]).await.expect(126);
    let reason = cluster.job(&text).await["reason"].clone();
    assert_eq!((&reason["kind"], &reason["cause"]), (&"could_not_start".into(), &"not_permitted".into()), "{reason}");
    let signal = cluster.submit(&[], &["bash", "-c", "kill -USR1 $$"]).await;
    cluster.cli().run(&["job", "wait", &signal, "--timeout", "1m"]).await.expect(128 + 10);
}

#[tokio::test]
async fn a_dry_run_checks_and_shows_and_submits_nothing() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[0], &["--capacity", "1", "--label", "zone=a"]).await;
    let worker = cluster.agents[agent].worker.clone();
    let cli = cluster.cli();
    let args = ["job", "submit", "-f", "-", "--dry-run", "--output", "json"];
    let dry_run = async |file: &str| cli.run_with_input(&args, Some(file)).await;
    let fits =
        "name: x\ncommand: {shell: {cmd: 'true'}}\nconstraints: [{attribute: label.zone, operator: '=', value: a}]\n";
    let worker = Value::from(worker);
    wait::until_true("the leader has a heartbeat of the worker", WAIT_TIMEOUT, async || {
        let answer: Value = serde_json::from_slice(&dry_run(fits).await.expect(0).stdout).unwrap();
        assert_eq!(answer["standing"], "not_submitted", "{answer}");
        answer["chosen_worker_id"] == worker
    })
    .await;
    let nowhere = fits.replace("value: a", "value: b");
    let answer: Value = serde_json::from_slice(&dry_run(&nowhere).await.expect(0).stdout).unwrap();
    assert_eq!(answer["blocker"], "none_suits", "{answer}");
    // Only the server can know this.
    let secret = format!("{fits}secrets: [{{name: nothing}}]\n");
    let output = dry_run(&secret).await.expect(2);
    assert!(output.stderr.contains("secrets[0].name: expected the name of a secret"), "{}", output.stderr);
    let output = dry_run("command: {shell: {cmd: ''}}\n").await.expect(2);
    assert!(output.stderr.contains("command.shell.cmd"), "{}", output.stderr);
    assert_eq!(cli.json(&["job", "list"]).await, Value::Array(Vec::new()));
}

#[tokio::test]
async fn every_node_shows_what_blocks_the_queue() {
    let mut cluster = Cluster::start(3).await;
    cluster.submit(&["--name", "first"], &["true"]).await;
    let answer = cluster.cli_at(1).json(&["queue"]).await;
    assert_eq!((&answer["pending"], &answer["blocked"][0]["blocker"]), (&1.into(), &"no_worker".into()), "{answer}");
    assert_eq!(answer["classes"][0]["first_name"], "first");
    cluster.agent(&[0], &["--capacity", "1"]).await;
    let queue = async |node: usize| cluster.cli_at(node).json(&["queue"]).await;
    wait::until_true("it is done", WAIT_TIMEOUT, async || queue(0).await["pending"] == 0).await;

    let holder = cluster.submit(&["--timeout", "10m"], &["sleep", "300"]).await;
    cluster.wait_state(&holder, "Running").await;
    for options in [&["--gpu", "1"][..], &["--gpu", "1", "--priority", "-2"], &["--constraint", "label.zone = x"], &[]]
    {
        cluster.submit(options, &["true"]).await;
    }
    for node in 0..3 {
        // During an election, a node answers without what only the leader knows.
        let answer = wait::until("the leader is heard", WAIT_TIMEOUT, || async {
            Some(queue(node).await).filter(|answer| answer["heard"] == true)
        })
        .await;
        let blocked = answer["blocked"].as_array().unwrap();
        let blocked: Vec<_> = blocked.iter().map(|one| (one["blocker"].as_str().unwrap(), &one["jobs"])).collect();
        let (one, two) = (Value::from(1), Value::from(2));
        assert_eq!(blocked, [("none_suits", &one), ("too_small", &two), ("no_room", &one)], "{answer}");
        assert_eq!((&answer["running"], &answer["used"]["slots"]), (&one, &one));
        assert_eq!((&answer["classes"][0]["lowest_priority"], &answer["classes"][0]["jobs"]), (&(-2).into(), &two));
        assert!(answer["oldest_submitted_at"].is_string());
    }
    let text = cluster.cli().ok(&["queue"]).await;
    assert!(
        text.contains("the workers that meet its constraints are too small") && text.contains("1 of 1 slots"),
        "{text}"
    );
    assert_eq!(cluster.cli().ok(&["queue", "--stale", "--output", "quiet"]).await.trim(), "4");
}
