//! If a Docker engine cannot make a worker, the user sees why, and other jobs run.

use std::{os::unix::net::UnixListener, time::Instant};

use cluster_tests::{
    docker_cluster::{DockerCluster, WAIT_TIMEOUT, agent_setting},
    wait,
};
use hodei_engine::{BUSYBOX, Registry};
use serde_json::Value;

/// The failure, the options of a job that causes it, and the name that `explain` gives it.
type Row = (&'static str, Vec<String>, &'static str);

#[tokio::test]
#[ignore = "needs root"]
async fn each_failure_is_named_in_one_line_and_other_jobs_go_on() {
    let docker = DockerCluster::start().await;
    let registry = Registry::start(&docker.engine, BUSYBOX);
    let password = docker.dir().join("password");
    std::fs::write(&password, "puller:wrong").unwrap();
    docker.ok(&["secret", "put", "registry/127.0.0.1_5000", "-f", password.to_str().unwrap()]);
    let socket = docker.dir().join("dead");
    drop(UnixListener::bind(&socket).unwrap());
    let engines = [("nothing", docker.dir().join("nothing")), ("dead", socket)];
    for (name, socket) in &engines {
        let host = format!("host=unix://{}", socket.display());
        docker.ok(&[
            "provider",
            "add",
            name,
            "--kind",
            "docker",
            "--node",
            "1",
            "--set",
            &host,
            "--set",
            &agent_setting(),
        ]);
        docker.ok(&["pool", "set", name, "--provider", name]);
    }
    docker.ok(&["pool", "set", "airtight", "--provider", "docker", "--pull", "never"]);
    let on = |pool: &str, image: &str, more: &[&str]| -> Vec<String> {
        ["--pool", pool, "--image", image].iter().chain(more).map(|&word| word.to_owned()).collect()
    };
    let rows: [Row; 8] = [
        ("missing image", on("airtight", "nothing:here", &[]), "image_missing"),
        ("registry out of reach", on("builders", "nothing:here", &[]), "start_timeout"),
        ("wrong password", on("builders", &registry.name(BUSYBOX), &[]), "image_denied"),
        ("no engine", on("nothing", BUSYBOX, &[]), "unreachable"),
        ("dead engine", on("dead", BUSYBOX, &[]), "unreachable"),
        ("no GPU", on("builders", BUSYBOX, &["--gpu", "1"]), "no_gpu"),
        ("more memory than there is", on("builders", BUSYBOX, &["--memory", "64TiB"]), "unschedulable"),
        ("unknown pool", on("elsewhere", BUSYBOX, &[]), "elsewhere"),
    ];
    let jobs = rows.each_ref().map(|(what, options, kind)| {
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        let submitted = Instant::now();
        let job = docker.ok(&[&["job", "submit", "--output", "quiet"], options.as_slice(), &["--", "true"]].concat());
        (*what, *kind, job, submitted)
    });
    for (what, kind, job, submitted) in &jobs {
        let line = told(&docker, job, kind).await;
        println!("{what}: {:.1} s: {line}", submitted.elapsed().as_secs_f64());
    }
    docker.ok(&["job", "run", "--image", BUSYBOX, "--", "true"]);

    docker.engine.fill_disk();
    let job = docker.submit(BUSYBOX, "echo at last");
    println!("full disk: {}", told(&docker, &job, "disk_full").await);
    docker.engine.free_disk();
    assert_eq!(docker.run(&["job", "wait", &job]).status.code(), Some(0));
    for (.., job, _) in &jobs {
        // Jobs that have failed cannot be cancelled.
        let _ = docker.run(&["job", "cancel", job]);
    }
    docker.nothing_is_left().await;
}

/// The line of `explain` that names the failure. Waits until there is one.
async fn told(docker: &DockerCluster, job: &str, kind: &str) -> String {
    wait::until(&format!("explain says {kind}"), WAIT_TIMEOUT, || async {
        // Read the state first, because the job may end between the two commands.
        let before: Value = docker.json(&["job", "get", job]);
        let said = docker.ok(&["job", "explain", job]);
        let mut lines = said.lines().filter(|line| line.contains(kind)).map(ToOwned::to_owned);
        let line = lines.next();
        assert!(line.is_some() || before["state"] == "Pending", "the job has ended before it was told why:\n{said}");
        line
    })
    .await
}
