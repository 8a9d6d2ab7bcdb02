//! Jobs in images, on a real Docker engine.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{
    docker_cluster::{DockerCluster, SITES, WAIT_TIMEOUT},
    wait,
};
use hodei_engine::BUSYBOX;

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_runs_in_its_image_and_leaves_nothing() {
    let docker = DockerCluster::start().await;
    let said = docker.ok(&["job", "run", "--image", BUSYBOX, "--", "sh", "-c", "busybox | head -c 7; hostname"]);
    assert!(said.starts_with("BusyBox"), "{said}");
    // Each job gets a new worker.
    let [sent, out] = ["sent", "out"].map(|name| docker.dir().join(name).display().to_string());
    fs::write(&sent, "there and back").unwrap();
    let run = ["job", "run", "--image", BUSYBOX, "--input-file", &sent, "--output-file", "copy", "--fetch", &out];
    let other = docker.ok(&[&run[..], &["--", "sh", "-c", "hostname; busybox cp sent copy"]].concat());
    assert!(!said.ends_with(&other), "{said} {other}");
    assert_eq!(fs::read_to_string(format!("{out}/copy")).unwrap(), "there and back");
    docker.nothing_is_left().await;
    // The engine is cleaned while the agent of a worker starts. With so little CPU, the start takes long.
    let job = docker.ok(&["job", "submit", "--output", "quiet", "--image", BUSYBOX, "--cpu", "0.02", "--", "true"]);
    let container = wait::until("a container runs", WAIT_TIMEOUT, || async {
        Some(docker.engine.docker(&["ps", "--quiet"])).filter(|containers| containers.lines().count() == 1)
    })
    .await;
    docker.engine.docker(&["rm", "--force", &container]);
    assert_eq!(docker.run(&["job", "wait", &job, "--timeout", "60s"]).status.code(), Some(0));
    docker.nothing_is_left().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_missing_image_is_reported_and_other_jobs_run() {
    let docker = DockerCluster::start().await;
    docker.ok(&["pool", "set", "airtight", "--provider", "docker", "--pull", "never"]);
    let missing = ["--pool", "airtight", "--image", "nothing:here", "--", "true"];
    let job = docker.ok(&[["job", "submit", "--output", "quiet"].as_slice(), &missing].concat());
    wait::until_true("the reason is told", WAIT_TIMEOUT, || async {
        let answer = docker.json(&["job", "explain", &job]);
        answer["blocker"] == "not_made" && answer["pools"][0]["failure"] == "image_missing"
    })
    .await;
    docker.ok(&["job", "run", "--image", BUSYBOX, "--", "true"]);
    let ended = docker.run(&["job", "wait", &job]);
    assert_eq!(ended.status.code(), Some(125), "{}", String::from_utf8_lossy(&ended.stderr));
    assert_eq!(docker.json(&["job", "get", &job])["reason"]["kind"], "not_provisioned");
    docker.nothing_is_left().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_fails_with_advice_if_the_agent_is_linked_dynamically() {
    let docker = DockerCluster::start().await;
    docker.offer(&["--set", "agent=/bin/bash"]);
    let provider = docker.ok(&["provider", "get", "docker"]);
    assert!(provider.contains("/bin/bash is linked dynamically"), "{provider}");
    let job = docker.submit(BUSYBOX, "true");
    assert_eq!(docker.run(&["job", "wait", &job, "--timeout", "60s"]).status.code(), Some(125));
    let reason = &docker.json(&["job", "get", &job])["reason"];
    assert!(reason["kind"] == "not_provisioned" && reason.to_string().contains("+crt-static"), "{reason}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_outlives_its_node_and_the_end_of_its_engine_is_noticed() {
    let mut docker = DockerCluster::start().await;
    let gate = "while [ ! -e /gate ]; do sleep 0.05; done; echo through";
    let job = docker.submit(BUSYBOX, gate);
    docker.runs(&job).await;
    docker.restart(0).await;
    let inside = async || docker.run(&["job", "exec", &job, "--", "busybox"]).stdout.starts_with(b"BusyBox");
    wait::until_true("the agent is back, and runs commands inside the image", WAIT_TIMEOUT, inside).await;
    let container = docker.engine.docker(&["ps", "--quiet"]);
    docker.engine.docker(&["exec", &container, "touch", "/gate"]);
    assert_eq!(docker.run(&["job", "wait", &job]).status.code(), Some(0));
    assert_eq!(docker.ok(&["job", "logs", &job]), "through");
    let ended = docker.json(&["job", "get", &job]);
    assert_eq!(ended["attempt"], 1, "it was not started again: {ended}");
    docker.nothing_is_left().await;

    // When a container has provably ended, its attempt ends at once, long before the lease expires. This holds if the
    // container dies, and if somebody removes a busy worker.
    let job = docker.submit(BUSYBOX, "sleep 600");
    docker.runs(&job).await;
    let attempt = || docker.json(&["job", "get", &job])["attempt"].as_u64();
    let container = docker.engine.docker(&["ps", "--quiet"]);
    docker.engine.docker(&["kill", &container]);
    wait::until_true("the job is tried again", WAIT_TIMEOUT, || async { attempt() == Some(2) }).await;
    docker.runs(&job).await;
    let workers = docker.json(&["worker", "list"]);
    let busy = workers.as_array().unwrap().iter().find(|worker| worker["state"] == "Busy").unwrap();
    docker.ok(&["worker", "remove", "--force", busy["id"].as_str().unwrap()]);
    wait::until_true("the job is tried again", WAIT_TIMEOUT, || async { attempt() == Some(3) }).await;
    docker.ok(&["job", "cancel", &job]);
    docker.nothing_is_left().await;
}

/// The node that manages the workers dies at each step of making, releasing and removing workers. In every other round,
/// the leader dies with it. `HODEI_KILLS` sets the number of rounds.
#[tokio::test]
#[ignore = "needs root"]
async fn whenever_nodes_die_each_job_runs_once_and_nothing_is_left() {
    let mut docker = DockerCluster::of(3, true).await;
    let rounds =
        std::env::var("HODEI_KILLS").map_or(SITES.len(), |kills| kills.parse().expect("HODEI_KILLS: a number"));
    let mut jobs = Vec::new();
    for round in 0..rounds {
        let site = SITES[round % SITES.len()];
        let leader = docker.leader().await;
        docker.arm(site);
        let job = docker.submit(BUSYBOX, "sleep 0.3; echo once");
        if site.ends_with("sweep") {
            leave_a_stray(&docker, round);
        }
        let dead = docker.dead_at(site).await;
        let workers = docker.engine.docker(&["ps", "--all", "--format", r#"{{.Label "hodei.worker.id"}}"#]);
        let workers: Vec<&str> = workers.lines().filter(|worker| !worker.is_empty()).collect();
        let different = workers.iter().collect::<BTreeSet<_>>().len();
        assert_eq!(different, workers.len(), "{site}: a worker was made twice: {workers:?}");
        if round % 2 == 1 && leader != dead {
            docker.restart(leader).await;
        }
        docker.restart(dead).await;
        jobs.push(job);
    }
    for job in jobs {
        assert_eq!(docker.run(&["job", "wait", &job]).status.code(), Some(0));
        assert_eq!(docker.ok(&["job", "logs", &job]), "once");
        assert_eq!(docker.json(&["job", "get", &job])["attempt"], 1, "a busy worker was ended");
    }
    let begun = Instant::now();
    docker.nothing_is_left().await;
    assert!(begun.elapsed() < Duration::from_secs(30), "containers were left for {:?}", begun.elapsed());
    println!("nodes killed while they made workers: {rounds}");
}

/// Creates a container that the cluster has made but does not know any more. Then changes the provider's settings, so
/// that the node looks for such containers at once.
fn leave_a_stray(docker: &DockerCluster, round: usize) {
    let cluster = format!("hodei.cluster={}", docker.json(&["cluster", "status"])["cluster_id"].as_str().unwrap());
    let worker = format!("hodei.worker.id=01890000-0000-7000-8000-{round:012}");
    let labels = ["--label", "hodei.worker=true", "--label", "hodei.provider=docker", "--label", &cluster];
    docker.engine.docker(&[&["create", "--label", &worker], labels.as_slice(), &[BUSYBOX, "true"]].concat());
    docker.offer(if round.is_multiple_of(2) { &["--set", "network=bridge"] } else { &["--unset", "network"] });
}

#[tokio::test]
#[ignore = "needs root"]
async fn builds_have_one_path_and_share_their_mounts() {
    let docker = DockerCluster::start().await;
    docker.engine.import("builder:1", &["USER 1000"]);
    let run = |script: &str| docker.ok(&["job", "run", "--image", "builder:1", "--", "sh", "-ec", script]);

    // A missing path is the provider's failure, and the job waits for it.
    let data = docker.dir().join("shared");
    docker.engine.docker(&["volume", "create", "foreign"]);
    docker.offer(&["--set", &format!("mounts={}:/data:ro,cache:/var/cache/cc:rw,foreign:/foreign", data.display())]);
    let job = docker.ok(&["job", "submit", "--output", "quiet", "--image", "builder:1", "--", "true"]);
    wait::until_true("the mount is refused", WAIT_TIMEOUT, || async {
        docker.json(&["job", "explain", &job])["pools"][0]["failure"] == "refused"
    })
    .await;
    fs::create_dir(&data).unwrap();
    fs::write(data.join("table"), "rows").unwrap();
    docker.ok(&["job", "wait", &job, "--timeout", "60s"]);

    let path = run("busybox cp /data/table /var/cache/cc; echo $HODEI_JOB_DIR");
    assert_eq!(path, "/hodei-data/agent/work/first/files");
    let seen = run(
        "busybox grep -q '/data .* ro,' /proc/mounts; busybox stat -c %a /foreign; busybox cat /var/cache/cc/table",
    );
    assert_eq!(seen, "755\nrows");

    let id = docker.engine.docker(&["inspect", "--format", "{{.Id}}", "builder:1"]);
    assert_eq!(docker.json(&["job", "get", &job])["attempts"][0]["image_digest"], id);
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_job_directory_has_a_visible_path_that_other_users_of_the_container_can_reach() {
    let docker = DockerCluster::start().await;
    docker.engine.import("builder:1", &["USER 1000"]);
    let run = |script: &str| docker.ok(&["job", "run", "--image", "builder:1", "--", "sh", "-ec", script]);

    // The node uploads the directory for a user, and root's agent creates it.
    let modes = "cd -P /.hodei-data/agent/work/first/files; pwd; busybox stat -c %a . .. ../.. ../../.. ../../../pki /hodei-data";
    for image in ["builder:1", BUSYBOX] {
        let modes = docker.ok(&["job", "run", "--image", image, "--", "sh", "-ec", modes]);
        assert_eq!(modes, "/hodei-data/agent/work/first/files\n755\n711\n711\n711\n700\n1777", "{image}");
    }

    // A user's mount keeps its path, and gets none of the agent's files.
    docker.offer(&["--set", "mounts=cache:/hodei-data"]);
    assert_eq!(run("echo $HODEI_JOB_DIR /hodei-data/*"), "/.hodei-data/agent/work/first/files /hodei-data/*");
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_the_workers_of_an_unconfined_provider_run_without_seccomp() {
    let docker = DockerCluster::start().await;
    let seccomp_mode =
        || docker.ok(&["job", "run", "--image", BUSYBOX, "--", "busybox", "grep", "Seccomp:", "/proc/self/status"]);
    assert_eq!(seccomp_mode(), "Seccomp:\t2");

    docker.offer(&["--set", "unconfined=true"]);
    assert_eq!(seccomp_mode(), "Seccomp:\t0");

    let typo = docker.run(&["provider", "add", "other", "--kind", "docker", "--set", "unconfined=yes"]);
    let error = String::from_utf8_lossy(&typo.stderr);
    assert!(error.contains("settings.unconfined: expected true or false"), "{error}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_worker_has_its_provider_for_constraints_and_for_doctor() {
    let docker = DockerCluster::start().await;
    let token = docker.ok(&["token", "create", "--role", "user", "--name", "ana", "--output", "quiet"]);
    let identity = docker.dir().join("ana").display().to_string();
    docker.ok(&["--identity", &identity, "enroll", "127.0.0.1:50051", "--token", &token]);

    let submit = ["job", "submit", "--output", "quiet", "--image", BUSYBOX, "--constraint", "provider=docker"];
    let job = docker.ok(&[submit.as_slice(), &["--", "sleep", "600"]].concat());
    docker.runs(&job).await;
    assert_eq!(docker.json(&["worker", "list"])[0]["provider"], "docker");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pool_keeps_its_pull_policy_and_a_schedule_that_fits_none_gets_a_warning() {
    let docker = DockerCluster::start().await;
    let set = |flags: &[&str]| {
        docker.ok(&[&["pool", "set", "builders", "--provider", "docker", "--allow-image", "app"], flags].concat());
        docker.json(&["pool", "get", "builders"])["pull"].clone()
    };
    assert_eq!([set(&[]), set(&["--pull", "missing"]), set(&[])], ["auto", "missing", "missing"]);

    let file = docker.dir().join("job.toml").display().to_string();
    for (image, fits) in [("app", true), ("other", false)] {
        fs::write(&file, format!("run = 'true'\nimage = '{image}'")).unwrap();
        let put = docker.run(&["schedule", "put", "night", "-f", &file, "--cron", "0 0 29 2 *"]);
        let notes = String::from_utf8_lossy(&put.stderr);
        assert!(put.status.success() && notes.contains("fits no worker or pool") != fits, "{notes}");
    }
}
