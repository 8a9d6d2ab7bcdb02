//! The summary of a job: why it waits, and what it uses.

use std::{env, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use cluster_tests::{Cluster, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A stand-in, which prints what NVIDIA documents for this query.
pub(super) const NVIDIA_SMI: &str = r#"#!/bin/sh
[ "$*" = "--query-gpu=index,uuid,utilization.gpu,memory.used,memory.total --format=csv,noheader,nounits" ] || exit 2
echo "0, GPU-0a6f1b2c-0000-0000-0000-000000000000, 5, 100, 81920"
echo "1, GPU-1b7e2c3d-0000-0000-0000-000000000000, 87, 30720, 81920"
"#;

#[tokio::test]
async fn submit_list_and_get_say_that_a_job_fits_nothing_through_any_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &["--gpus", "2"]).await;
    let why = "it needs 16 GPUs, and the largest has 2 GPUs";
    for node in 0..3 {
        let cli = cluster.cli_at(node);
        let possible = cli.run(&["job", "submit", "--gpu", "2", "--", "sleep", "600"]).await.expect(0);
        assert_eq!(possible.stderr, "");
        let impossible = cli.run(&["job", "submit", "--gpu", "16", "--", "true"]).await.expect(0);
        assert!(impossible.stderr.contains(why), "{}", impossible.stderr);
        assert!(cli.ok(&["job", "get", "last"]).await.contains(why));
        assert_eq!(cli.ok(&["job", "list"]).await.matches(why).count(), node + 1);
        assert!(cli.json(&["job", "get", "last"]).await.get("summary").is_none());
    }
}

#[tokio::test]
async fn a_skipped_job_and_an_approval_step_get_no_warning_that_they_fit_nothing() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &[]).await;
    let file = cluster.dir().join("pipeline.yaml").display().to_string();
    let pipeline = "
name: app
params: {event: {one_of: [push, tag]}}
jobs:
  approval: {run: ./review, gpu: 16, hold: true}
  publish: {run: ./publish, gpu: 16, depends_on: [approval], if: '${params.event} == tag'}
";
    fs::write(&file, pipeline).unwrap();

    for (param, is_warned) in [("event=push", false), ("event=tag", true)] {
        let submitted = cluster.cli().run(&["pipeline", "submit", "-f", &file, "--param", param]).await.expect(0);
        assert_eq!(submitted.stderr.contains("fits no worker"), is_warned, "{param}: {}", submitted.stderr);
    }
}

#[tokio::test]
async fn a_slow_nvidia_smi_is_named_until_its_report_arrives() {
    let mut cluster = Cluster::start(1).await;
    let program = cluster.dir().join("nvidia-smi");
    fs::write(&program, NVIDIA_SMI.replacen('\n', "\nsleep 5\n", 1)).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.env.push(("PATH".to_owned(), format!("{}:{}", cluster.dir().display(), env::var("PATH").unwrap())));
    cluster.agent(&[0], &["--gpus", "1,"]).await;
    let job = cluster.submit(&["--gpu", "1"], &["sleep", "600"]).await;

    for expected in ["GPU unknown (nvidia-smi has not answered yet)", "GPU 87% busy"] {
        let is_shown = async || cluster.cli().ok(&["job", "get", &job]).await.contains(expected);
        wait::until_true(expected, WAIT_TIMEOUT, is_shown).await;
    }
}

#[tokio::test]
async fn a_running_job_shows_what_it_uses_through_any_node_unless_its_agent_is_silent() {
    let mut cluster = Cluster::start(3).await;
    let program = cluster.dir().join("nvidia-smi");
    fs::write(&program, NVIDIA_SMI).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.env.push(("PATH".to_owned(), format!("{}:{}", cluster.dir().display(), env::var("PATH").unwrap())));
    let agent = cluster.agent(&[0], &["--gpus", "1,", "--no-exec"]).await;
    let job = cluster.submit(&["--gpu", "1", "--memory", "1GiB"], &["sleep", "600"]).await;
    cluster.wait_state(&job, "Running").await;
    for node in 0..3 {
        wait::until_true("the agent tells what the job uses", WAIT_TIMEOUT, async || {
            let shown = cluster.cli_at(node).ok(&["job", "get", &job]).await;
            shown.contains("\nrequested  1 GiB, 1 GPU\nusing      0.0 cores, ")
                && shown.contains("), GPU 87% busy with 30 GiB of 80 GiB\n")
        })
        .await;
    }

    cluster.agents[agent].freeze();
    let shown = cluster.cli().run(&["job", "get", &job]).await.expect(0);
    cluster.agents[agent].thaw();
    assert!(shown.text().contains("\nrequested ") && !shown.text().contains("\nusing "), "{}", shown.text());
}
