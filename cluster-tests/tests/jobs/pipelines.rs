//! A CI drives pipelines through the command line.

use std::fs;

use cluster_tests::{Cluster, cluster::SETTLE_TIMEOUT, wait};
use serde_json::Value;

const FILE: &str = r#"
    name = "ci-${params.branch}"
    params = {branch = {type = "string"}, pause = {type = "string", default = "0"}}
    [jobs.build]
    env.PAUSE = "${params.pause}"
    run = 'echo built; sleep "$PAUSE"; mkdir dist; touch dist/app dist/app.map'
    outputs = "dist"
    exclude_outputs = "**/*.map"
    [jobs.report]
    depends_on = "*"
    if = "always"
    run = 'echo "$HODEI_PIPELINE_RESULT"'"#;

#[tokio::test]
async fn a_push_replaces_the_run_of_its_branch() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &["--capacity", "4"]).await;
    fs::write(cluster.dir().join("ci.toml"), FILE).unwrap();
    let cli = cluster.cli();
    let ok = async |line: &str| cli.ok(&line.split(' ').collect::<Vec<_>>()).await;
    let push = async |branch: &str, commit: u32, pause: u32| {
        let params = format!("--param branch={branch} --param pause={pause}");
        ok(&format!("pipeline submit -f ci.toml {params} --label commit={commit} --replace {branch} --output quiet"))
            .await
    };

    let (first, other) = (push("main", 1, 600).await, push("feature/x", 2, 600).await);
    let builds = || async { cli.run(&["job", "logs", "--pipeline", &first]).await.text().contains("built") };
    wait::until_true("the first run builds", SETTLE_TIMEOUT, builds).await;
    let second = push("main", 3, 0).await;
    ok(&format!("pipeline wait {second} --fetch out")).await;
    let dist = cluster.dir().join("out/build/dist");
    assert_eq!((dist.join("app").exists(), dist.join("app.map").exists()), (true, false));
    cli.run(&["pipeline", "wait", &first]).await.expect(130);
    assert!(ok(&format!("job logs --pipeline {first}")).await.contains("report | cancelled"));
    cli.run(&["pipeline", "wait", &other, "--timeout", "1s"]).await.expect(124);

    assert_eq!(ok("pipeline list --label commit=3 --output quiet").await, second);
    assert_eq!(ok("pipeline list --name ci-f* --output quiet").await, other);
    assert_eq!(ok("pipeline list --state cancelled --output quiet").await, first);
    let ends = ok("events --kind pipeline_ended --output json").await;
    let results: Vec<_> =
        ends.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["result"].clone()).collect();
    assert_eq!(results, ["cancelled", "succeeded"]);
    assert!(cli.run(&["pipeline", "retry", &first]).await.stderr.contains("a later one of its group"));
    assert!(ok(&format!("pipeline retry --all {second}")).await.contains("build"));
}

const ROLLBACK: &str = r#"
    name = "deploy"
    params.gate.type = "string"
    defaults.env.GATE = "${params.gate}"
    jobs.deploy.run = "true"
    jobs.smoke = {depends_on = "deploy", run = 'test -e "$GATE"'}
    jobs.back = {depends_on = "smoke", if = "failure", run = 'echo begun; until test -e "$GATE"; do sleep 0.05; done'}
    jobs.reopen = {depends_on = "back", run = 'echo "after $HODEI_FAILED_JOBS"'}"#;

#[tokio::test]
async fn a_rollback_is_neither_cut_off_nor_forgotten() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &["--capacity", "4"]).await;
    fs::write(cluster.dir().join("deploy.toml"), ROLLBACK).unwrap();
    let (cli, gate) = (cluster.cli(), cluster.dir().join("gate"));
    let param = format!("gate={}", gate.display());
    let submit = ["pipeline", "submit", "-f", "deploy.toml", "--param", &param, "--output", "quiet"];
    let replacing = [&submit[..], &["--replace", "production"]].concat();
    let (first, alone) = (cli.ok(&replacing).await, cli.ok(&submit).await);
    for id in [&first, &alone] {
        let is_decided = || async { cli.ok(&["pipeline", "get", id]).await.contains("Failed") };
        wait::until_true("the smoke test fails", SETTLE_TIMEOUT, is_decided).await;
    }
    let second = cli.ok(&replacing).await;
    fs::write(&gate, "").unwrap();
    cli.ok(&["pipeline", "wait", &second]).await;
    assert!(cli.ok(&["job", "logs", "--pipeline", &first]).await.contains("reopen | after smoke"));

    cli.run(&["pipeline", "wait", &alone]).await.expect(1);
    let retry = cli.run(&["pipeline", "retry", &alone]).await;
    assert!(retry.stderr.contains("handler back ran without `undoes`"), "{}", retry.stderr);
    retry.expect(0);

    fs::remove_file(&gate).unwrap();
    let declared = r#"jobs.back = {depends_on = "*", if = "failure", undoes = "deploy", run = 'touch "$GATE"'}"#;
    let file =
        format!("{}{declared}", ROLLBACK.split("jobs.back").next().unwrap()).replace("\"true", "\"echo deployed");
    fs::write(cluster.dir().join("deploy.toml"), file).unwrap();
    let undone = cli.ok(&submit).await;
    cli.run(&["pipeline", "wait", &undone]).await.expect(1);
    assert!(cli.ok(&["pipeline", "retry", &undone]).await.contains("deployed"));
}

