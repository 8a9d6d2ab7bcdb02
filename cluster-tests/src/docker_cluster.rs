//! Nodes that provision workers on a Docker engine, and a user of these nodes.
//!
//! All of them are on the engine's network. A single node listens on loopback only, as after a plain `init`. Several
//! nodes listen at the address that containers reach. The first node manages the engine's workers, whichever node
//! leads.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use hodei_engine::{BRIDGE, Engine};
use serde_json::Value;

use crate::{Proc, binaries, cluster::START_TIMEOUT, failpoints::Failpoints, wait};

/// How long a test waits for anything that the cluster does by itself.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The failpoints at which a node can die while it creates or deletes a worker.
pub const SITES: &[&str] = &[
    "provision::before-create",
    "provision::between-create-and-start",
    "provision::before-report",
    "provision::before-stop",
    "provision::before-destroy",
    "provision::after-destroy",
    "provision::before-sweep",
];

/// The further failpoints of a worker with services.
pub const SERVICE_SITES: &[&str] = &["provision::before-service-start", "provision::before-service-save"];

/// The nodes, the engine and the user's directory. Dropping this value ends and removes all of them.
#[derive(Debug)]
pub struct DockerCluster {
    // Fields are dropped in this order: processes end before the engine whose network they use.
    agents: Vec<Proc>,
    nodes: Vec<Node>,
    /// The engine on which the workers run.
    pub engine: Engine,
    failpoints: bool,
    dir: tempfile::TempDir,
}

#[derive(Debug)]
struct Node {
    /// The address at which the node listens; `None`: the default.
    listen_address: Option<String>,
    data: PathBuf,
    failpoints: Option<Failpoints>,
    starts: u32,
    process: Option<Proc>,
}

impl DockerCluster {
    /// A node with the provider `docker` and the pool `builders`, whose workers may be idle for a second.
    pub async fn start() -> Self {
        Self::of(1, false).await
    }

    /// Like [`DockerCluster::start`], with several nodes. With `failpoints`, they can die at the [`SITES`].
    ///
    /// # Panics
    /// If something does not start.
    pub async fn of(nodes: u16, failpoints: bool) -> Self {
        let dir = tempfile::Builder::new().prefix("hodei-test-").tempdir().expect("a temporary directory");
        let mut docker_cluster =
            Self { agents: Vec::new(), nodes: Vec::new(), engine: Engine::start(), failpoints, dir };
        for index in 0..nodes {
            docker_cluster.add(index, nodes > 1).await;
        }
        docker_cluster.offer(&[]);
        docker_cluster.ok(&["pool", "set", "builders", "--provider", "docker", "--idle", "1s"]);
        docker_cluster
    }

    /// Adds the provider `docker` with these settings and the required ones.
    ///
    /// # Panics
    /// If the command fails.
    pub fn offer(&self, settings: &[&str]) {
        let host = format!("host=unix://{}", self.engine.socket().display());
        let head = ["provider", "add", "docker", "--kind", "docker", "--node", "1"];
        self.ok(&[head.as_slice(), &["--set", &host, "--set", &agent_setting()], settings].concat());
    }

    async fn add(&mut self, index: u16, several: bool) {
        let name = format!("node{}", index + 1);
        let address = |index: u16| format!("{BRIDGE}:{}", 50_051 + index);
        let verb = match index {
            0 => vec!["init".to_owned()],
            _ => {
                let token = self.ok(&["token", "create", "--role", "node", "--output", "quiet"]);
                vec!["join".to_owned(), address(0), "--token".to_owned(), token]
            }
        };

        let listen_address = several.then(|| address(index));
        let orders = self.failpoints.then(|| Failpoints::of(self.dir.path(), &name));
        let data = self.dir.path().join(name);
        self.nodes.push(Node { listen_address, data, failpoints: orders, starts: 0, process: None });
        self.serve(usize::from(index), &verb).await;
    }

    async fn serve(&mut self, node: usize, arguments: &[String]) {
        let mut command = self.command(self.failpoints);
        let dir = self.dir.path();
        let node = &mut self.nodes[node];
        command.args(arguments).arg("--data-dir").arg(&node.data);
        if let Some(address) = &node.listen_address {
            command.args(["--listen", address, "--http", "off"]);
        }
        command.envs(node.failpoints.iter().flat_map(Failpoints::environment));

        node.starts += 1;
        let name = node.data.file_name().map_or_default(|name| name.to_string_lossy());
        let process = node.process.insert(Proc::spawn(&format!("{name}.{}", node.starts), &mut command, dir));
        process.ready(START_TIMEOUT).await;
    }

