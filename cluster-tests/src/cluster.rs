//! A cluster of real processes, created with the commands that an operator uses.

mod member;

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hodei_proto::v1::ListTokensRequest;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;
use uuid::Uuid;

pub use self::member::{Agent, Node};
use crate::{cli::Cli, client::Client, failpoints::Failpoints, history::Capacity, net, netns::Host, processes, wait};

/// How long a node or an agent may take to become ready. This is generous, because several clusters may share two
/// cores.
pub const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the cluster may take to settle after a change.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Nodes and agents on loopback, and the directory that contains all their files.
#[derive(Debug)]
pub struct Cluster {
    // Fields are dropped in this order: agents end before their nodes, and nodes before the directory is deleted.
    /// The agents in the order in which they were started.
    pub agents: Vec<Agent>,
    /// The nodes. `init` created the first one; the others joined.
    pub nodes: Vec<Node>,
    /// The directory with the failpoint files. If it is set, nodes and agents that are created from now on have
    /// failpoints.
    pub failpoints: Option<PathBuf>,
    /// Additional environment variables for command lines, and for nodes and agents that are created from now on.
    pub env: Vec<(String, String)>,
    /// The directory with the binaries for nodes and agents that are created from now on. `None`: this build's.
    pub binaries: Option<PathBuf>,
    admin: Option<PathBuf>,
    dir: TempDir,
}

impl Cluster {
    /// Starts `nodes` nodes, all of them voters, and no agent.
    pub async fn start(nodes: usize) -> Self {
        Self::start_of(nodes, None).await
    }

    /// Like [`Cluster::start`], with the binaries in this directory, or those of this build for `None`.
    pub async fn start_of(nodes: usize, binaries: Option<&Path>) -> Self {
        let mut cluster = Self::empty();
        cluster.binaries = binaries.map(Path::to_owned);
        let first = cluster.prepare();
        cluster.nodes[first].start(&["init"]).await;
        for _ in 1..nodes {
            cluster.join().await;
        }
        cluster.wait_healthy(nodes).await;
        cluster
    }

    /// Like [`Cluster::start`], with one node in each of these data directories.
    pub async fn start_on(data: Vec<PathBuf>) -> Self {
        Self::start_with(data, |node, data| node.data = data).await
    }

    /// Like [`Cluster::start`], with one node on each of these hosts.
    pub async fn start_at(hosts: &[Host]) -> Self {
        Self::start_with(hosts.iter(), |node, host| {
            node.at(host);
        })
        .await
    }

    /// Like [`Cluster::start`], with one node for each of `places`. `put` configures the node before it starts.
    pub async fn start_with<T>(places: impl IntoIterator<Item = T>, put: impl Fn(&mut Node, T)) -> Self {
        let mut cluster = Self::empty();
        let mut nodes = 0;
        for place in places {
            nodes += 1;
            let (token, seeds) = match cluster.nodes.first() {
                Some(_) => (cluster.token("node").await, cluster.addresses().join(",")),
                None => Default::default(),
            };

            let index = cluster.prepare();
            let node = &mut cluster.nodes[index];
            put(node, place);
            if index == 0 {
                node.start(&["init"]).await;
            } else {
                node.start(&["join", &seeds, "--token", &token]).await;
            }
        }
        cluster.wait_healthy(nodes).await;
        cluster
    }

    /// Starts a cluster of one node with `init`.
    pub async fn one() -> Self {
        let mut cluster = Self::empty();
        let index = cluster.prepare();
        let node = &mut cluster.nodes[index];
        node.start(&["init"]).await;
        cluster
    }

    /// A cluster without nodes.
    ///
    /// # Panics
    /// If no temporary directory can be created.
    pub fn empty() -> Self {
        let dir = tempfile::Builder::new().prefix("hodei-test-").tempdir().expect("a temporary directory");
        // Isolated jobs must reach their directories.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).expect("the directory is ours");

        Self {
            agents: Vec::new(),
            nodes: Vec::new(),
            failpoints: None,
            env: Vec::new(),
            binaries: None,
            admin: None,
            dir,
        }
    }

    /// Reserves the directory and the address of another node without starting it.
    pub fn prepare(&mut self) -> usize {
        let name = format!("node{}", self.nodes.len() + 1);
        let data = self.dir.path().join(&name);
        let dir = self.dir.path().to_owned();
        self.nodes.push(Node {
            address: net::fresh(),
            data,
            dir,
            host: None,
            env: self.env.clone(),
            binaries: self.binaries.clone(),
            failpoints: self.failpoints.as_deref().map(|dir| Failpoints::of(dir, &name)),
            name,
            has_own_session: false,
            starts: 0,
            process: None,
        });
        self.nodes.len() - 1
    }

