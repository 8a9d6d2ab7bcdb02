//! The nodes and agents of a run, as faults act on them. Each has a host of its own, and each node has a disk of its
//! own unless the [`Setup`] has none. The [`World`] restarts processes as an init system does, and tells clients the
//! current addresses and ids. It knows nothing of plans or kinds of fault.

mod setup;
pub(crate) mod slow_syncs;

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use futures::future::join_all;
use hodei_proto::v1::StatusRequest;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::{
    Cluster, binaries,
    cluster::Agent,
    context::{NodeEndpoint, RunContext, Witnesses},
    disk::{self, Disk},
    faketime,
    history::{Body, DRIVER, Damage, DamageClass, DamageEnd, Members, Note, Record},
    netns::{Host, Net},
    workload::damaged,
};

pub use self::setup::Setup;

/// The size of a node's disk: enough for a few segments of a log.
const DISK_MIB: u64 = 256;
/// The interval between status requests while waiting for nodes to respond.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long nodes may take to answer with their ids.
const NODE_ID_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for a handshake and one `Status` request, which itself waits for the peers of the node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node stays down after it has ended by itself, as in deploy/systemd.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// An address at which nothing listens.
const UNREACHABLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The cluster of a run, with its hosts, disks and clocks. Methods take nodes and agents by index.
#[derive(Debug)]
pub struct World {
    // Fields are dropped in this order: processes first, then their disks, then the network.
    pub cluster: Cluster,
    /// The disk of each node. Empty if the run has no disks.
    pub disks: Vec<Disk>,
    pub net: Net,
    /// The host of each node.
    pub nodes: Vec<Host>,
    /// The host of each agent.
    pub agents: Vec<Host>,
    pub context: RunContext,
    /// How many faults have reserved each node. A new fault chooses only unreserved nodes.
    node_reservations: Vec<u32>,
    /// How many faults have reserved each agent.
    agent_reservations: Vec<u32>,
    /// How many faults keep each node down.
    held: Vec<u32>,
    /// Whether the clocks of nodes can be set.
    has_clocks: bool,
    /// Whether faults may make agents exit. Otherwise, each exit of an agent is a violation.
    agents_may_end: bool,
    /// Whether killed agents must stay down until one of their jobs has finished in their absence.
    pub agents_are_late: bool,
    /// The two nodes whose link the lasting fault `partial_partition` has cut.
    pub apart: Option<[usize; 2]>,
    /// The Raft id of each node.
    ids: Vec<u64>,
    /// The damaged nodes that have not answered since the damage.
    damaged: Vec<DamagedNode>,
    /// How many files were damaged so far.
    damage_count: usize,
    /// The arguments with which each node is started.
    start_arguments: Vec<Vec<String>>,
    /// When each node that ended by itself may be started again.
    restart_at: Vec<Option<Instant>>,
    /// The tokens for nodes that join later. They are created in advance, because there may be no majority later.
    tokens: Vec<String>,
    /// The id of each wiped node, with its CA certificate, its own certificate and its key.
    pub removed: Vec<(u64, [String; 3])>,
    dir: TempDir,
}

/// A node whose files were damaged. It may come back with a new id.
#[derive(Debug)]
struct DamagedNode {
    index: usize,
    old_id: u64,
    /// The key of the damage in the history.
    key: String,
}

