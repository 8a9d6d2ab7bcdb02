//! The outputs and the checkpoint of an attempt survive a drain.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts two workers and the job `work`.
async fn cluster_with_job(flags: &[&str], script: &str) -> Cluster {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &[]).await;
    cluster.agent(&[0], &[]).await;
    cluster.cli().ok(&[&["job", "submit", "--name", "work"], flags, &["--", "sh", "-c", script]].concat()).await;
    cluster
}

async fn wait_for_line(cluster: &Cluster, line: &str) {
    let is_logged = || async { cluster.cli().run(&["job", "logs", "work"]).await.text().contains(line) };
    wait::until_true(line, WAIT_TIMEOUT, is_logged).await;
}

async fn drain(cluster: &Cluster) {
    let job = cluster.cli().json(&["job", "get", "work"]).await;
    cluster.cli().ok(&["worker", "drain", job["worker_id"].as_str().unwrap(), "--requeue"]).await;
}

#[tokio::test]
async fn each_attempt_returns_its_outputs() {
    let script = "echo $HODEI_ATTEMPT >n; echo wrote $HODEI_ATTEMPT; exec sleep 300";
    let cluster = cluster_with_job(&["--output-file", "n"], script).await;
    let download = async |flags: &[&str], code, attempt: &str| {
        let output = cluster.cli().run(&[&["job", "download", "work"], flags].concat()).await.expect(code);
        assert_eq!(fs::read_to_string(cluster.dir().join("n")).unwrap().trim(), attempt);
        output.stderr
    };

    wait_for_line(&cluster, "wrote 1").await;
    drain(&cluster).await;
    wait_for_line(&cluster, "wrote 2").await;
    assert!(download(&[], 1, "1").await.contains("files of attempt 1"));

    cluster.cli().ok(&["job", "cancel", "work"]).await;
    assert!(download(&[], 0, "2").await.contains("files of attempt 2"));
    download(&["--attempt", "1"], 0, "1").await;
}

#[tokio::test]
async fn a_job_that_is_killed_while_it_saves_resumes_from_its_complete_checkpoint() {
    let script = r#"
        if [ -e ckpt/model ]; then echo "found $(cat ckpt/model)"; exit 1; fi
        echo whole >ckpt/model
        until [ -e go ]; do sleep 0.1; done
        trap "" TERM; exec 3>ckpt/model; echo half >&3; echo writing half; sleep 300"#;
    let cluster = cluster_with_job(&["--checkpoint", "ckpt", "--grace-period", "1s"], script).await;
    let cli = cluster.cli();

    let is_saved = || async { cli.run(&["job", "download", "work", "--checkpoint"]).await.code == 0 };
    wait::until_true("a checkpoint is saved", WAIT_TIMEOUT, is_saved).await;
    assert_eq!(fs::read_to_string(cluster.dir().join("ckpt/model")).unwrap(), "whole\n");
    assert!(cli.ok(&["job", "get", "work"]).await.contains("ckpt, saved "));

    cli.ok(&["job", "exec", "work", "--", "touch", "go"]).await;
    wait_for_line(&cluster, "writing half").await;
    drain(&cluster).await;
    wait_for_line(&cluster, "found whole").await;
    cli.run(&["job", "wait", "work"]).await.expect(1);

    cli.run(&["job", "retry", "work", "--resume", "previous"]).await.expect(2);
    cli.ok(&["job", "retry", "work"]).await;
    wait_for_line(&cluster, "found whole").await;
}

#[tokio::test]
async fn what_a_crash_leaves_in_several_directories_is_used_only_on_request() {
    let script = r#"echo "found [$(cat a/model b/log | xargs)]"; echo 1 >a/model; echo 2 >b/log; kill -SEGV $$"#;
    let cluster = cluster_with_job(&["--checkpoint", "a", "--checkpoint", "b"], script).await;
    let cli = cluster.cli();
    cli.run(&["job", "wait", "work"]).await.expect(139);
    assert!(cli.ok(&["job", "get", "work"]).await.contains("a and b, not saved; an unconfirmed one"));

    assert!(cli.run(&["job", "download", "work", "--checkpoint"]).await.stderr.contains("--checkpoint=unconfirmed"));
    cli.ok(&["job", "download", "work", "--checkpoint=unconfirmed"]).await;
    assert_eq!(fs::read_to_string(cluster.dir().join("b/log")).unwrap(), "2\n");

    cli.ok(&["job", "retry", "work", "--resume", "unconfirmed"]).await;
    wait_for_line(&cluster, "found [1 2]").await;
}

#[tokio::test]
async fn the_checkpoint_from_before_the_failures_is_offered_but_never_chosen_unasked() {
    let script = r#"
        echo "found [$(cat ckpt/model)]"; echo $HODEI_ATTEMPT >>ckpt/log
        [ ! -e ckpt/model ] || { echo broken >ckpt/model; exit 1; }
        trap "echo whole >ckpt/model; exit 2" TERM; echo training; sleep 300 & wait"#;
    let cluster = cluster_with_job(&["--checkpoint", "ckpt", "--retries", "1"], script).await;
    let cli = cluster.cli();

    wait_for_line(&cluster, "training").await;
    drain(&cluster).await;
    cli.run(&["job", "wait", "work"]).await.expect(1);
    assert_eq!(cli.json(&["job", "get", "work"]).await["attempt"], 3);
    wait_for_line(&cluster, "found [broken]").await;

    assert!(cli.ok(&["job", "get", "work"]).await.contains("`job retry --resume previous`"));
    cli.ok(&["job", "retry", "work", "--resume", "previous"]).await;
    wait_for_line(&cluster, "found [whole]").await;
}
