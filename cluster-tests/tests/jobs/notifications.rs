//! `--notify`, from the submission to the nodes' command.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use cluster_tests::{Cluster, wait};
use serde_json::{Value, json};
use tempfile::TempDir;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The file `NAME.fails` makes the delivery for the job NAME fail, and `NAME.hangs` makes it wait and then fail.
const COMMAND: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
read -r message
name=${message#*'"name":"'}
name=${name%%'"'*}
if [ -e "$name.hangs" ]; then
  echo >> "$name.hangs"
  while [ -e "$name.hangs" ]; do sleep 0.2; done
  exit 1
fi
[ ! -e "$name.fails" ] || { echo secret >&2; exit 22; }
printf '%s\n' "$message" >> delivered
"#;

struct Mailbox(TempDir);

impl Mailbox {
    async fn with_cluster(nodes: usize) -> (Self, Cluster) {
        let dir = tempfile::tempdir().unwrap();
        let [command, config] = ["notify", "node.toml"].map(|name| dir.path().join(name));
        fs::write(&command, COMMAND).unwrap();
        fs::set_permissions(&command, fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(&config, format!("[notify]\ncommand = {command:?}\n")).unwrap();

        let variable = ("HODEI_CONFIG".to_owned(), config.display().to_string());
        let mut cluster = Cluster::start_with(0..nodes, |node, _| node.env.push(variable.clone())).await;
        cluster.agent(&[0], &[]).await;
        (Self(dir), cluster)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap_or_default()
    }

    async fn wait_for_lines(&self, file: &str, count: usize) {
        let has_lines = || async { self.read(file).lines().count() >= count };
        wait::until_true(&format!("{file} has {count} lines"), WAIT_TIMEOUT, has_lines).await;
    }

    fn messages(&self) -> Vec<Value> {
        self.read("delivered").lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// The texts of the delivered messages, sorted.
    fn texts(&self) -> Vec<String> {
        let mut texts: Vec<_> =
            self.messages().iter().map(|json| json["message"].as_str().unwrap().to_owned()).collect();
        texts.sort();
        texts
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_owner_gets_one_message_for_each_kind_of_work() {
    let (mailbox, cluster) = Mailbox::with_cluster(1).await;
    let ana = cluster.enroll_user("ana").await;
    let set_email = words("user set ana --email ana@example.org");
    ana.run(&set_email).await.expect(77);
    cluster.cli().ok(&set_email).await;

    let id = ana.ok(&words("-o quiet job submit --name held --hold --notify -- private")).await;
    ana.ok(&words("job cancel held --reason private")).await;
    mailbox.wait_for_lines("delivered", 1).await;
    let expected = json!({
        "kind": "job", "id": id, "name": "held", "state": "Cancelled", "owner": "ana", "email": "ana@example.org",
        "message": "job held was cancelled",
    });
    assert_eq!(mailbox.messages(), [expected]);

    fs::write(cluster.dir().join("ci.toml"), "name = 'ci'\njobs.a.run = 'true'\njobs.b.run = 'false'").unwrap();
    ana.ok(&words("job run --name silent --notify=failure -- true")).await;
    ana.run(&words("pipeline run -f ci.toml --notify=failure")).await.expect(1);
    ana.run(&words("pipeline retry ci")).await;
    ana.ok(&words("sbatch -J batch --hold --mail-type=FAIL --wrap true")).await;
    ana.ok(&words("job cancel batch")).await;
    mailbox.wait_for_lines("delivered", 4).await;
    let expected = [
        "job batch was cancelled",
        "job held was cancelled",
        "pipeline ci failed: 1 of 1 jobs did not succeed",
        "pipeline ci failed: 1 of 2 jobs did not succeed",
    ];
    assert_eq!(mailbox.texts(), expected);
}

#[tokio::test]
async fn elections_during_deliveries_lose_no_message() {
    let (mailbox, mut cluster) = Mailbox::with_cluster(3).await;
    cluster.lead(0).await;
    let faults = ["sweep.fails", "slow.hangs"].map(|name| mailbox.0.path().join(name));
    for fault in &faults {
        fs::write(fault, "").unwrap();
    }

    // Neither a failing delivery nor a hanging one blocks a later one.
    for flags in ["--name sweep --array 1-3", "--name slow", "--name quick"] {
        cluster.cli().ok(&words(&format!("job run --notify {flags} -- true"))).await;
    }
    mailbox.wait_for_lines("delivered", 1).await;
    mailbox.wait_for_lines("slow.hangs", 1).await;

    // A follower reports the leader's failure, without the command's stderr.
    let failure = || async {
        Some(cluster.cli_at(2).run(&["doctor"]).await.text()).filter(|found| found.contains("notifications fail"))
    };
    let found = wait::until("doctor reports the failure", WAIT_TIMEOUT, failure).await;
    assert!(!found.contains("secret"), "{found}");

    // One leader resigns and the next one dies, both while the command runs.
    cluster.lead(1).await;
    mailbox.wait_for_lines("slow.hangs", 2).await;
    cluster.nodes[1].kill();
    mailbox.wait_for_lines("slow.hangs", 3).await;
    for fault in &faults {
        fs::remove_file(fault).unwrap();
    }

    let expected = [
        "array sweep succeeded: 3 of 3 tasks succeeded",
        "job quick succeeded: exit code 0",
        "job slow succeeded: exit code 0",
    ];
    let has_all = || async { expected.iter().all(|text| mailbox.read("delivered").contains(text)) };
    wait::until_true("all messages have arrived", WAIT_TIMEOUT, has_all).await;
    let is_resolved = || async { !cluster.cli_at(2).run(&["doctor"]).await.text().contains("notifications") };
    wait::until_true("the finding is resolved", WAIT_TIMEOUT, is_resolved).await;
}

#[tokio::test]
async fn without_a_command_notify_is_rejected_and_mail_type_is_ignored() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    fs::write(cluster.dir().join("job.toml"), "run = 'true'\nnotify = true").unwrap();
    fs::write(cluster.dir().join("plain.toml"), "name = 'p'\njobs.a.run = 'true'").unwrap();
    fs::write(cluster.dir().join("inner.toml"), "name = 'p'\njobs.a = {run = 'true', notify = true}").unwrap();

    for line in [
        "job submit --notify -- true",
        "job submit --dry-run -f job.toml",
        "pipeline submit -f plain.toml --notify",
        "pipeline submit -f inner.toml",
        "schedule put nightly --cron @daily -f job.toml",
        "schedule put nightly --cron @daily -f inner.toml",
    ] {
        let error = cli.run(&words(line)).await.expect(2).stderr;
        assert!(error.contains("[notify] command"), "{line}: {error}");
    }
    assert_eq!(cli.ok(&words("-o quiet pipeline list")).await, "");

    cli.ok(&words("sbatch -J batch --hold --mail-type=END --wrap true")).await;
    assert_eq!(cluster.job("batch").await["spec"].get("notify"), None);
}
