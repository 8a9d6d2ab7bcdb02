//! The machines of a run, as the driver sees them: it founds the cluster, and starts and kills nodes.
//!
//! The driver is a task on the users' machine. Only the loop around turmoil can crash a host, so the driver leaves [`Order`]s for it.

use std::{
    cell::{Cell, RefCell},
    fs,
    future::pending,
    mem,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use cluster_tests::{
    Client,
    context::{NodeEndpoint, RunContext, Witnesses, within},
    history::{Capacity, DRIVER, Members, Note},
};
use hodei_common::base32;
use hodei_fleet::{tally::SharedTally, worker::Worker};
use hodei_proto::v1::{
    ConfigureSchedulerRequest, CreateTokenRequest, Role, StatusRequest, StatusResponse,
    scheduler_service_client::SchedulerServiceClient,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use turmoil::Sim;
use uuid::Uuid;

use crate::{
    machine::{Machine, archive::Bucket},
    node::{self, Join, StartOptions},
    plan::Plan,
    programs::{Programs, WITNESS},
};

pub const SLOTS: u64 = 4;
/// The capacity of each model agent.
const OFFERED: Capacity =
    Capacity { slots: SLOTS, cpu_millis: SLOTS * 1_000, memory_mb: SLOTS * 1_024, reserved: false };
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
const START_TIMEOUT: Duration = Duration::from_secs(30);
const TOKEN_TTL_MS: u64 = 86_400_000;

/// An action that the main loop applies to the simulation after the current step.
pub type Order = Box<dyn FnOnce(&mut Sim<'static>)>;

pub struct World {
    pub plan: Plan,
    pub context: RunContext,
    pub bucket: Arc<Bucket>,
    pub nodes: Vec<Node>,
    pub agents: RefCell<Vec<Agent>>,
    programs: Rc<Programs>,
    dir: PathBuf,
    node_token: RefCell<Option<String>>,
    orders: RefCell<Vec<Order>>,
}

#[derive(Default)]
pub struct Node {
    /// The node's Raft id, which changes when it joins again.
    pub id: Cell<u64>,
    starts: Cell<u32>,
    /// Whether a fault has told the node to exit. Any other exit is a violation.
    pub may_end: Cell<bool>,
    /// The options of the running node. `None` while the node is down.
    running: RefCell<Option<StartOptions>>,
}

pub struct Agent {
    pub worker: String,
    pub tally: SharedTally,
}

impl World {
    /// Adds the machines of the nodes to the simulation. None of them runs a node yet.
    pub fn new(plan: Plan, dir: &Path, sim: &mut Sim<'static>) -> Rc<Self> {
        let admin = dir.join("admin");
        let witnesses = Witnesses { program: WITNESS.to_owned(), dir: String::new() };
        let context = RunContext::new(plan.seed, admin, witnesses, OFFERED);
        let world = Rc::new(Self {
            nodes: (0..plan.nodes).map(|_| Node::default()).collect(),
            agents: RefCell::default(),
            programs: Programs::new(context.clone()),
            bucket: Arc::default(),
            dir: dir.to_owned(),
            node_token: RefCell::default(),
            orders: RefCell::default(),
            context,
            plan,
        });
        for index in 0..world.nodes.len() {
            let world = Rc::clone(&world);
            sim.host(Machine::Node(index).ip(), move || Rc::clone(&world).run_node(index));
            sim.crash(Machine::Node(index).ip());
        }
        world
    }

    pub fn order(&self, order: impl FnOnce(&mut Sim<'static>) + 'static) {
        self.orders.borrow_mut().push(Box::new(order));
    }

    pub fn take_orders(&self) -> Vec<Order> {
        mem::take(&mut self.orders.borrow_mut())
    }

    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    async fn run_node(self: Rc<Self>, index: usize) -> turmoil::Result {
        let machine = Machine::Node(index);
        machine.boot();
        let Some(start) = self.nodes[index].running.borrow().clone() else { return Ok(()) };
        let ended = tokio::spawn(node::run(start)).await?;
        if !self.nodes[index].may_end.get() {
            self.context.violation(format!("{machine} has ended by itself: {ended:?}"));
        }
        self.kill(index);
        pending().await
    }

    pub fn node_machines(&self) -> impl Iterator<Item = Machine> + use<> {
        (0..self.nodes.len()).map(Machine::Node)
    }

    pub fn other_nodes(&self, than: &[Machine]) -> Vec<Machine> {
        self.node_machines().filter(|node| !than.contains(node)).collect()
    }

    fn dir_of(&self, machine: Machine) -> PathBuf {
        self.dir.join(machine.to_string())
    }

    fn addresses(&self) -> impl Iterator<Item = String> {
        (0..self.nodes.len()).map(|index| Machine::Node(index).address().to_string())
    }

    /// Starts a node, or starts it again. With an empty disk, it joins the cluster.
    pub fn start(&self, index: usize) {
        let machine = Machine::Node(index);
        let servers = self.addresses().filter(|address| *address != machine.address().to_string()).collect();
        let node = &self.nodes[index];
        node.running.replace(Some(StartOptions {
            machine,
            dir: self.dir_of(machine),
            join: self.node_token.borrow().clone().map(|token| Join { servers, token }),
            archive: self.plan.has_archive.then(|| self.bucket.clone()),
            has_small_log: self.plan.has_small_logs,
            has_little_space: self.plan.has_little_space,
            stop: Arc::default(),
        }));
        node.starts.update(|starts| starts + 1);
        node.may_end.set(false);
        self.update_endpoints();
        self.order(move |sim| sim.bounce(machine.ip()));
    }

    /// Kills a node, as SIGKILL does. What it has written stays on its disk.
    pub fn kill(&self, index: usize) {
        self.nodes[index].running.take();
        self.order(move |sim| sim.crash(Machine::Node(index).ip()));
    }

    /// Asks a node to shut down, as SIGTERM does.
    pub fn stop(&self, index: usize) {
        self.nodes[index].may_end.set(true);
        self.nodes[index].running.borrow().iter().for_each(|start| start.stop.notify_one());
    }

    /// Kills a node, and erases its disk.
    pub fn wipe(&self, index: usize) {
        self.kill(index);
        let dir = self.dir_of(Machine::Node(index));
        self.order(move |_| fs::remove_dir_all(dir).expect("a directory can be removed"));
    }

    fn update_endpoints(&self) {
        self.context.set_endpoints((0..self.nodes.len()).map(|index| self.endpoint(index)).collect());
    }

    pub fn endpoint(&self, index: usize) -> NodeEndpoint {
        let node = &self.nodes[index];
        NodeEndpoint { id: Some(node.id.get()), address: Machine::Node(index).address(), starts: node.starts.get() }
    }

    fn client(&self, index: usize) -> Client {
        self.context.client(self.endpoint(index), DRIVER)
    }

    /// Waits until a new node has written its Raft id to disk, and publishes the id to clients before the node serves.
    pub async fn learn_id(&self, index: usize) {
        let file = self.dir_of(Machine::Node(index)).join("identity.toml");
        let id = || {
            let text = fs::read_to_string(&file).ok()?;
            text.lines().find_map(|line| line.strip_prefix("node_id = ")?.parse().ok())
        };

        // `wipe` erases the disk only after the current step of the simulation, so the file may still have the old id.
        let old_id = self.nodes[index].id.get();
        loop {
            if let Some(id) = id().filter(|id| *id != old_id) {
                self.nodes[index].id.set(id);
                return self.update_endpoints();
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Records the current members in the history. Checkers expect each of them to serve requests.
    pub fn note_members(&self) {
        let nodes = self.nodes.iter().map(|node| node.id.get()).collect();
        self.context.history().note(DRIVER, "", Note::Cluster(Members { nodes }));
    }

    /// Founds the cluster, and lets the other nodes and the agents join it.
    pub async fn found(self: &Rc<Self>) -> anyhow::Result<()> {
        self.start(0);
        self.learn_id(0).await;
        // Move the administrator's identity off the first node, whose disk may be erased.
        fs::rename(self.dir_of(Machine::Node(0)).join("admin"), self.dir.join("admin"))?;
        self.wait_for_voters(1).await?;

        // Let the other nodes join.
        let node_token = self.token(Role::Node, "node").await?;
        self.node_token.replace(Some(node_token));
        for index in 1..self.nodes.len() {
            self.start(index);
            self.learn_id(index).await;
        }
        let agent_token = self.token(Role::Agent, "agent").await?;
        self.wait_for_voters(self.nodes.len()).await?;
        self.note_members();

        // Faults disconnect agents repeatedly. By default, the scheduler would stop placing jobs on such an agent.
        let settings = ConfigureSchedulerRequest { set_aside_flaps: Some(0), ..Default::default() };
        within(SchedulerServiceClient::new(self.client(0).channel()).configure_scheduler(settings)).await?;

        // Start the agents one after the other.
        for index in 0..self.plan.agents {
            let world = Rc::clone(self);
            let token = agent_token.clone();
            let software = move || Rc::clone(&world).run_agent(index, token.clone());
            self.order(move |sim| sim.host(Machine::Agent(index).ip(), software));
            let is_attached = || self.agents.borrow().get(index).is_some_and(|it| it.tally.borrow().gateway.is_some());
            wait_for("an agent attaches", async || is_attached()).await?;
        }
        Ok(())
    }

    async fn wait_for_voters(&self, count: usize) -> anyhow::Result<()> {
        let voters =
            |status: &StatusResponse| status.nodes.iter().filter(|it| it.role == "voter" && it.healthy).count();
        let are_there = async || {
            let status = within(self.client(0).cluster().status(StatusRequest {})).await;
            status.is_ok_and(|status| voters(status.get_ref()) == count)
        };
        wait_for("the nodes become voters", are_there).await
    }

    async fn token(&self, role: Role, name: &str) -> anyhow::Result<String> {
        let secret: [u8; 32] = rand::random();
        let request = CreateTokenRequest {
            role: role.into(),
            ttl_ms: TOKEN_TTL_MS,
            uses: 20,
            id: Uuid::now_v7().to_string(),
            secret_sha256: hodei_common::sha256(&secret).to_vec(),
            ..CreateTokenRequest::default()
        };
        let made = within(self.client(0).cluster().create_token(request)).await.context("no token is made")?;
        Ok(format!("hodei1.{name}.{}.{}", made.into_inner().ca_hash, base32::encode(&secret)))
    }

    async fn run_agent(self: Rc<Self>, index: usize, token: String) -> turmoil::Result {
        let machine = Machine::Agent(index);
        machine.boot();
        let mut servers: Vec<_> = self.addresses().collect();
        // Each agent connects to a different node first.
        servers.rotate_left(index % self.nodes.len());

        let id = Uuid::now_v7().to_string();
        let failure = |exit| format!("{machine}: {exit:?}");
        let enrolled = hodei_agent::link::enroll::enroll(&self.dir_of(machine), &token, &servers, &id).await;
        let identity = enrolled.map_err(failure)?;
        let slots = u32::try_from(SLOTS).expect("an agent has few slots");
        let worker =
            Worker::new(index, identity, &servers, slots).map_err(failure)?.running(self.programs.on(&id, OFFERED));

        self.context.history().note(DRIVER, &id, Note::Worker(OFFERED));
        self.agents.borrow_mut().push(Agent { worker: id, tally: worker.tally() });
        worker.run(Rc::new(Semaphore::new(1))).await;
        Ok(())
    }
}

async fn wait_for(what: &str, condition: impl AsyncFn() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while !condition().await {
        if Instant::now() > deadline {
            return Err(anyhow!("waited in vain until {what}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
