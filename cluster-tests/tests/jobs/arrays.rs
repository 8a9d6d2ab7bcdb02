//! Arrays, and pipelines from files, with real processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use cluster_tests::{Cluster, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How often each task wrote its number to the file.
fn runs(file: &std::path::Path) -> BTreeMap<u32, u32> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().fold(BTreeMap::new(), |mut runs, number| {
        *runs.entry(number.parse().unwrap()).or_default() += 1;
        runs
    })
}

#[tokio::test]
async fn every_task_succeeds_once_although_the_leader_and_an_agent_die() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.agent(&[0, 1, 2], &["--capacity", "4"]).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "4"]).await;
    let file = cluster.dir().join("runs");
    let script = format!("sleep 0.2; echo $HODEI_TASK_ID >> {}", file.display());
    let options = ["--array", "0-590:10", "--max-parallel", "6", "--lost-after", "10s"];
    let array = cluster.submit(&options, &["sh", "-c", &script]).await;
    wait::until_true("some tasks have run", WAIT_TIMEOUT, async || runs(&file).len() > 8).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    wait::until_true("the next leader goes on", WAIT_TIMEOUT, async || runs(&file).len() > 20).await;
    cluster.agents[first].kill();
    cluster.wait_state(&array, "Succeeded").await;

    let runs = runs(&file);
    assert_eq!(runs.keys().copied().collect::<BTreeSet<_>>(), (0..=590).step_by(10).collect());
    let again: u32 = runs.values().map(|runs| runs - 1).sum();
    assert!(again <= 4, "only the dead agent's tasks may have run twice: {runs:?}");
    let cli = cluster.cli_at((leader + 1) % 3);
    let tasks = cli.json(&["job", "tasks", &array]).await;
    assert_eq!(tasks.as_array().unwrap().len(), 60);
    assert!(tasks.as_array().unwrap().iter().all(|task| task["state"] == "Succeeded"), "{tasks}");
}

#[tokio::test]
async fn tasks_are_used_like_jobs() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    // More entries than fit into one message.
    let entries = cluster.dir().join("entries");
    fs::write(&entries, (1..=3_000).map(|line| format!("{line} {}\n", "x".repeat(500))).collect::<String>()).unwrap();
    let submit = ["job", "submit", "--name", "many", "--max-parallel", "1", "--output", "quiet", "--entries"];
    let many = cli.ok(&[&submit[..], &[entries.to_str().unwrap(), "--", "sleep", "600"]].concat()).await;
    cluster.wait_state(&many, "Running").await;
    let explained = cli.json(&["job", "explain", "many"]).await;
    assert_eq!(
        (&explained["blocker"], &cluster.job(&many).await["array"]["tasks"]),
        (&"tasks_run".into(), &3_000.into())
    );
    cli.ok(&["job", "cancel", "many"]).await;
    cluster.wait_state(&many, "Cancelled").await;

    let list = cluster.dir().join("list");
    fs::write(&list, "one\ntwo words\nthree").unwrap();
    let script = r#"echo "$HODEI_TASK_ID: $HODEI_ENTRY"; [ "$HODEI_ENTRY" != three ] || exit 7"#;
    let run = ["job", "run", "--name", "few", "--entries", list.to_str().unwrap(), "--", "sh", "-c", script];
    let printed = cli.run(&run).await.expect(7).text();
    let lines: BTreeSet<_> = printed.lines().collect();
    assert_eq!(lines, ["1 | 1: one", "2 | 2: two words", "3 | 3: three"].into());
    assert_eq!(cli.ok(&["job", "logs", "few", "--task", "2"]).await, "2: two words");
    assert_eq!(cli.json(&["job", "get", "few[3]"]).await["exit_code"], 7);
    assert_eq!(cli.ok(&["job", "tasks", "few", "--failed", "--output", "quiet"]).await, "3");
    let again = cli.ok(&["job", "retry", "few", "--output", "quiet"]).await;
    cluster.wait_state(&again, "Failed").await;
    assert_eq!(cluster.job(&again).await["array"]["succeeded"], 2);
    assert_eq!(cli.ok(&["job", "logs", &again, "--task", "2"]).await, "2: two words", "from the first run");
    assert_eq!(cli.json(&["job", "get", "few[3]"]).await["task"]["entry"], "three");
    let unknown = cli.run(&["job", "get", "few[9]"]).await.expect(1);
    assert!(unknown.stderr.contains("no task 9"), "{}", unknown.stderr);
}