impl World {
    /// Starts the nodes and agents, and waits until all of them work.
    ///
    /// # Panics
    /// If the process is not [`ready`](crate::run::ready()), or the nodes and agents do not start.
    pub async fn new(setup: &Setup) -> Self {
        let nodes = setup.nodes;
        let agents = setup.agents;

        if !setup.without_disks {
            disk::mount_apart();
        }
        let dir = tempfile::Builder::new().prefix("hodei-run-").tempdir().expect("a temporary directory");

        // Create the hosts and the disks, and start the cluster on them.
        let mut net = Net::new();
        let hosts: Vec<Host> = (0..nodes).map(|_| net.host()).collect();
        let agent_hosts: Vec<Host> = (0..agents).map(|_| net.host()).collect();
        let disk = |index| Disk::in_memory(dir.path(), &format!("disk{index}"), DISK_MIB);
        let disks: Vec<Disk> = if setup.without_disks { Vec::new() } else { (1..=nodes).map(disk).collect() };
        let mut cluster = setup::start(setup, dir.path(), [&hosts, &agent_hosts], &disks).await;
        let mut tokens = Vec::new();
        for _ in 0..setup.joins {
            tokens.push(cluster.token("node").await);
        }

        // Create the context that the clients share.
        let marks = dir.path().join("marks");
        fs::create_dir(&marks).expect("a directory can be made");
        // Copy the administrator's identity, because the first node's disk may lose its power or be wiped.
        cluster.keep_admin(&dir.path().join("admin"));
        let offered = cluster.agents.first().map_or_default(|agent| agent.capacity);
        let program = binaries::locate("witness").display().to_string();
        let witnesses = Witnesses { program, dir: marks.display().to_string() };
        let context = RunContext::new(setup.seed, cluster.admin(), witnesses, offered);
        context.start_transport();

        let mut world = Self {
            cluster,
            disks,
            net,
            nodes: hosts,
            agents: agent_hosts,
            context,
            node_reservations: vec![0; nodes],
            agent_reservations: vec![0; agents],
            held: vec![0; nodes],
            has_clocks: setup.needs_clocks,
            agents_may_end: setup.agents_may_end,
            agents_are_late: false,
            apart: None,
            ids: Vec::new(),
            damaged: Vec::new(),
            damage_count: 0,
            start_arguments: vec![vec!["run".to_owned()]; nodes],
            restart_at: vec![None; nodes],
            tokens,
            removed: Vec::new(),
            dir,
        };

        // Record the members and the workers for the checkers.
        for index in 0..nodes {
            world.ids.push(world.cluster.id_of(index).await);
        }
        world.update_endpoints();
        let history = world.context.history();
        for agent in &world.cluster.agents {
            history.note(DRIVER, &agent.worker, Note::Worker(agent.capacity));
        }
        world.note_members();
        world
    }

    /// The directory for everything that the run writes.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Chooses whether the directory is kept after the run.
    pub fn keep(&mut self, keep: bool) {
        self.dir.disable_cleanup(keep);
    }

    /// Records the current members in the history. Checkers expect each of them to serve requests.
    pub fn note_members(&self) {
        self.context.history().note(DRIVER, "", Note::Cluster(Members { nodes: self.ids.clone() }));
    }

    /// Tells clients the nodes' addresses, and how often the nodes were started.
    fn update_endpoints(&self) {
        let endpoint = |(index, id): (usize, &u64)| {
            let node = &self.cluster.nodes[index];
            // Hide a damaged node from clients until it answers, because it may come back with a new id.
            let is_known = self.damaged.iter().all(|damaged| damaged.index != index);
            let address = if is_known { node.address } else { UNREACHABLE_ADDRESS };
            NodeEndpoint { id: Some(*id), address, starts: node.starts() }
        };
        self.context.set_endpoints(self.ids.iter().enumerate().map(endpoint).collect());
    }

    /// Records that a file of a stopped node was damaged. Until the node's id is known again, only [`damaged::ask`]
    /// sends requests to the node.
    pub fn record_damage(&mut self, node: usize, file: &Path, how: &str, offset: u64) {
        self.damage_count += 1;
        let key = format!("damage-{}", self.damage_count);
        let id = self.ids[node];
        self.damaged.push(DamagedNode { index: node, old_id: id, key: key.clone() });
        self.update_endpoints();
        let damage = Damage { file: file.display().to_string(), how: how.to_owned(), offset };
        let note = Body::Note(Note::Damage(damage));
        self.context.history().push(|t_ns| Record { node: Some(id), ..Record::new(t_ns, DRIVER, &key, note) });
    }

    /// A node's Raft id.
    pub fn id(&self, node: usize) -> u64 {
        self.ids[node]
    }

    pub fn ids(&self, nodes: &[usize]) -> Vec<u64> {
        nodes.iter().map(|&node| self.ids[node]).collect()
    }

    pub fn workers(&self, agents: &[usize]) -> Vec<String> {
        agents.iter().map(|&agent| self.cluster.agents[agent].worker.clone()).collect()
    }

    /// The leader, as far as polls have shown it.
    pub fn leader(&self) -> Option<usize> {
        let leader = self.context.leader()?;
        self.ids.iter().position(|&id| id == leader)
    }

    /// Nodes that run and that no fault affects.
    pub fn free_nodes(&self) -> Vec<usize> {
        let is_free = |node: &usize| self.node_reservations[*node] == 0 && self.cluster.nodes[*node].is_started();
        (0..self.nodes.len()).filter(is_free).collect()
    }

    /// Agents that no fault affects.
    pub fn free_agents(&self) -> Vec<usize> {
        (0..self.agents.len()).filter(|&agent| self.agent_reservations[agent] == 0).collect()
    }

