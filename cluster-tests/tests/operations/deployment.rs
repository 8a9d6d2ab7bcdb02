//! The files in `deploy/`: nodes that form a cluster by themselves, the compose file, and the manifests for Kubernetes.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::{Cli, Proc, binaries, cli, net, wait};
use hodei_engine::{BUSYBOX, Engine};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Service, ServiceAccount},
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    rbac::v1::{Role, RoleBinding},
};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

// --- nodes that start with the same files ----------------------------------------------------------------------------

struct Fleet {
    dir: tempfile::TempDir,
    addresses: Vec<String>,
}

impl Fleet {
    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn start(&self, index: usize) -> Proc {
        let (name, own, peers) = (format!("n{index}"), &self.addresses[index], self.addresses.join(","));
        let (data, files) = (self.path(&name), self.path("files/nodes"));
        let arguments =
            ["run", "--bootstrap", &files, "--peer", &peers, "--listen", own, "--http", "off", "--data-dir", &data];
        Cli::nobody(self.dir.path()).spawn(&name, &arguments)
    }

    fn admin(&self) -> Cli {
        Cli::nobody(self.dir.path()).at(self.addresses.clone()).with_identity(self.path("files/admin"))
    }

    async fn healthy(&self, ids: &[u64]) {
        let ids: BTreeSet<_> = ids.iter().copied().collect();
        wait::until_true(&format!("the nodes {ids:?} are healthy"), WAIT_TIMEOUT, || async {
            let status = self.admin().run(&["cluster", "status", "--output", "json"]).await;
            let status: Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
            let nodes = status["nodes"].as_array().into_iter().flatten();
            nodes.filter(|node| node["healthy"] == true).filter_map(|node| node["id"].as_u64()).collect::<BTreeSet<_>>()
                == ids
        })
        .await;
    }
}

#[tokio::test]
async fn nodes_with_the_same_files_form_one_cluster() {
    let fleet =
        Fleet { dir: tempfile::tempdir().unwrap(), addresses: (0..3).map(|_| net::fresh().to_string()).collect() };
    let nobody = Cli::nobody(fleet.dir.path());
    let made = nobody.run(&["bootstrap", "--dir", &fleet.path("files")]).await.expect(0);
    assert!(!format!("{}{}", made.text(), made.stderr).contains("hodei1."), "it prints a token: {}", made.stderr);
    let again = nobody.run(&["bootstrap", "--dir", &fleet.path("files")]).await.expect(0);
    assert!(again.stderr.contains("nothing was changed"), "{}", again.stderr);

    // Start the founding node last.
    let mut nodes: Vec<_> = [2, 1, 0].into_iter().map(|index| fleet.start(index)).collect();
    for node in &mut nodes {
        node.ready(WAIT_TIMEOUT).await;
    }
    fleet.healthy(&[1, 2, 3]).await;
    let mut agent = cli::clean("hodei-agent", fleet.dir.path());
    agent.args(["--server", &fleet.addresses[1], "--token", &format!("@{}", fleet.path("files/agents/token"))]);
    let _agent = Proc::spawn("agent", agent.args(["--data-dir", &fleet.path("agent")]), fleet.dir.path());
    assert_eq!(fleet.admin().ok(&["job", "run", "--", "echo", "hello"]).await, "hello");

    // With an empty directory, the founding node joins its own cluster again.
    nodes[2].kill();
    fs::remove_dir_all(fleet.path("n0")).unwrap();
    nodes[2] = fleet.start(0);
    nodes[2].ready(WAIT_TIMEOUT).await;
    fleet.healthy(&[2, 3, 4]).await;
}

/// A service's user has no home directory for the defaults of the command line.
#[tokio::test]
async fn without_a_home_directory_init_says_what_commands_need() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    let mut init = cli::clean("hodei-node", dir.path());
    init.args(["init", "--prepare-only", "--listen", "127.0.0.1:50051", "--data-dir"]).arg(&node);
    let output = init.env("HOME", "/proc/none").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{said}");
    let needs = format!("HODEI_SERVER=127.0.0.1:50051 HODEI_IDENTITY={}", node.join("admin").display());
    assert!(said.contains(&needs), "{said}");
}

