//! Held jobs, pipelines and API keys.

use cluster_tests::Cluster;
use serde_json::Value;

#[tokio::test]
async fn a_held_job_waits_until_somebody_starts_it() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    let submit = ["job", "submit", "--hold", "--name", "deploy", "--output", "quiet", "--", "echo", "deployed"];
    let held = cli.ok(&submit).await;
    // A job that was submitted later does not wait for the held job.
    cli.run(&["job", "run", "--", "true"]).await.expect(0);
    let job = cluster.job(&held).await;
    assert_eq!((&job["state"], &job["attempt"]), (&"Pending".into(), &0.into()));
    assert!(job["hold"]["by"].as_str().unwrap().starts_with("admin/"), "{job}");
    assert_eq!(cli.json(&["job", "explain", &held]).await["blocker"], "held");
    assert_eq!(cli.json(&["queue"]).await["blocked"][0]["blocker"], "held");
    let text = cli.ok(&["queue"]).await;
    assert!(text.contains("`hodei-node job release` starts it"), "{text}");

    cli.ok(&["job", "release", "deploy"]).await;
    cluster.wait_state(&held, "Succeeded").await;
    assert_eq!(cli.ok(&["job", "logs", &held]).await, "deployed");
    assert_eq!(cluster.job(&held).await["hold"], Value::Null);
    let ended = cli.run(&["job", "hold", &held]).await.expect(1);
    assert!(ended.stderr.contains("already ended"), "{}", ended.stderr);
}

#[tokio::test]
async fn a_pipeline_groups_jobs_and_is_cancelled_as_a_whole() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    let create = ["pipeline", "create", "nightly", "--idempotency-key", "a", "--output", "quiet"];
    let pipeline = cli.ok(&create).await;
    assert_eq!(cli.ok(&create).await, pipeline, "the repeated request creates nothing");
    let other = ["pipeline", "create", "weekly", "--idempotency-key", "a"];
    cli.run(&other).await.expect(1);

    let submit =
        |hold: &'static str| ["job", "submit", "--pipeline", "nightly", hold, "--output", "quiet", "--", "true"];
    let held = cli.ok(&submit("--hold")).await;
    assert_eq!(cli.json(&["pipeline", "get", "nightly"]).await["state"], "Created");
    let queued = cli.ok(&submit("--hold=false")).await;
    let shown = cli.json(&["pipeline", "get", "nightly"]).await;
    assert_eq!((&shown["id"], &shown["state"]), (&pipeline.as_str().into(), &"Active".into()));
    let jobs: Vec<_> = shown["jobs"].as_array().unwrap().iter().map(|job| (&job["id"], &job["held"])).collect();
    assert_eq!(jobs, [(&queued.as_str().into(), &false.into()), (&held.as_str().into(), &true.into())]);

    cli.ok(&["pipeline", "cancel", "nightly"]).await;
    for job in [&held, &queued] {
        assert_eq!(cluster.job(job).await["state"], "Cancelled");
    }
    let refused = cli.run(&submit("--hold")).await.expect(1);
    assert!(refused.stderr.contains("was cancelled"), "{}", refused.stderr);
    assert_eq!(cli.json(&["pipeline", "list"]).await[0]["jobs_ended"], 2);
    cli.run(&["pipeline", "get", "yearly"]).await.expect(1);
}

#[tokio::test]
async fn an_api_key_is_printed_once_and_alone() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    let created = cli.run(&["key", "create", "--name", "ci", "--scope", "admin", "--ttl", "30d"]).await.expect(0);
    let key = created.text();
    assert!(key.starts_with("hodei-key-") && key.lines().count() == 1, "{key}");
    let listed = cli.run(&["key", "list", "--output", "json"]).await.expect(0);
    assert!(
        !listed.text().contains(key.trim_start_matches("hodei-key-")),
        "the list does not show the secret part of the key"
    );
    let keys: Value = serde_json::from_str(&listed.text()).unwrap();
    assert_eq!(
        (&keys[0]["name"], &keys[0]["scope"], &keys[0]["state"]),
        (&"ci".into(), &"admin".into(), &"valid".into())
    );

    let id = keys[0]["id"].as_str().unwrap();
    cli.ok(&["key", "revoke", &id[id.len() - 8..]]).await;
    assert_eq!(cli.json(&["key", "list"]).await[0]["state"], "revoked");
    cli.run(&["key", "revoke", "00000000-0000-7000-8000-000000000001"]).await.expect(1);
    cli.run(&["key", "create", "--name", "ci", "--scope", "root"]).await.expect(2);
}