    pub fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    /// Reserves nodes and agents for a fault, so that no other fault chooses them.
    pub fn reserve(&mut self, nodes: &[usize], agents: &[usize]) {
        self.change_reservations(nodes, agents, |count| count + 1);
    }

    /// Undoes a call of [`World::reserve`].
    pub fn unreserve(&mut self, nodes: &[usize], agents: &[usize]) {
        self.change_reservations(nodes, agents, |count| count - 1);
    }

    fn change_reservations(&mut self, nodes: &[usize], agents: &[usize], change: fn(u32) -> u32) {
        for &node in nodes {
            self.node_reservations[node] = change(self.node_reservations[node]);
            // A node that a fault has stopped restarts without a delay.
            self.restart_at[node] = None;
        }
        for &agent in agents {
            self.agent_reservations[agent] = change(self.agent_reservations[agent]);
        }
    }

    /// Kills a node with SIGKILL and keeps it down until [`World::release`].
    pub fn kill_and_hold(&mut self, node: usize) {
        self.held[node] += 1;
        self.cluster.nodes[node].kill();
    }

    /// Keeps a node down after it has ended by itself, until [`World::release`].
    pub fn hold_down(&mut self, node: usize) {
        self.held[node] += 1;
    }

    /// Lets a node run again, unless another fault keeps it down.
    pub fn release(&mut self, node: usize) {
        self.held[node] -= 1;
    }

    /// Whether the clocks of nodes can be set.
    pub fn has_clocks(&self) -> bool {
        self.has_clocks
    }

    /// Sets a node's wall clock some seconds ahead.
    pub fn set_clock(&self, node: usize, ahead: i64) {
        faketime::set(&faketime::of(self.dir(), node), ahead);
    }

    /// Kills a node with SIGKILL and moves it to another address and port. All nodes are started with the current
    /// addresses from then on.
    pub fn relocate(&mut self, node: usize) {
        let member = &mut self.cluster.nodes[node];
        let host = &self.nodes[node];
        member.kill();
        self.net.readdress(host);
        member.address = SocketAddr::from((host.address(), member.address.port() + 1));
        self.update_endpoints();
        for index in 0..self.nodes.len() {
            let others = self.other_addresses(index);
            match self.start_arguments[index][0].as_str() {
                "join" => self.start_arguments[index][1] = others,
                _ => self.start_arguments[index] = ["run", "--peer", &others].map(str::to_owned).to_vec(),
            }
        }
    }

    /// Gives all agents the current addresses of the nodes, and restarts those that run.
    pub fn relocate_agents(&mut self) {
        let addresses: Vec<String> = self.cluster.nodes.iter().map(|node| node.address.to_string()).collect();
        for agent in &mut self.cluster.agents {
            agent.serve(&addresses);
            if agent.pid().is_some() {
                agent.kill();
                agent.start();
            }
        }
    }

    /// Kills a node and wipes its disk. At its next start it joins as a new member.
    ///
    /// # Panics
    /// If no token is left, or the disk cannot be wiped.
    pub fn join_anew(&mut self, node: usize) {
        self.cluster.nodes[node].kill();
        let data = self.cluster.nodes[node].data.clone();
        if data.exists() {
            let file = |name| fs::read_to_string(data.join("pki").join(name)).expect("a node has an identity");
            self.removed.push((self.ids[node], ["ca.pem", "node.pem", "node.key"].map(file)));
            fs::remove_dir_all(&data).expect("a disk can be wiped");
        }
        let token = self.tokens.pop().expect("the plan says how many nodes join");
        self.start_arguments[node] =
            ["join", &self.other_addresses(node), "--token", &token].map(str::to_owned).to_vec();
    }

