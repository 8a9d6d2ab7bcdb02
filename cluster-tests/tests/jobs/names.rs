//! People read the names of users, jobs and workers, and summaries that count each result.

use std::fs;

use cluster_tests::Cluster;
use serde_json::Value;

/// The alphabetical order of the jobs is not the order in which they run.
const FAILING_CHAIN: &str = r#"
    name = "ci"
    jobs.build = {run = "exit 3"}
    jobs.test = {run = "true", depends_on = "build"}
    jobs.deploy = {run = "true", depends_on = "test"}"#;

#[tokio::test]
async fn a_failed_pipeline_names_and_counts_what_has_happened() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    fs::write(cluster.dir().join("ci.toml"), FAILING_CHAIN).unwrap();
    cli.run(&["pipeline", "run", "-f", "ci.toml"]).await.expect(3);

    let shown = cli.ok(&["pipeline", "get", "ci"]).await;
    assert!(shown.contains("3, 3 ended, 1 failed, 2 skipped"), "{shown}");
    let rows = shown.lines().skip_while(|line| !line.starts_with("JOB")).skip(1);
    let names: Vec<_> = rows.filter_map(|row| row.split_whitespace().nth(1)).collect();
    assert_eq!(names, ["build", "test", "deploy"]);

    // People read the name, and programs still find the id where it was.
    let build = cli.json(&["job", "get", "build"]).await;
    let reason = cli.json(&["job", "get", "test"]).await["reason"].take();
    assert_eq!(reason["text"], "skipped: its dependency build did not succeed");
    assert_eq!(reason["message"], format!("its dependency {} did not succeed", build["id"].as_str().unwrap()));

    let hostname = cli.json(&["worker", "list"]).await[0]["hostname"].take();
    let event = cli.ok(&["events", "--job", "build", "--kind", "job_ended", "--output", "json"]).await;
    let event: Value = serde_json::from_str(&event).unwrap();
    assert_eq!((&event["job_name"], &event["hostname"]), (&"build".into(), &hostname));
    assert_eq!(build["attempts"][0]["hostname"], hostname);
}

#[tokio::test]
async fn the_first_administrator_has_a_name_and_can_change_it() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    let job = cluster.submit(&["--hold"], &["true"]).await;
    cli.ok(&["job", "cancel", &job]).await;
    let reason = async || cli.json(&["job", "get", &job]).await["reason"]["text"].take();

    assert_eq!(reason().await, "cancelled by first-admin");
    assert!(!cli.ok(&["job", "list"]).await.contains("OWNER"), "a pipe keeps its columns");

    cli.ok(&["user", "rename", "first-admin", "ana"]).await;
    assert_eq!(reason().await, "cancelled by ana");
}

#[tokio::test]
async fn waiting_for_an_array_counts_and_names_its_failed_tasks() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    fs::write(cluster.dir().join("entries"), "good\nbad\ngood\n").unwrap();
    let array = cluster.submit(&["--entries", "entries"], &["sh", "-c", r#"[ "$HODEI_ENTRY" = good ]"#]).await;

    let waited = cluster.cli().run(&["job", "wait", &array]).await.expect(1);
    assert!(waited.stderr.contains("(bad) failed: exit code 1"), "{}", waited.stderr);
    assert!(waited.stderr.contains("1 of 3 tasks failed"), "{}", waited.stderr);
}
