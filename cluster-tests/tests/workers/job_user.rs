//! Jobs can run as other users, who cannot read the agent's files.

use std::{fs, time::Instant};

use cluster_tests::{Cluster, timing};

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_runs_as_the_user_that_it_names_with_that_users_environment() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let look = "id -un; id -Gn; echo $HOME $USER $LOGNAME; pwd >/dev/null && touch mine && stat -c %U . mine";
    let job = cluster.submit(&["--user", "nobody"], &["bash", "-c", look]).await;
    cluster.wait_state(&job, "Succeeded").await;
    let home = nix::unistd::User::from_name("nobody").unwrap().unwrap().dir;
    let expected = format!("nobody\nnogroup\n{} nobody nobody\nnobody\nnobody", home.display());
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, expected);
    assert_eq!(cluster.job(&job).await["spec"]["user"], "nobody");

    // The same user in a job file with a script.
    let file = cluster.dir().join("job.toml");
    fs::write(&file, "user = 'nobody'\n[command.script]\ncontent = 'id -un'\n").unwrap();
    let args = ["job", "submit", "-f", file.to_str().unwrap(), "--output", "quiet"];
    let job = cluster.cli().ok(&args).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "nobody");
}

#[tokio::test]
#[ignore = "needs root"]
async fn by_default_jobs_run_as_the_user_that_the_agent_is_told_and_cannot_read_its_files() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &["--job-user", "nobody"]).await;
    let data = cluster.agents[agent].data.clone();
    let look = format!(
        "id -un; ls {0} || echo no; ls {0}/attempts || echo no; ls {0}/pki || echo no; cat {0}/pki/* || echo no; \
         cat {0}/attempts/$HODEI_JOB_ID-1/* || echo no; cat /proc/$PPID/environ || echo no; kill -9 $PPID || echo no",
        data.display()
    );
    let job = cluster.submit(&[], &["bash", "-c", &look]).await;
    cluster.wait_state(&job, "Succeeded").await;
    let log = cluster.client(0).follow(&job).await.unwrap();
    let out = log.bytes(cluster_tests::client::STDOUT);
    assert_eq!(String::from_utf8_lossy(&out), format!("nobody\n{}", "no\n".repeat(7)));
    let job = cluster.submit(&["--user", "root"], &["id", "-un"]).await;
    let job = cluster.wait_state(&job, "Failed").await;
    assert_eq!(job["reason"]["cause"], "not_permitted", "{job}");
    assert_eq!(job["reason"]["message"], "user root: on this worker jobs run as nobody only");

    cluster.agents[agent].kill();
    let allows = ["--job-user", "nobody", "--allow-user", "root", "--label", "root=yes"];
    let other = cluster.agent(&[0], &allows).await;
    let other = cluster.agents[other].worker.clone();
    let labels = cluster.wait_worker(&other, |_| true).await["labels"].clone();
    assert_eq!(labels["hodei.users"], "nobody,root", "{labels}");
    let job = cluster.submit(&["--user", "root", "--constraint", "label.root=yes"], &["id", "-un"]).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "root");
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_and_commands_reach_an_isolated_job() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--isolate"]).await;
    let work = "id -u >/tmp/uid; until [ -e /dev/shm/gate ]; do sleep 0.01; done; cp /tmp/uid out";
    let job = cluster.submit(&["--output-file", "out"], &["sh", "-c", work]).await;
    cluster.wait_state(&job, "Running").await;
    let look = r#"until [ -s /tmp/uid ]; do sleep 0.01; done; [ "$(id -u)" = "$(cat /tmp/uid)" ] && [ ! -e /proc/1 ] &&
        grep NoNewPrivs /proc/self/status"#;
    assert_eq!(cluster.cli().ok(&["job", "exec", &job, "--", "sh", "-c", look]).await, "NoNewPrivs:\t1");
    // The job may end before the command does.
    cluster.cli().run(&["job", "exec", &job, "--", "touch", "/dev/shm/gate"]).await;
    cluster.wait_state(&job, "Succeeded").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn isolated_tasks_run_at_four_fifths_of_the_rate() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--label", "kind=plain"]).await;
    cluster.agent(&[0], &["--label", "kind=isolated", "--isolate"]).await;
    let (rounds, tasks) = if timing::is_enforced() { (5, "1-2000") } else { (1, "1-20") };
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (constraint, times) in ["label.kind=plain", "label.kind=isolated"].into_iter().zip(&mut times) {
            let began = Instant::now();
            let array = cluster.submit(&["--array", tasks, "--constraint", constraint], &["true"]).await;
            cluster.cli().ok(&["job", "wait", &array]).await;
            times.push(began.elapsed());
            times.sort();
        }
    }
    let [plain, isolated] = times.map(|times| times[rounds / 2]);
    timing::within("isolated tasks", isolated, plain.div_f64(0.8));
}

#[tokio::test]
async fn an_unknown_user_has_an_exit_code_and_a_reason_of_its_own() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let output = cluster.cli().run(&["job", "run", "--user", "nobody-of-that-name", "--", "true"]).await;
    assert_eq!(output.code, 126, "{}", output.stderr);
    let end = cluster.job("last").await;
    assert_eq!((&end["reason"]["kind"], &end["reason"]["cause"]), (&"could_not_start".into(), &"not_permitted".into()));
    assert!(end["reason"]["message"].as_str().unwrap().contains("nobody-of-that-name"), "{end}");
    // An invalid name is refused before anything is submitted.
    cluster.cli().run(&["job", "submit", "--user", "", "--", "true"]).await.expect(2);
    let long = "x".repeat(65);
    let output = cluster.cli().run(&["job", "submit", "--user", &long, "--", "true"]).await.expect(2);
    assert!(output.stderr.contains("user: expected 1 to 64 bytes"), "{}", output.stderr);
}
