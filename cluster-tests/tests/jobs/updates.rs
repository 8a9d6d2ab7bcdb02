//! `job update` on a running job, and the notes about a restart.

use std::time::{Duration, Instant};

use cluster_tests::{Cluster, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
#[ignore = "needs root"]
async fn a_user_extends_a_job_through_a_follower_unless_its_worker_is_reserved() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let follower = (cluster.leader().await + 1) % 3;
    let user = cluster.cli_at(follower).with_identity(cluster.dir().join("ana"));
    user.ok(&["enroll", &cluster.addresses()[follower], "--token", &cluster.token("user").await]).await;

    let submitted_at = Instant::now();
    let job = user.ok(&["job", "submit", "--timeout", "1h", "--output", "quiet", "--", "sleep", "600"]).await;
    cluster.wait_state(&job, "Running").await;
    user.ok(&["job", "update", &job, "--timeout", "2h"]).await;

    let waiting = cluster.submit(&["--exclusive"], &["true"]).await;
    let refused = user.run(&["job", "update", &job, "--timeout", "3h"]).await;
    assert!(refused.stderr.contains(&format!("job {waiting} has reserved")), "{}", refused.stderr);
    cluster.cli().ok(&["job", "update", &job, "--timeout", "3h"]).await;

    let shorter = format!("{}s", submitted_at.elapsed().as_secs() + 10);
    user.ok(&["job", "update", &job, "--timeout", &shorter]).await;
    assert_eq!(cluster.wait_state(&job, "Timeout").await["reason"]["deadline"], "timeout");
}

#[tokio::test]
async fn the_update_of_an_array_counts_the_tasks_that_keep_their_timeout() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    let array = cluster.submit(&["--array", "1-2", "--max-parallel", "1", "--timeout", "1h"], &["sleep", "600"]).await;
    cluster.wait_state(&array, "Running").await;

    let first = cli.run(&["job", "update", &array, "--timeout", "2h"]).await;
    assert!(first.stderr.contains("1 started task keeps its old values"), "{}", first.stderr);

    cli.ok(&["job", "update", &array, "--task", "1", "--timeout", "2h"]).await;
    let second = cli.run(&["job", "update", &array, "--timeout", "2h"]).await;
    assert!(!second.stderr.contains("old values"), "{}", second.stderr);
}

#[tokio::test]
async fn whoever_follows_a_job_is_told_that_it_starts_again() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    let run = cli.spawn("run", &["job", "run", "--name", "train", "--", "sh", "-c", "echo up; exec sleep 600"]);
    wait::until_true("the job runs", WAIT_TIMEOUT, async || run.stdout_text().contains("up")).await;
    let job = cluster.wait_state("train", "Running").await;
    let forward = cli.spawn("forward", &["job", "forward", "train", "0:8888"]);
    wait::until_true("it listens", WAIT_TIMEOUT, async || forward.stdout_text().ends_with('\n')).await;

    cluster.agent(&[0], &[]).await;
    cli.ok(&["worker", "drain", job["worker_id"].as_str().unwrap(), "--requeue"]).await;
    for (command, note) in [(&run, "the job starts again"), (&forward, "attempt 2 has started")] {
        wait::until_true(note, WAIT_TIMEOUT, async || command.stderr_text().contains(note)).await;
    }
    cli.ok(&["job", "cancel", "train"]).await;
}
