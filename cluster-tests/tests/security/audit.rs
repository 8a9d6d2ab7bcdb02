//! The audit log: who changed what, and who was refused.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, wait};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// All lines of all nodes, in the order of their times.
fn lines(cluster: &Cluster) -> Vec<Value> {
    let mut lines = Vec::new();
    for node in &cluster.nodes {
        for file in fs::read_dir(node.data.join("audit")).into_iter().flatten() {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            lines.extend(text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
        }
    }
    lines.sort_by_key(|line| line["at"].as_str().unwrap().to_owned());
    lines
}

#[tokio::test]
async fn the_log_names_who_changed_what_and_shows_no_value() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let value = "very-secret-value";
    cluster.cli_at(1).run_with_input(&["secret", "put", "db/password", "-f", "-"], Some(value)).await.expect(0);
    let job = cluster.submit(&["--env", &format!("KEY={value}")], &["sleep", "600"]).await;
    cluster.wait_state(&job, "Running").await;
    cluster.cli_at(2).run(&["job", "exec", &job, "--", "true", value]).await.expect(0);
    cluster.cli().ok(&["job", "list"]).await;
    cluster.cli().ok(&["job", "cancel", &job]).await;

    let told = |did: &str| lines(&cluster).into_iter().find(|line| line["did"] == did);
    // Each node writes its own lines, some time after its answer.
    for did in ["SecretService/PutSecret", "TerminalService/Open", "JobExecutionService/CancelJob"] {
        wait::until_true(&format!("the line of {did}"), WAIT_TIMEOUT, async || told(did).is_some()).await;
    }
    let all = lines(&cluster);
    assert!(!format!("{all:?}").contains(value), "{all:?}");
    assert!(all.iter().all(|line| !line["did"].as_str().unwrap().contains("List")), "{all:?}");
    assert!(all.iter().all(|line| line["result"] != "feature_level"), "a join is no refusal: {all:?}");
    let put = told("SecretService/PutSecret").expect("a line of the secret");
    assert_eq!((put["on"].as_str(), put["result"].as_str()), (Some("db/password"), Some("done")));
    assert!(put["who"].as_str().unwrap().starts_with("admin/") && put["from"] == "127.0.0.1", "{put}");
    let entered = told("TerminalService/Open").expect("a line of the command in the job");
    assert!(entered["on"].as_str().unwrap().starts_with(&job) && entered["on"].as_str().unwrap().ends_with(": true"));
    assert_eq!(told("JobExecutionService/CancelJob").unwrap()["on"], job.as_str());

    cluster.wait_state(&job, "Cancelled").await;
    cluster.cli().run(&["job", "exec", &job, "--", "true"]).await.expect(1);
    let names_job =
        |line: &Value| line["did"] == "TerminalService/Open" && line["result"] != "done" && line["on"] == job;
    wait::until_true("the refusal names the job", WAIT_TIMEOUT, async || lines(&cluster).iter().any(names_job)).await;

    assert_the_command_merges_the_logs(&mut cluster, &job).await;
}

async fn assert_the_command_merges_the_logs(cluster: &mut Cluster, job: &str) {
    let cli = cluster.cli_at(0).request_timeout(WAIT_TIMEOUT);
    let read = async |filters: &[&str]| {
        let output = cli.run(&[&["audit", "--output", "json"], filters].concat()).await;
        let lines: Vec<Value> = output.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        (output, lines)
    };
    let admin =
        lines(cluster).iter().find(|line| line["on"] == "db/password").unwrap()["who"].as_str().unwrap().to_owned();
    cli.ok(&["user", "rename", &admin, "ana"]).await;
    let (output, of_job) = read(&["--on", &job[job.len() - 8..], "--who", "ana"]).await;
    output.expect(0);
    let mut did: Vec<_> = of_job.iter().map(|line| line["did"].as_str().unwrap()).collect();
    // A slow request may have been repeated.
    did.dedup();
    assert_eq!(
        did[1..],
        ["TerminalService/Open", "JobExecutionService/CancelJob", "TerminalService/Open"],
        "{of_job:?}"
    );
    assert!(of_job.iter().all(|line| line["name"] == "ana"), "the lines are older than the name: {of_job:?}");

    let silent = cluster.id_of(1).await;
    assert_eq!(read(&["--on", "db/password"]).await.1[0]["node"], silent);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let (output, rest) = read(&[]).await;
    let said = output.expect(69).stderr;
    assert!(said.contains("incomplete") && said.contains(&format!("node {silent}: ")), "{said}");
    assert!(!rest.is_empty() && rest.iter().all(|line| line["node"] != silent), "no quorum is needed: {rest:?}");
}