// --- containers ------------------------------------------------------------------------------------------------------

/// Runs a command that must succeed, and returns its output.
fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The compose file, on an engine of the test's own.
struct ComposeStack {
    engine: Engine,
    dir: tempfile::TempDir,
}

impl ComposeStack {
    /// Builds the images as users do, but with the test binaries. These also need the machine's shared libraries.
    fn new() -> Self {
        let composed = Self { engine: Engine::start(), dir: tempfile::tempdir().unwrap() };
        let context = composed.dir.path();
        // The job never ends by itself, so its agent need not wait for it when it stops.
        let agent = "{command: [--drain-timeout, 1s]}";
        let hurry = format!("services:\n  agent1: {agent}\n  agent2: {agent}\n");
        fs::write(context.join("hurry.yaml"), hurry).unwrap();
        for name in ["hodei-node", "hodei-agent"] {
            let binary = binaries::locate(name);
            let stripped = Command::new("strip").arg("-o").arg(context.join(name)).arg(&binary).status();
            assert!(stripped.is_ok_and(|status| status.success()), "strip runs: install binutils");
            let libraries = Command::new("ldd").arg(&binary).output().unwrap();
            let libraries = String::from_utf8(libraries.stdout).unwrap();
            for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
                let copy = context.join(format!("libraries{library}"));
                fs::create_dir_all(copy.parent().unwrap()).unwrap();
                fs::copy(library, copy).unwrap();
            }
        }

        let mut build = composed.client(deploy("../scripts/build-images.sh"));
        succeed(build.args(["--base", BUSYBOX]).env("HODEI_BIN_DIR", context));
        for image in ["hodei-node", "hodei-agent"] {
            fs::write(context.join("Dockerfile"), format!("FROM {image}\nCOPY libraries /\n")).unwrap();
            composed.engine.docker(&["build", "--quiet", "--tag", image, context.to_str().unwrap()]);
        }
        composed
    }

    /// A program that uses the stack's engine.
    fn client(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env("DOCKER_HOST", format!("unix://{}", self.engine.socket().display()));
        command.env("DOCKER_CONFIG", self.dir.path()).env_remove("DOCKER_CONTEXT");
        command
    }

    fn compose(&self, arguments: &[&str]) -> String {
        let mut command = self.client("docker-compose");
        command.env("HOME", self.dir.path());
        // Version 2 then names containers as version 1 does.
        command.env("COMPOSE_COMPATIBILITY", "true");
        command.args(["--project-name", "t", "--file"]).arg(deploy("docker/compose.yaml"));
        succeed(command.arg("--file").arg(self.dir.path().join("hurry.yaml")).args(arguments))
    }

    fn inspect(&self, service: &str, format: &str) -> String {
        self.engine.docker(&["inspect", "--format", format, &format!("t_{service}_1")])
    }

    fn address(&self, service: &str) -> String {
        self.inspect(service, "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}")
    }

    /// Runs a command as administrator, on the network of the containers.
    fn run(&self, arguments: &[&str]) -> String {
        let mut command = self.engine.on_network(binaries::locate("hodei-node").to_str().unwrap());
        let identity = self.engine.docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", "t_admin"]);
        let servers = ["node1", "node2", "node3"].map(|node| self.address(node)).join(",");
        command.env("HOME", self.dir.path()).env("HODEI_SERVER", servers).env("HODEI_IDENTITY", identity);
        let output = command.args(["--request-timeout", "30s"]).args(arguments).output().unwrap();
        assert!(
            output.status.success(),
            "{arguments:?}: {}\n{}",
            String::from_utf8_lossy(&output.stderr),
            self.compose(&["logs", "--tail", "5"])
        );
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(&[arguments, &["--output", "json"]].concat())).unwrap()
    }

    /// Waits for three healthy nodes and two workers.
    async fn is_whole(&self) {
        wait::until_true("three nodes and two workers", WAIT_TIMEOUT, || async {
            // While a container starts, it has no address.
            if ["node1", "node2", "node3"].iter().any(|node| self.address(node).is_empty()) {
                return false;
            }
            let (status, workers) = (self.json(&["cluster", "status"]), self.json(&["worker", "list"]));
            let healthy = status["nodes"].as_array().unwrap().iter().filter(|node| node["healthy"] == true).count();
            let ready = |worker: &&Value| worker["state"] == "Ready" || worker["state"] == "Busy";
            healthy == 3 && workers.as_array().unwrap().iter().filter(ready).count() == 2
        })
        .await;
    }

    /// Submits a job that ends when a certain file exists in its agent's container.
    fn submit(&self) -> String {
        let waits = "until [ -e /var/lib/hodei-agent/gate ]; do sleep 0.1; done; echo through";
        self.run(&["job", "submit", "--output", "quiet", "--", "sh", "-c", waits])
    }

    async fn runs(&self, job: &str) {
        let running = || self.json(&["job", "get", job])["state"] == "Running";
        wait::until_true("the job runs", WAIT_TIMEOUT, || async { running() }).await;
    }

    /// Kills the first process of a container, as a crash would. The engine starts the container again.
    async fn crash(&self, service: &str) {
        let format = "{{.State.Pid}} {{.RestartCount}}";
        let before = self.inspect(service, format);
        let pid = before.split_whitespace().next().unwrap();
        assert!(self.engine.inside("kill").args(["-KILL", pid]).status().unwrap().success());
        let again = || self.inspect(service, "{{.State.Running}} {{.RestartCount}}") == "true 1";
        wait::until_true(&format!("{service} is started again"), WAIT_TIMEOUT, || async { again() }).await;
    }
}

