//! Without a majority, writes and reads fail quickly with a clear error.

use std::time::Duration;

use cluster_tests::{Cluster, cli as shell, timing, wait};
use futures::future::join_all;
use nix::sys::signal::Signal;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after its deadline a command may exit.
const EXIT_MARGIN: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_lone_node_answers_with_a_clear_error_inside_the_deadline() {
    let mut cluster = Cluster::start(3).await;
    let kept = cluster.submit(&[], &["true"]).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();

    // The status is right at once: earlier messages from the dead nodes do not count as a sign of life.
    let status = cluster.cli_at(0).json(&["cluster", "status"]).await;
    for node in status["nodes"].as_array().unwrap() {
        let own = node["address"] == cluster.nodes[0].address.to_string();
        assert_eq!((&node["healthy"], node["heard_ms_ago"].is_u64()), (&own.into(), true), "{status}");
    }
    let cli = cluster.cli_at(0).request_timeout(REQUEST_TIMEOUT);
    // Until the leader notices the loss, it may append an entry that it cannot commit. Then the outcome is unknown, and
    // the error says so.
    let first = cli.run(&["job", "submit", "--name", "first", "--", "true"]).await;
    assert!([69, 75].contains(&first.code), "exit code {}: {}", first.code, first.stderr);
    timing::within("a command without a quorum", first.took, REQUEST_TIMEOUT + EXIT_MARGIN);
    wait::until_true("status sees no leader", WAIT_TIMEOUT, || async {
        cluster.status(0).await.is_some_and(|status| status["leader"].is_null())
    })
    .await;

    let refused = async |args: &[&str]| {
        let output = cli.run(args).await.expect(69);
        assert!(output.stderr.contains("no quorum"), "{args:?}: {}", output.stderr);
        timing::within("a command without a quorum", output.took, REQUEST_TIMEOUT + EXIT_MARGIN);
        assert!(output.stdout.is_empty(), "{args:?} showed {:?}", output.text());
    };
    join_all(
        [&["job", "submit", "--", "true"][..], &["job", "list"], &["job", "get", &kept], &["job", "cancel", &kept]]
            .into_iter()
            .map(&refused),
    )
    .await;

    let output = cli.run(&["job", "list", "--output", "json"]).await.expect(69);
    let failure: serde_json::Value = serde_json::from_str(&output.stderr).expect("one object");
    assert_eq!((&failure["code"], &failure["field"]), (&"no_quorum".into(), &serde_json::Value::Null), "{failure}");

    // Commands that wait continue through an outage, but only until their own deadline, and then say why.
    let output = cluster.cli_at(0).run(&["job", "wait", &kept, "--timeout", "10s"]).await.expect(124);
    assert!(output.stderr.contains("does not answer") && output.stderr.contains("no quorum"), "{}", output.stderr);
    timing::within("a command without a quorum", output.took, REQUEST_TIMEOUT + EXIT_MARGIN);

    // The status comes from the node alone, and says so.
    let output = cluster.cli_at(0).run(&["cluster", "status"]).await.expect(0);
    let said = format!("{}{}", output.text(), output.stderr);
    assert!(said.contains("quorum"), "{said}");

    cluster.nodes[1].restart().await;
    wait::until_true("the majority writes again", WAIT_TIMEOUT, || async {
        cluster.cli_at(0).run(&["job", "submit", "--", "true"]).await.code == 0
    })
    .await;
    // A refused job was not submitted. A job with an unknown outcome may have been.
    let listed = cluster.cli_at(0).json(&["job", "list"]).await;
    let others = listed.as_array().unwrap().iter().filter(|job| job["name"] != "first").count();
    assert_eq!(others, 2, "{listed}");
}

#[tokio::test]
async fn run_is_ready_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    cluster.nodes[2].restart().await;
    let cli = cluster.cli_at(2).request_timeout(Duration::from_secs(1));
    cli.run(&["job", "list"]).await.expect(69);
    let status = cluster.wait_status(2).await;
    assert!(status["leader"].is_null(), "{status}");
}

#[tokio::test]
async fn a_frozen_leader_is_replaced_and_follows_when_it_wakes() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    cluster.nodes[old].freeze();
    let new = cluster.leader_other_than(Some(old)).await;
    let job = cluster.cli_at(new).ok(&["job", "submit", "--output", "quiet", "--", "true"]).await;
    cluster.nodes[old].thaw();
    // The first answer after the leader continues is linearizable: it contains the job that was accepted in the
    // meantime.
    let output = cluster.cli_at(old).run(&["job", "get", &job, "--output", "quiet"]).await.expect(0);
    assert_eq!(output.text(), job);
    cluster.wait_healthy(3).await;
}

#[tokio::test]
async fn an_unreachable_cluster_has_the_exit_code_of_a_missing_quorum() {
    let mut cluster = Cluster::one().await;
    let timeout = Duration::from_secs(2);
    let cli = cluster.cli().request_timeout(timeout);
    cluster.nodes[0].process().signal(Signal::SIGTERM);
    assert!(cluster.nodes[0].process().exit(WAIT_TIMEOUT).await.success());
    for args in [&["job", "list"][..], &["cluster", "status"], &["token", "list"]] {
        let output = cli.run(args).await.expect(69);
        timing::within("a command without a node", output.took, timeout + EXIT_MARGIN);
    }
}

#[tokio::test]
async fn commands_that_wait_continue_after_an_outage() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let job = cluster.submit(&[], &["bash", "-c", "echo said; exit 3"]).await;
    cluster.wait_state(&job, "Failed").await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();

    let cli = cluster.cli_at(0).request_timeout(Duration::from_secs(1));
    let mut waiting = [
        cli.spawn("wait", &["job", "wait", &job]),
        cli.spawn("follow", &["job", "logs", "-f", &job]),
        cli.spawn("unknown", &["job", "wait", "no-such-job"]),
    ];
    for process in &waiting {
        wait::until_true("the command says that it tries again", WAIT_TIMEOUT, || async {
            process.stderr_text().contains("trying again")
        })
        .await;
    }
    // The outage lasts much longer than the commands' request timeout: a command with twice that timeout gets no answer
    // either.
    let patient = cluster.cli_at(0).request_timeout(Duration::from_secs(2));
    let asked = patient.run(&["job", "list"]).await.expect(69);
    assert!(asked.took >= Duration::from_secs(1), "took {:?}", asked.took);
    cluster.nodes[1].restart().await;
    for (process, code) in waiting.iter_mut().zip([3, 3, 1]) {
        let status = process.exit(WAIT_TIMEOUT).await;
        assert_eq!(shell::exit_code(status), code, "{}", process.stderr_text());
        assert_eq!(process.stderr_text().matches("trying again").count(), 1, "{}", process.stderr_text());
    }
    assert_eq!(waiting[1].stdout_text(), "said\n");
}