#[tokio::test]
async fn a_retry_with_new_sources_does_not_drop_the_input_files() {
    let cluster = Cluster::start(1).await;
    fs::create_dir(cluster.dir().join("sources")).unwrap();
    for (name, content) in [("a.toml", "name = 'a'\njobs.a.run = 'true'"), ("sources/main", "1"), ("data", "2")] {
        fs::write(cluster.dir().join(name), content).unwrap();
    }

    let cli = cluster.cli();
    cli.ok(&["pipeline", "submit", "-f", "a.toml", "--send", "sources", "--input-file", "data"]).await;
    cli.ok(&["pipeline", "cancel", "a"]).await;
    cli.run(&["pipeline", "wait", "a"]).await;

    let retry = ["pipeline", "retry", "a", "--dry-run", "--send", "sources"];
    let refused = cli.run(&retry).await;
    assert!(refused.stderr.contains("give both --send and --input-file"), "{}", refused.stderr);
    refused.expect(2);
    cli.ok(&[&retry[..], &["--input-file", "data"]].concat()).await;
}

#[tokio::test]
async fn a_green_run_names_its_allowed_failures() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &[]).await;
    let file = "name = 'nightly'\njobs.audit = {run = 'exit 3', allow_failure = true}";
    fs::write(cluster.dir().join("nightly.toml"), file).unwrap();
    let cli = cluster.cli();
    let run = cli.run(&["pipeline", "run", "-f", "nightly.toml"]).await;
    assert!(run.stderr.contains("job audit has failed, which is allowed: exit code 3"), "{}", run.stderr);
    run.expect(0);
    let ended: Value =
        serde_json::from_str(&cli.ok(&["pipeline", "wait", "nightly", "--output", "json"]).await).unwrap();
    assert_eq!(ended["result"], "succeeded");
    assert_eq!(ended["jobs"][0]["allowed_failure"], true);
}

#[tokio::test]
async fn a_cancel_says_that_it_rolls_back() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &[]).await;
    let file = "name = 'release'
        jobs.deploy.run = 'echo half; exec sleep 600'
        jobs.back = {depends_on = 'deploy', if = 'failure', undoes = 'deploy', run = 'echo $HODEI_PIPELINE_RESULT; exec sleep 600'}";
    fs::write(cluster.dir().join("release.toml"), file).unwrap();
    let cli = cluster.cli();
    let has_printed = async |line: &str| cli.run(&["job", "logs", "--pipeline", "release"]).await.text().contains(line);

    cli.ok(&["pipeline", "submit", "-f", "release.toml"]).await;
    wait::until_true("the deployment runs", SETTLE_TIMEOUT, || has_printed("half")).await;
    let cancel = cli.run(&["pipeline", "cancel", "release"]).await;
    assert!(cancel.stderr.contains("the rollback still runs: back;"), "{}", cancel.stderr);
    wait::until_true("the rollback runs", SETTLE_TIMEOUT, || has_printed("back | cancelled")).await;

    assert!(!cli.run(&["pipeline", "cancel", "release", "--all"]).await.stderr.contains("rollback"));
    cli.run(&["pipeline", "wait", "release"]).await.expect(130);
}

#[tokio::test]
async fn a_past_night_is_repaired_without_loading_twice() {
    let mut cluster = Cluster::start(1).await;
    cluster.agent(&[0], &[]).await;
    let file = "name = 'nightly'\njobs.load.run = 'echo loaded'\njobs.report = {depends_on = 'load', run = 'false'}";
    fs::write(cluster.dir().join("nightly.toml"), file).unwrap();
    fs::write(cluster.dir().join("mended.toml"), file.replace("false", "sh report.sh")).unwrap();
    fs::write(cluster.dir().join("report.sh"), "echo $HODEI_DUE_TIME").unwrap();
    let cli = cluster.cli();
    let run = async |line: &str| cli.run(&line.split(' ').collect::<Vec<_>>()).await;

    run("schedule put nightly -f nightly.toml --cron @yearly").await.expect(0);
    run("schedule run nightly --due 2020-12-24T02:30:00Z").await.expect(0);
    run("pipeline wait nightly").await.expect(1);

    let dry_run = run("pipeline retry nightly -f mended.toml --dry-run").await;
    assert_eq!(dry_run.stderr.trim(), "hodei: the retry keeps 1 job: load");
    assert_eq!(dry_run.text().trim(), "the retry would run 1 job: report");
    for options in ["-f mended.toml --input-file report.sh", "--from report"] {
        let retry = run(&format!("pipeline retry nightly {options}")).await;
        assert_eq!(retry.text().trim(), "report | 2020-12-24T02:30:00Z", "{}", retry.stderr);
    }
    assert!(!cli.ok(&["schedule", "get", "nightly", "--output", "json"]).await.contains("report.sh"));
}