#[tokio::test]
#[ignore = "takes two minutes on a busy machine: cluster-tests/system/packaging/compose.sh runs it"]
async fn the_compose_file_makes_a_cluster_that_survives() {
    let composed = ComposeStack::new();
    composed.compose(&["up", "--detach"]);
    composed.is_whole().await;
    let said = composed.compose(&["run", "--rm", "cli", "job", "run", "--", "sh", "-c", "id -u; hostname"]);
    assert!(said.starts_with("65532") && said.contains("agent"), "{said}");

    // The nodes crash one after the other. The job continues.
    let job = composed.submit();
    composed.runs(&job).await;
    for node in ["node1", "node2", "node3"] {
        composed.crash(node).await;
        composed.is_whole().await;
    }
    let seen = composed.json(&["job", "get", &job]);
    assert!(seen["state"] == "Running" && seen["attempt"] == 1, "{seen}");
    // Jobs die with their agent, and are retried.
    for agent in ["agent1", "agent2"] {
        composed.crash(agent).await;
    }
    composed.is_whole().await;
    composed.runs(&job).await;

    // All containers stop at once, within their time limit, and start again with other addresses.
    let before = composed.address("node1");
    composed.compose(&["stop"]);
    for node in ["node1", "node2", "node3", "agent1", "agent2"] {
        assert_eq!(composed.inspect(node, "{{.State.ExitCode}}"), "0", "{node} was killed");
    }
    composed.compose(&["down"]);
    composed.engine.docker(&["network", "create", "in-the-way"]);
    composed.compose(&["up", "--detach"]);
    composed.is_whole().await;
    assert_ne!(composed.address("node1"), before);
    for agent in ["t_agent1_1", "t_agent2_1"] {
        composed.engine.docker(&["exec", agent, "touch", "/var/lib/hodei-agent/gate"]);
    }
    composed.run(&["job", "wait", &job]);
    assert_eq!(composed.run(&["job", "logs", &job]), "through");
}

