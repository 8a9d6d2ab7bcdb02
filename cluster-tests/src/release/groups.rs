//! Fills a cluster with users, API keys, pipelines, held jobs and provisioned workers.

use serde_json::Value;

use super::fill::WAIT_TIMEOUT;
use crate::{Cli, Cluster, wait};

/// Adds API keys, a revoked user, a pool that has run a job, and held jobs. Returns a held job of a pipeline.
pub(super) async fn add(cluster: &Cluster, user: &Cli) -> String {
    keys(cluster, user).await;
    workers_of_a_pool(cluster).await;
    held_jobs(cluster).await
}

/// Creates two API keys and a second user, and revokes one key and the second user.
async fn keys(cluster: &Cluster, user: &Cli) {
    user.ok(&["key", "create", "--name", "ci", "--scope", "user"]).await;
    let old = user.json(&["key", "create", "--name", "old", "--scope", "read", "--ttl", "1d"]).await;
    user.ok(&["key", "revoke", old["id"].as_str().expect("a key has an id")]).await;

    let token = cluster.token("user").await;
    let former = cluster.cli().with_identity(cluster.dir().join("former"));
    former.ok(&["enroll", &cluster.nodes[0].address.to_string(), "--token", &token]).await;
    let listed = cluster.cli().json(&["user", "list"]).await;
    let users = listed.as_array().expect("a list").iter().filter(|user| user["role"] == "user");
    let newest = users.filter_map(|user| user["id"].as_str()).max().expect("there are users");
    cluster.cli().ok(&["user", "revoke", newest]).await;
}

/// Runs a job on a worker that the first node provisions on its own machine.
async fn workers_of_a_pool(cluster: &Cluster) {
    let cli = cluster.cli();
    for provider in ["machine", "spare"] {
        cli.ok(&["provider", "add", provider, "--kind", "process", "--node", "1"]).await;
    }
    cli.ok(&["provider", "disable", "spare"]).await;
    let worker_options = ["--cpu", "0.5", "--memory", "64MiB", "--label", "tier=build", "--allow-image", "debian:*"];
    let pool = ["pool", "set", "builders", "--provider", "machine,spare", "--max", "2"];
    cli.ok(&[&pool[..], &worker_options].concat()).await;
    let job = cluster.submit(&["--name", "in-pool", "--pool", "builders"], &["echo", "made"]).await;
    cluster.wait_state(&job, "Succeeded").await;
    wait::until_true("the worker is gone", WAIT_TIMEOUT, || async {
        let made = cli.json(&["provider", "get", "machine"]).await["made"].clone();
        made.as_array().expect("a list").iter().all(|worker| worker["phase"] == "gone")
    })
    .await;
}

/// Fills a pipeline with jobs that succeed, fail or stay held, cancels another pipeline, and holds a job that waits.
async fn held_jobs(cluster: &Cluster) -> String {
    let cli = cluster.cli();
    let about = ["--description", "runs at night", "--idempotency-key", "nightly"];
    cli.ok(&[&["pipeline", "create", "nightly"], &about[..]].concat()).await;
    let build = cluster.submit(&["--pipeline", "nightly", "--name", "build"], &["echo", "built"]).await;
    cli.ok(&["job", "release", &build]).await;
    let test = cluster.submit(&["--pipeline", "nightly", "--hold=false", "--name", "test"], &["false"]).await;
    let deploy = cluster.submit(&["--pipeline", "nightly", "--name", "deploy"], &["echo", "deployed"]).await;

    cli.ok(&["pipeline", "create", "wrong"]).await;
    cluster.submit(&["--pipeline", "wrong", "--image", "debian:12", "--pool", "builders"], &["true"]).await;
    cli.ok(&["pipeline", "cancel", "wrong", "--reason", "wrong branch"]).await;

    let held = cluster.submit(&["--name", "held", "--constraint", "label.zone=none"], &["true"]).await;
    cli.ok(&["job", "hold", &held]).await;
    for job in [&build, &test] {
        cluster.wait_job(job, "ended", |job: &Value| !job["finished_at"].is_null()).await;
    }
    deploy
}