/// A pipeline whose last job needs a value of the first one.
const RELEASE: &str = r#"
name = "release"
params.gate = {type = "string"}

[jobs.build]
run = 'until [ -e "$GATE" ]; do sleep 0.05; done; echo "version=1.2" >> "$HODEI_VALUES"'
env.GATE = "${params.gate}"

[jobs.test]
depends_on = "build"
matrix.on = ["a", "b"]
array.count = 3
run = 'echo "checked on ${on:-nothing}"'

[jobs.publish]
depends_on = "test"
command.shell = {cmd = "sh", args = ["-c", 'echo "version $1"; [ -e "$2" ]', "-", "${build.version}", "${params.gate}.open"]}

[jobs.tell]
depends_on = "*"
if = "failure"
run = 'echo "$HODEI_PIPELINE_NAME: $HODEI_FAILURES"'
"#;

#[tokio::test]
async fn a_pipeline_goes_on_after_its_leader_died_and_runs_again_from_where_it_failed() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "4"]).await;
    let (file, gate) = (cluster.dir().join("release.toml"), cluster.dir().join("gate"));
    fs::write(&file, RELEASE).unwrap();
    let (file, param) = (file.to_str().unwrap().to_owned(), format!("gate={}", gate.display()));
    let leader = cluster.leader().await;
    let cli = cluster.cli_at((leader + 1) % 3);
    let mut run = cli.spawn("run", &["pipeline", "run", "-f", &file, "--param", &param]);
    let running = async || {
        let jobs = cli.json(&["pipeline", "get", "release"]).await["jobs"].clone();
        jobs.as_array().is_some_and(|jobs| jobs.iter().any(|job| job["name"] == "build" && job["state"] == "Running"))
    };
    wait::until_true("the first job runs", WAIT_TIMEOUT, || async {
        run.stderr_text().contains("pipeline") && running().await
    })
    .await;
    cluster.nodes[leader].kill();
    fs::write(&gate, "").unwrap();
    assert_eq!(run.exit(WAIT_TIMEOUT).await.code(), Some(1), "{}", run.stderr_text());
    let printed = run.stdout_text();
    for line in ["test/a[1] | checked on nothing", "publish | version 1.2", "tell | release: publish: exit code 1"] {
        assert!(printed.contains(line), "{line} is missing: {printed}");
    }

    fs::write(format!("{}.open", gate.display()), "").unwrap();
    let again = cli.run(&["pipeline", "retry", "release"]).await.expect(0).text();
    assert_eq!(again, "publish | version 1.2", "what had succeeded does not run again");
    let all = cli.ok(&["job", "logs", "--pipeline", "release"]).await;
    assert!(all.contains("test/a[1] | checked on nothing") && !all.contains("exit code 1"), "{all}");
    let wrong = cli.run(&["pipeline", "run", "-f", &file]).await.expect(2);
    assert!(wrong.stderr.contains("params.gate"), "{}", wrong.stderr);
}

#[tokio::test]
async fn a_job_that_was_held_is_held_in_the_retry_of_its_pipeline() {
    let cluster = Cluster::one().await;
    let file = "name = 'p'\njobs.build.run = 'true'\njobs.deploy = {run = 'true', depends_on = ['build']}";
    let cli = cluster.cli();
    cli.run_with_input(&["pipeline", "submit", "-f", "-"], Some(file)).await.expect(0);
    cli.ok(&["job", "hold", "deploy"]).await;
    cli.ok(&["job", "cancel", "build"]).await;
    cluster.wait_state("deploy", "Cancelled").await;
    cli.ok(&["pipeline", "retry", "p", "--detach"]).await;
    let (build, deploy) = (cluster.job("build").await, cluster.job("deploy").await);
    assert!(build["hold"].is_null() && deploy["state"] == "Pending" && !deploy["hold"].is_null(), "{deploy}");
}