    /// Kills a node, if it still runs, and starts it again.
    pub async fn restart(&mut self, node: usize) {
        self.nodes[node].process = None;
        self.serve(node, &["run".to_owned()]).await;
    }

    /// Arms the failpoint `site` on all nodes: each node that reaches it dies.
    pub fn arm(&self, site: &str) {
        for failpoints in self.nodes.iter().filter_map(|node| node.failpoints.as_ref()) {
            failpoints.arm(site, 0);
        }
    }

    /// Waits until a node has died at `site`, and disarms that failpoint on all nodes. Returns the node's index.
    pub async fn dead_at(&mut self, site: &str) -> usize {
        let nodes = &mut self.nodes;
        let dead = wait::until(&format!("a node dies at {site}"), WAIT_TIMEOUT, || {
            let dead = nodes.iter_mut().position(|node| node.process.as_mut().is_some_and(Proc::is_gone));
            async move { dead }
        })
        .await;

        for failpoints in self.nodes.iter().filter_map(|node| node.failpoints.as_ref()) {
            failpoints.disarm(site);
        }
        dead
    }

    /// Starts an agent directly, without a provider. It ends when this cluster is dropped.
    ///
    /// # Panics
    /// If it does not start.
    pub fn agent(&mut self, arguments: &[&str]) {
        let token = self.ok(&["token", "create", "--role", "agent", "--output", "quiet"]);
        let data = self.dir.path().join("agent");
        let mut command = self.engine.on_network(&binaries::locate("hodei-agent").to_string_lossy());
        command.args(["--server", "127.0.0.1:50051", "--token", &token, "--data-dir"]).arg(data).args(arguments);
        self.agents.push(Proc::spawn("agent", &mut command, self.dir.path()));
    }

    /// The index of the node that leads.
    pub async fn leader(&self) -> usize {
        wait::until("a node leads", WAIT_TIMEOUT, || async {
            let output = self.run(&["cluster", "status", "--output", "json"]);
            let status: Value = serde_json::from_slice(&output.stdout).ok()?;
            usize::try_from(status["leader"].as_u64()?).ok()?.checked_sub(1)
        })
        .await
    }

    /// Runs `hodei-node` as a client, and returns its output.
    ///
    /// # Panics
    /// If `hodei-node` is not built.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(false).args(arguments).output().expect("the command line runs")
    }

    /// Runs a command, which must succeed. Returns its standard output.
    ///
    /// # Panics
    /// If the command fails. The message contains its standard error.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Runs a command, which must succeed. Returns its output as JSON.
    ///
    /// # Panics
    /// If it fails.
    pub fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[arguments, &["--output", "json"]].concat())).expect("the output is JSON")
    }

    /// Submits a script that runs in an image. Returns the job's id.
    pub fn submit(&self, image: &str, script: &str) -> String {
        self.ok(&["job", "submit", "--output", "quiet", "--image", image, "--", "sh", "-c", script])
    }

    pub async fn runs(&self, job: &str) {
        let running = || self.json(&["job", "get", job])["state"] == "Running";
        wait::until_true("the job runs", WAIT_TIMEOUT, || async { running() }).await;
    }

    /// Waits until the engine has no containers.
    pub async fn nothing_is_left(&self) {
        let left = || self.engine.docker(&["ps", "--all", "--quiet"]);
        wait::until_true("no container is left", WAIT_TIMEOUT, || async { left().is_empty() }).await;
    }

    /// A command of the product on the engine's network, with the user's home directory.
    fn command(&self, failpoints: bool) -> Command {
        let home = self.dir.path().join("home");
        fs::create_dir_all(&home).expect("a directory can be made");
        let program = if failpoints { binaries::with_failpoints("hodei-node") } else { binaries::locate("hodei-node") };
        let mut command = self.engine.on_network(&program.to_string_lossy());
        command.env("HOME", home).env_remove("XDG_CONFIG_HOME").env_remove("HODEI_SERVER");
        if self.nodes.len() > 1 {
            let servers: Vec<_> = (0..self.nodes.len()).map(|node| format!("{BRIDGE}:{}", 50_051 + node)).collect();
            command.env("HODEI_SERVER", servers.join(","));
        }
        command
    }

    /// The directory with the files of the user and the nodes.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

/// The provider's setting that names the agent's binary. Only builds for tests have `static-agent`. In the others,
/// `hodei-agent` is static.
pub fn agent_setting() -> String {
    let agent = binaries::find("static-agent").unwrap_or_else(|_| binaries::locate("hodei-agent"));
    format!("agent={}", agent.display())
}
