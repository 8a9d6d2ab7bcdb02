//! Services beside a job, on a real Docker engine. Busybox's web server stands for a database; the suites `forge` and
//! `kubernetes` run PostgreSQL.

use cluster_tests::{
    docker_cluster::{DockerCluster, SERVICE_SITES, SITES, WAIT_TIMEOUT},
    wait,
};
use hodei_engine::BUSYBOX;

/// A value of `--service` that runs a script. The script must have no comma.
fn service(name: &str, port: u16, script: &str) -> String {
    format!("{name}={BUSYBOX},port={port},memory=64MiB,env=WORD={name},command=sh,command=-c,command={script}")
}

/// A service that serves its name, and what it can see of the job's worker. It listens only after a second.
fn web_server(name: &str, port: u16) -> String {
    let page = "echo $WORD $HODEI_TOKEN $(ls -d /cache /.hodei-agent 2> /dev/null) > index.html";
    service(name, port, &format!("echo starting {name}; {page}; sleep 1; exec busybox httpd -f -vv -p {port}"))
}

fn submit(docker: &DockerCluster, services: &[&str], script: &str) -> String {
    let mut arguments = vec!["job", "submit", "--output", "quiet", "--image", BUSYBOX];
    arguments.extend(services.iter().flat_map(|service| ["--service", service]));
    docker.ok(&[&arguments[..], &["--", "sh", "-c", script]].concat())
}

