//! Two users with names: neither gets the other's secret, and neither changes the other's work.

use std::fs;

use cluster_tests::{Cli, Cluster, cluster::SETTLE_TIMEOUT, wait};

const NOT_ALLOWED: i32 = 77;
const WITH_SECRET: &str = "name = 'read'\n[jobs.read]\nrun = 'true'\nsecrets = [{name = 'db', env = 'DB'}]\n";
/// Is not due during the test.
const CRON: &str = "--cron=0 0 29 2 *";

pub async fn assert_refused(user: &Cli, args: &[&str], why: &str) {
    let output = user.run(args).await.expect(NOT_ALLOWED);
    assert!(output.stderr.contains(why), "{args:?}: {}", output.stderr);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_user_gets_neither_the_secret_nor_the_work_of_another() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let admin = cluster.cli();
    let ana = cluster.enroll_user("ana").await;
    let bob = cluster.enroll_user("bob").await;
    admin.ok(&["cluster", "set", "--rights", "owners"]).await;
    admin.ok(&["team", "put", "web", "--member", "ana", "--member", "bob"]).await;
    admin.run_with_input(&["secret", "put", "db", "--for", "Ana"], Some("hunter2")).await.expect(0);
    let file = cluster.dir().join("read.toml").display().to_string();
    fs::write(&file, WITH_SECRET).unwrap();

    let reading = [
        "-o",
        "quiet",
        "job",
        "submit",
        "--team=web",
        "--secret",
        "db=DB",
        "--",
        "sh",
        "-c",
        "test $DB = hunter2 && sleep 600",
    ];
    let job = ana.ok(&reading).await;
    cluster.wait_state(&job, "Running").await;
    for (user, jobs) in [("ana", job.as_str()), ("bob", "")] {
        assert_eq!(bob.ok(&["-o", "quiet", "job", "list", "--user", user]).await, jobs);
    }
    let denied = "bob may not use the secret db";
    assert_refused(&bob, &reading, denied).await;
    let exec = bob.run(&["job", "exec", &job, "--", "env"]).await;
    assert!(exec.stderr.contains("belongs to ana") && exec.text().is_empty(), "{}", exec.stderr);
    assert_refused(&bob, &["schedule", "put", "steal", "-f", &file, CRON], denied).await;
    ana.ok(&["schedule", "put", "own", "-f", &file, "--team=web", CRON]).await;
    ana.ok(&["template", "put", "read", "-f", &file]).await;
    ana.ok(&["schedule", "put", "nightly", "--template", "read", CRON]).await;
    assert_refused(&bob, &["schedule", "run", "own"], denied).await;
    assert_refused(&bob, &["schedule", "run", "nightly"], "belongs to ana").await;
    assert_refused(&bob, &["template", "put", "read", "-f", &file], "belongs to ana").await;
    let output = bob.run(&["pipeline", "run", "--template", "read"]).await;
    assert!(output.stderr.contains(denied), "{}", output.stderr);
    assert_eq!(admin.json(&["pipeline", "list"]).await, serde_json::json!([]));

    // Only a team changes each other's work.
    let shared = admin.run(&["cluster", "set", "--rights", "shared"]).await.expect(2);
    assert!(shared.stderr.contains("form a team"), "{}", shared.stderr);
    bob.ok(&["job", "cancel", &job]).await;
    cluster.wait_state(&job, "Cancelled").await;
    assert_refused(&bob, &["job", "retry", &job], denied).await;

    // The secret is denied between the submission and the start.
    let held = ana.ok(&["-o", "quiet", "job", "submit", "--hold", "--secret", "db=DB", "--", "true"]).await;
    admin.ok(&["user", "rename", "ana", "anna"]).await;
    assert_eq!(admin.ok(&["secret", "deny", "db", "ana"]).await, "secret db is for role:admin");
    ana.ok(&["job", "release", &held]).await;
    cluster.wait_state(&held, "Failed").await;
    let failed = admin.json(&["job", "get", &held]).await;
    assert_eq!(failed["submitted_by_name"], "anna");
    assert!(failed["reason"].to_string().contains("anna may not use the secret db"), "{failed}");
    assert_eq!(failed["reason"]["cause"], "no_secret");

    // What anna has put does not get the secret when bob runs it.
    admin.ok(&["secret", "allow", "db", "bob"]).await;
    assert_refused(&bob, &["schedule", "run", "own"], "anna may not use the secret db").await;
    admin.ok(&["user", "revoke", "BOB"]).await;
    bob.run(&["job", "list"]).await.expect(NOT_ALLOWED);
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_rollback_of_a_revoked_user_is_held_and_is_a_finding() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let admin = cluster.cli();
    let ana = cluster.enroll_user("ana").await;
    admin.ok(&["cluster", "set", "--rights", "owners"]).await;
    let file = "name = 'release'\njobs.deploy.run = 'until test -e gate; do sleep 0.1; done; false'\n\
                jobs.back = {depends_on = 'deploy', if = 'failure', undoes = 'deploy', run = 'true'}";
    fs::write(cluster.dir().join("release.toml"), file).unwrap();
    ana.ok(&["pipeline", "submit", "-f", "release.toml"]).await;
    cluster.wait_state("deploy", "Running").await;
    admin.ok(&["user", "revoke", "ana"]).await;
    let is_found = || async { admin.run(&["doctor", "--output", "json"]).await.text().contains("rollback_held") };
    assert!(!is_found().await);
    // The job may end before the command does.
    admin.run(&["job", "exec", "deploy", "--", "touch", "gate"]).await;
    wait::until_true("doctor finds the rollback", SETTLE_TIMEOUT, is_found).await;
    admin.ok(&["job", "release", "back"]).await;
    cluster.wait_state("back", "Succeeded").await;
    assert!(!is_found().await);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_download_on_a_terminal_asks_before_a_name_means_another_users_job() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let ana = cluster.enroll_user("ana").await;
    let bob = cluster.enroll_user("bob").await;
    cluster.cli().ok(&["cluster", "set", "--rights", "owners"]).await;
    ana.ok(&["job", "run", "--name", "train", "--output-file", "model", "--", "touch", "model"]).await;

    for (user, answer, is_downloaded) in [(&bob, "n", false), (&bob, "y", true), (&ana, "n", true)] {
        // `script` gives the download a terminal.
        let download = user.command(&[]);
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell.arg("-c").arg(format!(r#"echo {answer} | script -qec '"$PROGRAM" job download train' /dev/null"#));
        shell.env("PROGRAM", download.get_program()).current_dir(cluster.dir()).kill_on_drop(true);
        shell.envs(download.get_envs().filter_map(|(name, value)| Some((name, value?))));

        let output = tokio::time::timeout(SETTLE_TIMEOUT, shell.output()).await.unwrap().unwrap();
        assert_eq!(output.status.success(), is_downloaded, "{output:?}");
        assert_eq!(fs::remove_file(cluster.dir().join("model")).is_ok(), is_downloaded);
    }
}