#[tokio::test]
#[ignore = "needs MinIO: cluster-tests/system/packaging/compose.sh runs it"]
async fn the_node_image_uses_a_bucket_with_tls() {
    let composed = ComposeStack::new();
    let dir = composed.dir.path();
    let config = "[archive]\nto = \"s3://logs/hodei\"\nsettings = {endpoint = \"https://127.0.0.1:9000\"}\n";
    fs::write(dir.join("node.toml"), config).unwrap();
    fs::create_dir_all(dir.join("minio/logs")).unwrap();
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey rsa:2048 -nodes -subj /CN=minio -keyout private.key -out public.crt".split(' '));
    openssl.args(["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]);
    succeed(openssl.current_dir(dir));

    let mut minio = composed.engine.on_network("minio");
    minio.args(["server", "--quiet", "--address", "127.0.0.1:9000", "--certs-dir"]).arg(dir).arg(dir.join("minio"));
    minio.env("MINIO_ROOT_USER", "tester").env("MINIO_ROOT_PASSWORD", "not-a-secret").env("HOME", dir);
    let _minio = Proc::spawn("minio", minio.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off"), dir);

    let check = |mounts: &[(&str, &str)]| {
        let mut docker = composed.client("docker");
        docker.args(["run", "--rm", "--network", "host"]);
        docker.args(["--env", "AWS_ACCESS_KEY_ID=tester", "--env", "AWS_SECRET_ACCESS_KEY=not-a-secret"]);
        for (file, target) in mounts {
            docker.arg("--volume").arg(format!("{}:{target}:ro", dir.join(file).display()));
        }
        let output = docker.args(["hodei-node", "store", "check", "--config", "/node.toml"]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    };
    let mounts = [("node.toml", "/node.toml"), ("public.crt", "/etc/ssl/certs/private.crt")];
    wait::until_true("the image uses the bucket", WAIT_TIMEOUT, || async { check(&mounts).is_ok() }).await;

    // The image's own CA certificates are loaded, and none of them has signed MinIO's.
    let error = check(&mounts[..1]).unwrap_err();
    assert!(error.contains("UnknownIssuer"), "{error}");
}

// --- manifests -------------------------------------------------------------------------------------------------------

/// A manifest after it was parsed as its kind. Fields that the kind does not have are lost.
fn understood(manifest: &Value) -> Value {
    fn read<T: serde::Serialize + serde::de::DeserializeOwned>(manifest: &Value) -> Value {
        let read: T = serde_json::from_value(manifest.clone()).unwrap_or_else(|error| panic!("{error}: {manifest}"));
        serde_json::to_value(read).unwrap()
    }
    match manifest["kind"].as_str().unwrap() {
        "NetworkPolicy" => read::<NetworkPolicy>(manifest),
        "PodDisruptionBudget" => read::<PodDisruptionBudget>(manifest),
        "Role" => read::<Role>(manifest),
        "RoleBinding" => read::<RoleBinding>(manifest),
        "Service" => read::<Service>(manifest),
        "ServiceAccount" => read::<ServiceAccount>(manifest),
        "StatefulSet" => read::<StatefulSet>(manifest),
        other => panic!("{other}: add it here"),
    }
}

#[test]
fn kubernetes_knows_every_field_of_the_manifests() {
    let text = fs::read_to_string(deploy("kubernetes/hodei.yaml")).unwrap();
    let manifests: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    let kinds: Vec<_> = manifests.iter().map(|manifest| manifest["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds.len(), 7, "{kinds:?}");
    for manifest in &manifests {
        assert_eq!(understood(manifest), *manifest);
    }
    // Check that an unknown field is noticed.
    let mut wrong = manifests[1].clone();
    wrong["spec"]["template"]["spec"]["containers"][0]["comand"] = "x".into();
    assert_ne!(understood(&wrong), wrong);
}