fn exit_code(docker: &DockerCluster, job: &str) -> Option<i32> {
    docker.run(&["job", "wait", job, "--timeout", "3m"]).status.code()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_reaches_its_own_services_and_their_output_outlives_them() {
    let docker = DockerCluster::start().await;
    docker.offer(&["--set", "mounts=cache:/cache"]);
    docker.ok(&["pool", "set", "builders", "--idle", "60s", "--jobs-per-worker", "0", "--slots", "2"]);
    let services = [web_server("db", 80), web_server("queue", 8080)];
    let services = [services[0].as_str(), services[1].as_str()];

    let script = "busybox wget -qO- http://db/ http://localhost:8080/; until [ -e /gate ]; do sleep 0.05; done";
    let jobs = [submit(&docker, &services, script), submit(&docker, &services, script)];
    for job in &jobs {
        let has_fetched = || async { docker.ok(&["job", "logs", job]) == "db\nqueue" };
        wait::until_true("the job has asked both services", WAIT_TIMEOUT, has_fetched).await;
    }
    assert_eq!(docker.engine.docker(&["ps", "--quiet"]).lines().count(), 6, "each job has its own three containers");
    assert!(docker.ok(&["job", "logs", &jobs[0], "--service", "db"]).starts_with("starting db\n"));

    for job in &jobs {
        docker.run(&["job", "exec", job, "--", "touch", "/gate"]);
        assert_eq!(exit_code(&docker, job), Some(0));
    }
    docker.nothing_is_left().await;
    let output = docker.ok(&["job", "logs", &jobs[1], "--service", "queue"]);
    assert!(output.starts_with("starting queue\n") && output.matches("response:200").count() == 1, "{output}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_broken_service_fails_its_job_with_its_output_and_delays_no_other() {
    let docker = DockerCluster::start().await;
    docker.ok(&["pool", "set", "builders", "--idle", "60s", "--pull", "never"]);
    let exits = submit(&docker, &[&service("db", 80, "echo first; echo no password >&2; exit 3")], "true");
    let cannot_start = submit(&docker, &[&format!("db={BUSYBOX},port=80,command=nothing")], "true");
    let has_no_image = submit(&docker, &["db=nothing:here,port=80"], "true");
    let works = submit(&docker, &[&web_server("db", 80)], "true");

    assert_eq!(exit_code(&docker, &works), Some(0));
    for (job, expected) in [
        (&exits, "service_failed: the service db exited with code 3: "),
        (&exits, "no password"),
        (&cannot_start, "service_failed: the service db: "),
        (&has_no_image, "image_missing: the service db: nothing:here"),
    ] {
        assert_eq!(exit_code(&docker, job), Some(125));
        let reason = docker.json(&["job", "get", job])["reason"].to_string();
        assert!(reason.contains(expected), "{reason}");
    }

    docker.nothing_is_left().await;
    let last_line = docker.ok(&["job", "logs", &exits, "--service", "db", "--tail", "1"]);
    assert_eq!(last_line, "[hodei] the service db exited with code 3");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_job_names_its_dead_service_whose_output_has_no_secret() {
    let docker = DockerCluster::start().await;
    let file = docker.dir().join("token");
    std::fs::write(&file, "s3cr3t-value").unwrap();
    docker.ok(&["secret", "put", "token", "--file", file.to_str().unwrap()]);
    docker.ok(&["pool", "set", "builders", "--idle", "60s", "--allow-image", BUSYBOX]);

    // The service exits once it has logged a request for the token.
    let script = "busybox httpd -f -vv 2> log & until busybox grep url: log; do sleep 0.05; done; kill $!; exit 7";
    let web = service("web", 80, script);
    let client = "busybox wget -qO- http://web/$TOKEN; until [ -e /gate ]; do sleep 0.05; done; exit 1";
    let submit = ["job", "submit", "-o", "quiet", "--image", BUSYBOX, "--secret", "token=TOKEN", "--service", &web];
    let job = docker.ok(&[&submit[..], &["--", "sh", "-c", client]].concat());

    let output = || docker.ok(&["job", "logs", &job, "--service", "web"]);
    wait::until_true("the service has exited", WAIT_TIMEOUT, || async { output().ends_with("with code 7") }).await;
    assert!(output().contains("url:/************\n"), "{}", output());

    docker.run(&["job", "exec", &job, "--", "touch", "/gate"]);
    docker.nothing_is_left().await;
    assert!(output().contains("url:/************\n"), "{}", output());
    for command in [&["logs"][..], &["logs", "--follow"], &["get"]] {
        let notes = String::from_utf8(docker.run(&[&["job"], command, &[&job]].concat()).stderr).unwrap();
        assert!(notes.contains("hodei: the service web exited with code 7; see"), "{command:?}: {notes}");
    }

    let forbidden = docker.run(&["job", "submit", "--image", BUSYBOX, "--service", "db=other:1,port=80", "--", "true"]);
    let warning = String::from_utf8(forbidden.stderr).unwrap();
    assert!(warning.contains("--allow-image excludes other:1, a service's image"), "{warning}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_pipeline_names_the_dead_service() {
    let docker = DockerCluster::start().await;
    docker.ok(&["pool", "set", "builders", "--idle", "60s"]);
    let web = web_server("web", 80);
    let run = "until [ -e /gate ]; do sleep 0.05; done; exit 1";
    let file = docker.dir().join("p.json");
    let pipeline = serde_json::json!({"name": "p", "jobs": {"t": {"image": BUSYBOX, "service": web, "run": run}}});
    std::fs::write(&file, pipeline.to_string()).unwrap();
    docker.ok(&["pipeline", "submit", "-f", file.to_str().unwrap()]);
    docker.runs("t").await;

    let container = docker.engine.docker(&["ps", "--quiet", "--filter", "label=hodei.service"]);
    docker.engine.docker(&["kill", &container]);
    docker.run(&["job", "exec", "t", "--", "touch", "/gate"]);

    for command in [&["pipeline", "wait", "p"][..], &["pipeline", "get", "p"], &["job", "logs", "--pipeline", "p"]] {
        let notes = String::from_utf8(docker.run(command).stderr).unwrap();
        assert!(notes.contains("hodei: job t: the service web exited with code 137"), "{command:?}: {notes}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_port_that_stays_closed_is_named_and_fails_the_job() {
    let docker = DockerCluster::start().await;
    docker.ok(&["pool", "set", "builders", "--idle", "60s", "--start-within", "15s"]);
    let job = submit(&docker, &[&service("db", 81, "echo listening on 80; exec busybox httpd -f -p 80")], "true");

    let waiting = "waiting for the service db on port 81: listening on 80";
    let is_explained = || async { docker.ok(&["job", "explain", &job]).contains(waiting) };
    wait::until_true("the wait is explained", WAIT_TIMEOUT, is_explained).await;
    assert_eq!(docker.ok(&["job", "logs", &job, "--service", "db"]), "listening on 80");

    assert_eq!(exit_code(&docker, &job), Some(125));
    let reason = docker.json(&["job", "get", &job])["reason"].to_string();
    assert!(reason.contains("service_failed") && reason.contains(waiting), "{reason}");
    docker.nothing_is_left().await;
}

/// The node that manages the workers dies at each step of creating and removing one, and the leader with it.
#[tokio::test]
#[ignore = "needs root"]
async fn whenever_nodes_die_no_service_is_left() {
    let mut docker = DockerCluster::of(3, true).await;
    let services = [web_server("db", 80), web_server("queue", 8080)];
    let sites = SITES.iter().filter(|site| !site.ends_with("sweep") && !site.ends_with("stop")).chain(SERVICE_SITES);

    for site in sites {
        let leader = docker.leader().await;
        docker.arm(site);
        let job = submit(&docker, &[&services[0], &services[1]], "busybox wget -qO- http://queue:8080/");
        let dead = docker.dead_at(site).await;
        if leader != dead {
            docker.restart(leader).await;
        }
        docker.restart(dead).await;

        assert_eq!(exit_code(&docker, &job), Some(0), "{site}");
        docker.nothing_is_left().await;
        assert_eq!(docker.ok(&["job", "logs", &job]), "queue", "{site}");
        assert_eq!(docker.ok(&["job", "logs", &job, "--service", "db"]), "starting db", "{site}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_services_of_a_worker_that_somebody_has_removed_are_swept() {
    let docker = DockerCluster::start().await;
    // The removal proves no end, so the worker counts as gone only when the lease has expired.
    let once = ["job", "submit", "--output", "quiet", "--lost-after", "15s", "--retry-infrastructure", "0"];
    let job = docker
        .ok(&[&once[..], &["--image", BUSYBOX, "--service", &web_server("db", 80), "--", "sleep", "600"]].concat());
    docker.runs(&job).await;

    let worker = docker.engine.docker(&["ps", "--quiet", "--filter", "label=hodei.services"]);
    docker.engine.docker(&["rm", "--force", &worker]);

    docker.nothing_is_left().await;
    assert_eq!(docker.ok(&["job", "logs", &job, "--service", "db"]), "starting db");
}