    /// The addresses of all nodes but one.
    fn other_addresses(&self, than: usize) -> String {
        let others = self.cluster.nodes.iter().enumerate().filter(|(index, _)| *index != than);
        others.map(|(_, node)| node.address.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Starts all nodes and agents that have ended and may run, as an init system does. Reports those that ended by
    /// themselves.
    pub fn supervise(&mut self) {
        self.supervise_nodes();
        self.supervise_agents();
    }

    fn supervise_nodes(&mut self) {
        let mut changed = false;
        for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
            if node.is_started() && node.process().is_gone() {
                if self.held[index] == 0 {
                    eprintln!("node {} ended by itself: {}", self.ids[index], last_line(&node.stderr()));
                    self.restart_at[index] = Some(Instant::now() + RESTART_DELAY);
                }
                node.kill();
            }

            let is_restart_delayed = self.restart_at[index].is_some_and(|until| Instant::now() < until);
            if !node.is_started() && self.held[index] == 0 && !is_restart_delayed {
                let arguments: Vec<&str> = self.start_arguments[index].iter().map(String::as_str).collect();
                node.launch(&arguments);
                changed = true;
            }
        }

        if changed {
            self.update_endpoints();
        }
    }

    fn supervise_agents(&mut self) {
        if self.agents_are_late && self.cluster.agents.iter().any(Agent::has_left) {
            self.agents_are_late = false;
            self.cluster.agents.iter_mut().filter(|agent| agent.pid().is_none()).for_each(Agent::start);
        }

        for agent in self.cluster.agents.iter_mut().filter(|agent| agent.pid().is_some()) {
            if agent.process().is_gone() {
                if !self.agents_may_end {
                    let stderr = agent.process().stderr_text();
                    self.context.violation(format!("agent {} ended by itself: {}", agent.worker, last_line(&stderr)));
                }
                agent.kill();
                agent.start();
            }
        }
    }

    /// Waits until every node responds, and updates the ids that have changed. If a node does not respond in time, this
    /// records a violation and returns `false`.
    #[must_use]
    pub async fn wait_for_nodes(&mut self) -> bool {
        let deadline = Instant::now() + NODE_ID_TIMEOUT;

        // Read from the damaged nodes while they recover, so that the checkers see any wrong data that they serve.
        let mut probes: JoinSet<()> = self.damaged.iter().map(|node| self.ask_damaged(node.index, deadline)).collect();
        let new_ids = self.poll_ids(deadline).await;

        // A node that responds is a member. Store its id, and restart it with `run` instead of `join` from now on.
        let mut unresponsive = Vec::new();
        for (index, new_id) in new_ids.iter().enumerate() {
            let Some(id) = *new_id else {
                unresponsive.push(self.ids[index]);
                continue;
            };
            self.ids[index] = id;
            self.start_arguments[index] = ["run", "--peer", &self.other_addresses(index)].map(str::to_owned).to_vec();
        }

        // Damaged nodes were hidden from clients. Publish the addresses of those that respond again.
        let recovered: Vec<_> = self.damaged.extract_if(.., |node| new_ids[node.index].is_some()).collect();
        self.update_endpoints();
        self.note_members();

        // Let the probes finish, so that the history has their reads before the damage is recorded as over.
        let join_probes = async {
            while let Some(result) = probes.join_next().await {
                result.expect("a probe does not panic");
            }
        };
        let _ = tokio::time::timeout_at(deadline.into(), join_probes).await;

        for node in &recovered {
            self.record_damage_end(node);
        }
        if !unresponsive.is_empty() {
            self.context.violation(format!("nodes {unresponsive:?} do not answer within {NODE_ID_TIMEOUT:?}"));
        }
        unresponsive.is_empty()
    }

    /// Asks all nodes for their ids, until all answer or the deadline has passed.
    async fn poll_ids(&mut self, deadline: Instant) -> Vec<Option<u64>> {
        loop {
            // A node that got SIGTERM may have exited only now, and must be restarted.
            self.supervise();
            // Ask all nodes at once, because each answer may take a while on a busy machine.
            let ids = join_all((0..self.nodes.len()).map(|index| self.id_of(index))).await;
            if ids.iter().all(Option::is_some) || Instant::now() >= deadline {
                return ids;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records how a node has dealt with its damage. If it still has its id, it has repaired the damage. Otherwise a new
    /// member has taken its place.
    fn record_damage_end(&self, node: &DamagedNode) {
        let class = if self.ids[node.index] == node.old_id { DamageClass::Repaired } else { DamageClass::Quarantined };
        let end = DamageEnd { class, exit_code: None, code: String::new() };
        self.context.history().note(DRIVER, &node.key, Note::DamageEnd(end));
    }

    /// Probes a damaged node for its data, whatever its id is now.
    fn ask_damaged(&self, node: usize, deadline: Instant) -> impl Future<Output = ()> + use<> {
        let address = self.cluster.nodes[node].address;
        damaged::ask(self.context.clone(), NodeEndpoint { id: None, address, starts: 0 }, deadline.into())
    }

    /// The Raft id that a node reports in its status, or `None` if the request fails.
    async fn id_of(&self, node: usize) -> Option<u64> {
        let mut client = self.cluster.client(node).cluster();
        let status = tokio::time::timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await;
        Some(status.ok()?.ok()?.into_inner().answered_by)
    }
}

fn last_line(text: &str) -> &str {
    text.trim_end().lines().next_back().unwrap_or("(no output)")
}