    /// Adds a node that joins with a new token, and waits until it is ready. Returns its index.
    pub async fn join(&mut self) -> usize {
        let token = self.token("node").await;
        let seeds = self.addresses().join(",");
        let index = self.prepare();
        self.nodes[index].start(&["join", &seeds, "--token", &token]).await;
        index
    }

    /// A new one-time token.
    pub async fn token(&self, role: &str) -> String {
        self.cli().ok(&["token", "create", "--role", role, "--output", "quiet"]).await
    }

    /// Waits until the newest token has expired by the cluster's own clock, which is the timestamp of its last applied
    /// command.
    ///
    /// # Panics
    /// If the first node does not answer.
    pub async fn until_newest_token_expired(&self) {
        let client = self.client(0);
        let tokens = async || {
            let listed = client.cluster().list_tokens(ListTokensRequest::default()).await;
            listed.expect("the first node answers").into_inner().tokens
        };
        let newest = tokens().await.into_iter().max_by_key(|token| token.created_at_ms).expect("there is a token");

        let expired = async || {
            // Creating a token advances the cluster's clock, and its creation time shows that clock.
            self.token("user").await;
            tokens().await.iter().any(|token| token.created_at_ms >= newest.expires_at_ms)
        };
        wait::until_true("the token has expired", SETTLE_TIMEOUT, expired).await;
    }

    /// Starts an agent that connects to the nodes `gateways`, and waits until it accepts jobs.
    pub async fn agent(&mut self, gateways: &[usize], flags: &[&str]) -> usize {
        self.agent_at(None, gateways, flags).await
    }

    /// Like [`Cluster::agent`], on a host.
    pub async fn agent_at(&mut self, host: Option<&Host>, gateways: &[usize], flags: &[&str]) -> usize {
        let token = self.token("agent").await;
        let index = self.prepare_agent(&Uuid::now_v7().to_string(), gateways, &[&["--token", &token], flags].concat());
        self.agents[index].host = host.cloned();
        self.start_agent(index).await;
        index
    }

    /// Reserves the directory of another agent without starting it. The agent connects to the nodes `gateways`.
    pub fn prepare_agent(&mut self, worker: &str, gateways: &[usize], flags: &[&str]) -> usize {
        let servers: Vec<_> = gateways.iter().map(|&i| self.nodes[i].address.to_string()).collect();
        let name = format!("agent{}", self.agents.len() + 1);
        let given = ["--server", &servers.join(","), "--worker-id", worker];
        self.agents.push(Agent {
            worker: worker.to_owned(),
            data: self.dir.path().join(&name),
            capacity: Capacity::default(),
            host: None,
            env: self.env.clone(),
            binaries: self.binaries.clone(),
            failpoints: self.failpoints.as_deref().map(|dir| Failpoints::of(dir, &name)),
            name,
            starts: 0,
            flags: given.iter().chain(flags).map(|&flag| flag.to_owned()).collect(),
            process: None,
        });
        self.agents.len() - 1
    }

    /// Starts an agent and waits until it accepts jobs.
    ///
    /// # Panics
    /// If it does not accept jobs in time.
    pub async fn start_agent(&mut self, index: usize) {
        self.agents[index].start();
        let worker = self.agents[index].worker.clone();
        // Accept `Busy` too, because a pending job may be placed on the worker at once.
        let takes_jobs = |row: &Value| row["state"] == "Ready" || row["state"] == "Busy";
        let row = self.wait_worker(&worker, |row| takes_jobs(row) && !row["gateway"].is_null()).await;

        let capacity_of =
            |resource: &str| row["capacity"][resource].as_u64().expect("the cluster knows the worker's capacity");
        let slots = capacity_of("slots");
        let cpu_millis = capacity_of("cpu_millis");
        let memory_mb = capacity_of("memory_mb");
        self.agents[index].capacity = Capacity { slots, cpu_millis, memory_mb, reserved: false };
    }

