//! Gives a cluster some of everything that a user can have.

use std::{fs, time::Duration};

use serde_json::{Value, json};

use super::{
    PASSWORD, Record, charges_and_rollbacks, files_and_keys, groups, long_jobs_and_gpus, parts_and_marks, queueing,
    teams_and_gangs,
};
use crate::{Cli, Cluster, wait};

pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds workers, users, tokens, secrets and settings, a job for each final outcome, a pending job and a running job.
/// The sibling modules add the objects of later features.
pub(super) async fn fill(cluster: &mut Cluster) -> Record {
    let gateways: Vec<_> = (0..cluster.nodes.len()).collect();
    let cli = cluster.cli();
    cli.ok(&["scheduler", "set", "--spread", "100", "--set-aside-flaps", "7"]).await;
    cli.run_with_input(&["secret", "put", "password"], Some(PASSWORD)).await.expect(0);
    cli.run_with_input(&["secret", "put", "old"], Some("value")).await.expect(0);
    let user = enroll(cluster).await;

    // Start three agents: one stays active, one is drained, and one is removed. Only the first is archived.
    for labels in [&["--label", "zone=a", "--label", "ssd=yes"][..], &[], &[]] {
        cluster.agent(&gateways, labels).await;
    }
    let [worker, drained, removed] = [0, 1, 2].map(|agent| cluster.agents[agent].worker.clone());
    cli.ok(&["worker", "drain", &drained, "--detach"]).await;
    cluster.agents[2].stop().await;
    cli.ok(&["worker", "remove", &removed]).await;

    let once = end_jobs(cluster, &user).await;
    let held = Some(groups::add(cluster, &user).await);
    queueing::add(cluster).await;
    files_and_keys::add(cluster).await;
    teams_and_gangs::add(cluster).await;
    charges_and_rollbacks::add(cluster).await;
    long_jobs_and_gpus::add(cluster).await;
    parts_and_marks::add(cluster).await;
    cli.ok(&["secret", "remove", "old"]).await;

    // Leave one job pending, and one running in its first attempt.
    let waiting = cluster.submit(&["--name", "waiting", "--constraint", "label.zone=new"], &["echo", "placed"]).await;
    let script = "echo attempt $HODEI_ATTEMPT; [ $HODEI_ATTEMPT = 2 ] || sleep 600";
    // After unpacking, the cluster cannot tell that the first attempt is dead, and retries only when the lease expires.
    // The lease must be long enough for a test to compare all outputs before that retry.
    let options = ["--name", "interrupted", "--lost-after", "20s"];
    let interrupted = cluster.submit(&options, &["bash", "-c", script]).await;
    wait::until_true("the job has printed its line", WAIT_TIMEOUT, || async {
        cli.run(&["job", "logs", &interrupted]).await.text() == "attempt 1"
    })
    .await;

    // Wait until only the running attempt has a directory. An agent deletes the others once their logs are stored.
    let attempts = cluster.agents[0].data.join("attempts");
    let kept = || async { fs::read_dir(&attempts).expect("an agent has attempts").count() };
    wait::until_true("the nodes have the logs of all ended jobs", WAIT_TIMEOUT, || async { kept().await == 1 }).await;

    let unused = [cluster.token("user").await, cluster.token("agent").await, cluster.token("node").await];
    let revoked = revoked_token(cluster).await;
    let nodes = gateways.len();
    Record { nodes, worker, drained, waiting, held, interrupted, once, unused, revoked, ..Record::default() }
}

/// Enrolls a user, whose identity is in the directory `user`.
async fn enroll(cluster: &Cluster) -> Cli {
    let token = cluster.token("user").await;
    let user = super::user(cluster);
    user.ok(&["enroll", &cluster.nodes[0].address.to_string(), "--token", &token]).await;
    user
}

async fn revoked_token(cluster: &Cluster) -> String {
    let token = cluster.token("user").await;
    let listed = cluster.cli().json(&["token", "list"]).await;
    let tokens = listed.as_array().expect("a list").iter();
    let newest = tokens.max_by_key(|token| token["created_at"].as_str().map(str::to_owned)).expect("there are tokens");
    cluster.cli().ok(&["token", "revoke", newest["id"].as_str().expect("a token has an id")]).await;
    token
}

/// Runs one job for each outcome, such as success, failure, timeout and cancellation. Returns the id of the job that
/// has an idempotency key.
async fn end_jobs(cluster: &Cluster, user: &Cli) -> String {
    let cli = cluster.cli();
    let talk = "echo first line; echo to stderr >&2; seq 200; printf 'no newline'";
    let mut jobs = vec![
        cluster.submit(&["--name", "talk", "--label", "team=ci", "--env", "A=b"], &["bash", "-c", talk]).await,
        cluster
            .submit(
                &["--name", "exit-3", "--retry-failure", "1", "--retry-backoff", "50ms"],
                &["bash", "-c", "echo try $HODEI_ATTEMPT; exit 3"],
            )
            .await,
        cluster.submit(&["--name", "killed"], &["bash", "-c", "kill -9 $$"]).await,
        cluster.submit(&["--name", "no-program"], &["/no/such/program"]).await,
        cluster.submit(&["--name", "too-long", "--timeout", "200ms"], &["sleep", "600"]).await,
        cluster
            .submit(
                &["--name", "secret", "--secret", "password=PASSWORD"],
                &["bash", "-c", "echo ${#PASSWORD} $PASSWORD"],
            )
            .await,
        user.ok(&["-o", "quiet", "job", "submit", "--name", "of-the-user", "--", "true"]).await,
    ];

    // The second script is too large for a row, so the nodes store it as a payload file.
    for (name, filler) in [("script", 10), ("large-script", 8_000)] {
        let content = format!("# {}\nseq 3", "x".repeat(filler));
        let file = cluster.dir().join("job.json");
        let job = json!({ "name": name, "command": { "script": { "content": content } } });
        fs::write(&file, job.to_string()).expect("the cluster's directory is writable");
        jobs.push(cli.ok(&["-o", "quiet", "job", "submit", "-f", &file.to_string_lossy()]).await);
    }

    let once = cluster.submit(&["--idempotency-key", "once"], &["true"]).await;
    let cancelled = cluster.submit(&["--name", "cancelled", "--constraint", "label.zone=none"], &["true"]).await;
    cli.ok(&["job", "cancel", &cancelled, "--reason", "not needed"]).await;

    let ended = |job: &Value| !job["finished_at"].is_null();
    for job in jobs.iter().chain([&once, &cancelled]) {
        cluster.wait_job(job, "ended", ended).await;
    }

    // Retry the job `exit-3` by hand.
    let again = cli.ok(&["-o", "quiet", "job", "retry", &jobs[1]]).await;
    cluster.wait_job(&again, "ended", ended).await;
    once
}
