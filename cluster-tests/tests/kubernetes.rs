//! Jobs in Pods: three nodes and the small Kubernetes cluster for tests, whose Pods run on a real engine.

use std::fs;

use cluster_tests::{
    binaries,
    docker_cluster::{DockerCluster, WAIT_TIMEOUT},
    wait,
};
use hodei_engine::{BUSYBOX, Engine};
use hodei_kube::Cluster;

const AGENT_IMAGE: &str = "agent:test";

#[tokio::test]
async fn a_job_runs_in_a_pod_whoever_leads_and_nothing_is_left() {
    let Some(mut docker) = DockerCluster::of(3, false).await else { return };
    let socket = docker.engine.socket();
    let cluster = Cluster::start_at(docker.engine.listen(), &socket, socket.parent().unwrap());
    make_agent_image(&docker.engine);
    let kubeconfig = docker.dir().join("kubeconfig");
    fs::write(&kubeconfig, cluster.kubeconfig("")).unwrap();
    docker.ok(&["secret", "put", "kubeconfig", "-f", kubeconfig.to_str().unwrap()]);
    let settings = ["--set", "kubeconfig=kubeconfig", "--set", &format!("agent_image={AGENT_IMAGE}")];
    docker.ok(&[&["provider", "add", "cloud", "--kind", "kubernetes"], settings.as_slice()].concat());
    docker.ok(&["pool", "set", "cloud", "--provider", "cloud", "--idle", "1s"]);

    let [sent, out] = ["sent", "out"].map(|name| docker.dir().join(name).display().to_string());
    fs::write(&sent, "there and back").unwrap();
    let job = docker.ok(&[
        "job",
        "submit",
        "--output",
        "quiet",
        "--pool",
        "cloud",
        "--image",
        BUSYBOX,
        "--input-file",
        &sent,
        "--output-file",
        "copy",
        "--",
        "sh",
        "-c",
        "while [ ! -e /gate ]; do sleep 0.05; done; busybox cp sent copy; echo through",
    ]);
    docker.runs(&job).await;
    let pods = || cluster.list("pods");
    assert_eq!(pods().len(), 1);
    let leader = docker.leader().await;
    docker.restart(leader).await;
    let inside = async || docker.run(&["job", "exec", &job, "--", "busybox"]).stdout.starts_with(b"BusyBox");
    wait::until_true("the agent is back, and runs commands inside the image", WAIT_TIMEOUT, inside).await;
    let container = docker.engine.docker(&["ps", "--quiet"]);
    docker.engine.docker(&["exec", &container, "touch", "/gate"]);
    assert_eq!(docker.run(&["job", "wait", &job]).status.code(), Some(0));
    assert_eq!(docker.ok(&["job", "logs", &job]), "through");
    docker.ok(&["job", "download", &job, "--to", &out]);
    assert_eq!(fs::read_to_string(format!("{out}/copy")).unwrap(), "there and back");
    assert_eq!(docker.json(&["job", "get", &job])["attempt"], 1, "a busy worker was ended");
    wait::until_true("no Pod and no Secret is left", WAIT_TIMEOUT, || async {
        pods().is_empty() && cluster.list("secrets").is_empty()
    })
    .await;
    docker.nothing_is_left().await;
}

/// Builds the image that the manual describes: busybox and the agent.
fn make_agent_image(engine: &Engine) {
    engine.docker(&["run", "--name", "agent", BUSYBOX, "busybox", "ln", "-s", "busybox", "/bin/cp"]);
    engine.docker(&["cp", binaries::locate("static-agent").to_str().unwrap(), "agent:/hodei-agent"]);
    engine.docker(&["commit", "agent", AGENT_IMAGE]);
    engine.docker(&["rm", "agent"]);
}
