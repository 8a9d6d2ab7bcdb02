//! The command `events`.

use std::{process::Stdio, time::Duration};

use cluster_tests::{Cluster, wait};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    time::timeout,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test]
async fn the_events_command_filters_and_follows() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    let cli = cluster.cli();
    let follower = cli.spawn("events", &["events", "-f", "--since", "now", "--kind", "worker_drained"]);
    let job = cluster.submit(&["--name", "one"], &["bash", "-c", "exit 3"]).await;
    cluster.wait_state(&job, "Failed").await;

    let events =
        |text: String| -> Vec<Value> { text.lines().map(|line| serde_json::from_str(line).unwrap()).collect() };
    let of_job = events(cli.ok(&["events", "--job", "one", "--output", "json"]).await);
    let kinds: Vec<_> = of_job.iter().map(|event| event["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["job_submitted", "job_scheduled", "job_started", "job_ended"]);
    assert_eq!((&of_job[3]["state"], &of_job[3]["reason"]["exit_code"]), (&"Failed".into(), &3.into()));
    assert_eq!(of_job[3]["worker_id"], worker.as_str());
    assert!(of_job[0]["by"].as_str().unwrap().starts_with("admin/"), "{}", of_job[0]);
    let since = of_job[2]["position"].as_str().unwrap();
    let rest = cli.ok(&["events", "--since", since, "--job", &job, "--output", "quiet"]).await;
    assert_eq!(rest, of_job[3]["position"].as_str().unwrap());

    // The events say who drained the worker, who was let in, and with which token.
    wait::until_true("the follower has begun", WAIT_TIMEOUT, || async {
        cli.run(&["worker", "drain", &worker]).await.expect(0);
        cli.run(&["worker", "undrain", &worker]).await.expect(0);
        follower.stdout_text().contains("worker_drained")
    })
    .await;
    let of_worker = events(cli.ok(&["events", "--worker", &worker, "--kind", "worker", "--output", "json"]).await);
    let drained = of_worker
        .iter()
        .find(|event| event["kind"] == "worker_undrained")
        .expect("there is an event about the end of the drain");
    assert!(drained["by"].as_str().unwrap().starts_with("admin/"));
    let used = events(cli.ok(&["events", "--kind", "token_used", "--output", "json"]).await);
    assert!(used.iter().any(|event| event["issued"] == format!("agent/{worker}").as_str()), "{used:?}");

    cli.run(&["events", "--kind", "nonsense"]).await.expect(2);
    cli.run(&["events", "--since", "soon"]).await.expect(2);
    let ahead = cli.run(&["events", "-f", "--since", "99999999"]).await.expect(2);
    assert!(ahead.stderr.contains("since: expected a position of this log, whose newest entry is"), "{}", ahead.stderr);
    cli.run(&["events", "--job", "no-such-job"]).await.expect(1);
}

#[tokio::test]
async fn commands_that_follow_end_when_their_reader_closes_the_pipe() {
    let mut cluster = Cluster::one().await;
    ends_with_its_reader(&cluster, &["events", "-f"], "cluster_initialised").await;
    cluster.agent(&[0], &[]).await;
    let job = cluster.submit(&[], &["bash", "-c", "echo first; sleep 300"]).await;
    ends_with_its_reader(&cluster, &["job", "logs", "-f", &job], "first").await;
}

async fn ends_with_its_reader(cluster: &Cluster, args: &[&str], expected: &str) {
    let mut command = tokio::process::Command::from(cluster.cli().command(args));
    let mut following = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("the binary is built");
    // Close the pipe after the first line, as `head -1` does. No further event comes that the command could fail to
    // write.
    let mut output = BufReader::new(following.stdout.take().expect("it is piped")).lines();
    let first = timeout(WAIT_TIMEOUT, output.next_line())
        .await
        .expect("the command prints a line")
        .expect("the output can be read");
    assert!(first.is_some_and(|line| line.contains(expected)));
    drop(output);
    let status = timeout(WAIT_TIMEOUT, following.wait()).await.expect("it ends").expect("a child can be waited for");
    assert!(status.success(), "{status}");
}