    /// The directory of the cluster. Tests may put their own files there.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The addresses of all nodes whose process runs.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.process.is_some()).map(|node| node.address.to_string()).collect()
    }

    /// The directory with the administrator's identity, which `init` created.
    pub fn admin(&self) -> PathBuf {
        self.admin.clone().unwrap_or_else(|| self.nodes[0].data.join("admin"))
    }

    /// Copies the administrator's identity to another directory, so that it survives the loss of the first node's disk.
    ///
    /// # Panics
    /// If the identity cannot be copied.
    pub fn keep_admin(&mut self, to: &Path) {
        fs::create_dir(to).expect("a directory can be made");
        for name in ["ca.pem", "cert.pem", "key.pem"] {
            fs::copy(self.admin().join(name), to.join(name)).expect("an identity can be copied");
        }
        self.admin = Some(to.to_owned());
    }

    /// The administrator's command line, with all running nodes as servers.
    pub fn cli(&self) -> Cli {
        Cli::nobody(self.dir.path()).with_identity(self.admin()).at(self.addresses()).env(&self.env)
    }

    /// The administrator's command line, with one node as its only server.
    pub fn cli_at(&self, node: usize) -> Cli {
        self.cli().at([self.nodes[node].address.to_string()])
    }

    /// Enrolls a plain user, and returns that user's command line.
    pub async fn enroll_user(&self, name: &str) -> Cli {
        let token = self.cli().ok(&["-o", "quiet", "token", "create", "--role", "user", "--name", name]).await;
        let user = self.cli().with_identity(self.dir().join(name));
        user.ok(&["enroll", &self.nodes[0].address.to_string(), "--token", &token]).await;
        user
    }

    /// A persistent client of one node.
    ///
    /// # Panics
    /// If the administrator's identity is not usable.
    pub fn client(&self, node: usize) -> Client {
        Client::new(self.nodes[node].address, &self.admin()).expect("the administrator's identity is usable")
    }

    /// A persistent client of the node or proxy at this address.
    ///
    /// # Panics
    /// If the administrator's identity is not usable.
    pub fn client_at(&self, address: SocketAddr) -> Client {
        Client::new(address, &self.admin()).expect("the administrator's identity is usable")
    }

    /// `cluster status` as one node sees it; `None` if it does not answer.
    pub async fn status(&self, node: usize) -> Option<Value> {
        let cli = self.cli_at(node).request_timeout(Duration::from_secs(2));
        let output = cli.run(&["cluster", "status", "--output", "json"]).await;
        (output.code == 0).then(|| serde_json::from_slice(&output.stdout).expect("status is JSON"))
    }

    /// Like [`Cluster::status`], but waits until the node answers.
    pub async fn wait_status(&self, node: usize) -> Value {
        wait::until("the node answers `cluster status`", SETTLE_TIMEOUT, || self.status(node)).await
    }

    /// Waits until every running node reports the same leader and `nodes` healthy voters.
    pub async fn wait_healthy(&self, nodes: usize) {
        for (index, node) in self.nodes.iter().enumerate() {
            if node.process.is_none() {
                continue;
            }
            let what = format!("{nodes} healthy voters as {} sees it", node.name);
            wait::until_true(&what, SETTLE_TIMEOUT, || self.sees_healthy_voters(index, nodes)).await;
        }
    }

    /// Whether a node reports a leader, and exactly `voters` members that are all healthy voters.
    async fn sees_healthy_voters(&self, node: usize, voters: usize) -> bool {
        let Some(status) = self.status(node).await else { return false };
        let members = status["nodes"].as_array().cloned().unwrap_or_default();
        let is_healthy_voter = |member: &Value| member["role"] == "voter" && member["healthy"] == true;
        !status["leader"].is_null() && members.len() == voters && members.iter().all(is_healthy_voter)
    }

    /// The index of the leader. Waits until a running node names a leader that runs.
    pub async fn leader(&self) -> usize {
        self.leader_other_than(None).await
    }

    /// Waits for a leader that is not `old`, and returns its index.
    pub async fn leader_other_than(&self, old: Option<usize>) -> usize {
        wait::until("a running node leads", SETTLE_TIMEOUT, || async move {
            for index in self.running() {
                let leader = self.status(index).await.and_then(|status| self.index_of(&status, &status["leader"]));
                if leader != old && leader.is_some_and(|leader| self.nodes[leader].process.is_some()) {
                    return leader;
                }
            }
            None
        })
        .await
    }

    /// The index of the node with this Raft id, found by the address in `status`.
    pub fn index_of(&self, status: &Value, id: &Value) -> Option<usize> {
        let member = status["nodes"].as_array()?.iter().find(|member| &member["id"] == id)?;
        self.nodes.iter().position(|node| member["address"] == node.address.to_string())
    }

    /// The Raft id of a node.
    ///
    /// # Panics
    /// If the node does not appear in `cluster status` in time.
    pub async fn id_of(&self, node: usize) -> u64 {
        let address = self.nodes[node].address.to_string();
        wait::until("the node is a member", SETTLE_TIMEOUT, || {
            let address = address.clone();
            async move {
                let status = self.status(*self.running().first()?).await?;
                let member = status["nodes"].as_array()?.iter().find(|member| member["address"] == address)?.clone();
                member["id"].as_u64()
            }
        })
        .await
    }

    /// Transfers the leadership to `node`.
    pub async fn lead(&self, node: usize) {
        let id = self.id_of(node).await.to_string();
        // On a busy machine another node may be elected instead.
        wait::until_true("the leadership was transferred", SETTLE_TIMEOUT, || async {
            let leads = self.leader().await == node;
            if !leads {
                let _ = self.cli().run(&["cluster", "transfer-leader", &id]).await;
            }
            leads
        })
        .await;
    }

    /// Waits until the worker's row in `worker list` satisfies `wanted`, and returns the row.
    pub async fn wait_worker(&self, worker: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        wait::until("`worker list` shows the expected row", SETTLE_TIMEOUT, || async {
            let output = self.cli().run(&["worker", "list", "--output", "json"]).await;
            let workers: Value = serde_json::from_slice(&output.stdout).ok()?;
            workers.as_array()?.iter().find(|row| row["id"] == worker).filter(|row| wanted(row)).cloned()
        })
        .await
    }

    /// Submits a job at any node. Returns its id.
    pub async fn submit(&self, options: &[&str], command: &[&str]) -> String {
        let head = ["job", "submit", "--output", "quiet"];
        self.cli().ok(&[&head, options, &["--"], command].concat()).await
    }

    /// The output of `job get` as JSON.
    pub async fn job(&self, id: &str) -> Value {
        self.cli().json(&["job", "get", id]).await
    }

    /// Waits until the job satisfies `wanted`, and returns it.
    pub async fn wait_job(&self, id: &str, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        wait::until(&format!("job {id}: {what}"), SETTLE_TIMEOUT, || async {
            let output = self.cli().run(&["job", "get", id, "--output", "json"]).await;
            serde_json::from_slice(&output.stdout).ok().filter(|job| wanted(job))
        })
        .await
    }

    /// Waits until the job is in this state.
    pub async fn wait_state(&self, id: &str, state: &str) -> Value {
        self.wait_job(id, state, |job| job["state"] == state).await
    }

    /// The processes of all jobs of this cluster's agents, found by the environment that the agent gave them.
    pub fn job_processes(&self) -> Vec<Pid> {
        processes_of_jobs(&self.agents)
    }

    /// The processes of one agent's jobs.
    pub fn job_processes_of(&self, agent: usize) -> Vec<Pid> {
        processes_of_jobs(&self.agents[agent..=agent])
    }

    /// The processes of one agent's jobs, with their watchdogs and guardians.
    pub fn left_of(&self, agent: usize) -> Vec<Pid> {
        let within = |name| processes::named_within(name, &self.agents[agent].data);
        [self.job_processes_of(agent), within("hodei-watchdog"), within("hodei-guardian")].concat()
    }

    /// The watchdogs of this cluster's agents. Each works in a directory below its agent's.
    pub fn watchdogs(&self) -> Vec<Pid> {
        processes::named_within("hodei-watchdog", self.dir.path())
    }

    /// The guardians of this cluster's watchdogs.
    pub fn guardians(&self) -> Vec<Pid> {
        processes::named_within("hodei-guardian", self.dir.path())
    }

    /// The indexes of the nodes whose process was started and not killed.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&index| self.nodes[index].process.is_some()).collect()
    }

    /// Kills the agents and all their jobs at once, as a power cut does.
    pub fn cut_agents(&mut self) {
        for agent in &mut self.agents {
            agent.process = None;
        }

        // Watchdogs end after their jobs and write into the directory until then, so wait until no process is left.
        let begun = Instant::now();
        while begun.elapsed() < SETTLE_TIMEOUT {
            let left = [self.job_processes(), self.watchdogs(), self.guardians()].concat();
            if left.is_empty() {
                break;
            }

            // Stop all processes first, so that no watchdog records how its job was killed.
            for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
                for pid in &left {
                    let _ = kill(*pid, signal);
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.cut_agents();
        self.nodes.clear();
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the cluster's directory is kept: {}", self.dir.path().display());
        }
    }
}

/// The processes of these agents' jobs, found by the environment that the agent gave them.
fn processes_of_jobs(agents: &[Agent]) -> Vec<Pid> {
    let is_worker = |id: &[u8]| agents.iter().any(|agent| agent.worker.as_bytes() == id);
    let mut found =
        processes::with_variable(|variable| variable.strip_prefix(b"HODEI_WORKER_ID=").is_some_and(is_worker));
    found.retain(|pid| agents.iter().all(|agent| agent.pid() != Some(*pid)));
    found
}
