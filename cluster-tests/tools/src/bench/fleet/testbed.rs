//! Three nodes with a fleet of real agents or simulated workers, and the steps that the bench and tests take with them.

use std::{
    collections::BTreeMap,
    fs,
    ops::Sub,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use cluster_tests::{Agent, Cluster, Proc, cli, groups::Group, wait};
use hodei_proto::v1::{
    GetAvailableWorkersRequest, GetQueueStatusRequest, GetQueueStatusResponse,
    scheduler_service_client::SchedulerServiceClient,
};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use uuid::Uuid;

use crate::bench::{cpu, failover};

pub const NODES: usize = 3;
/// How long a step may take at the largest size.
const STEP_TIMEOUT: Duration = Duration::from_secs(1_800);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// So many real agents start at the same time. A node takes only 128 connections without a certificate.
const AGENT_BATCH: u32 = 50;
const JOB: [&str; 2] = ["sleep", "86400"];

pub struct Testbed {
    /// It ends before the nodes.
    simulator: Option<Proc>,
    pub cluster: Cluster,
    pub workers: u32,
    slots_per_worker: u32,
}

/// A line of `hodei-fleet`, which explains the fields.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Counts {
    pub attached: u32,
    pub streams_lost: u32,
    pub running: u32,
    pub started: u32,
    pub expired: u32,
    pub stopped: u32,
    pub declined: u32,
    pub extension_age_ms: u64,
    pub max_extension_age_ms: u64,
}

/// The CPU time of the processes up to a moment, in seconds.
pub(super) struct Reading {
    at: Instant,
    nodes: Vec<f64>,
    workers: f64,
}

/// The difference of two [`Reading`]s.
pub struct Usage {
    pub took: Duration,
    pub nodes: Vec<f64>,
    /// The simulator, or the agents without their child processes.
    pub workers: f64,
}

impl Testbed {
    /// Starts the nodes and real agents, and waits until all take jobs.
    pub async fn real(workers: u32, slots: u32) -> Self {
        let (mut testbed, token) = Self::without_workers(workers, slots).await;
        let flags = ["--token", &token, "--capacity", &slots.to_string()];
        for started in 1..=workers {
            let agent = testbed.cluster.prepare_agent(&Uuid::now_v7().to_string(), &[0, 1, 2], &flags);
            testbed.cluster.agents[agent].start();
            if started % AGENT_BATCH == 0 || started == workers {
                testbed.until_ready(started).await;
            }
        }
        testbed
    }

    /// The same with simulated workers.
    pub async fn simulated(workers: u32, slots: u32) -> Self {
        let (mut testbed, token) = Self::without_workers(workers, slots).await;
        let dir = testbed.cluster.dir().to_owned();
        let mut command = cli::clean("hodei-fleet", &dir);
        command.args(["--server", &testbed.cluster.addresses().join(","), "--token", &token]);
        command.args(["--workers", &workers.to_string(), "--slots", &slots.to_string()]);
        prefer(testbed.simulator.insert(Proc::spawn("fleet", &mut command, &dir)).pid());
        testbed.until_counts("all workers are attached", |counts| counts.attached == workers).await;
        testbed.until_ready(workers).await;
        testbed
    }

    async fn without_workers(workers: u32, slots_per_worker: u32) -> (Self, String) {
        let cluster = Cluster::start(NODES).await;
        let create = ["token", "create", "--role", "agent", "--uses", &workers.to_string(), "--output", "quiet"];
        let token = cluster.cli().ok(&create).await;
        (Self { simulator: None, cluster, workers, slots_per_worker }, token)
    }

    /// The slots of all workers.
    pub fn slots(&self) -> u32 {
        self.workers * self.slots_per_worker
    }

    /// Submits jobs that outlast the bench, and waits until the cluster shows all of them as running.
    ///
    /// # Panics
    /// If the submission fails.
    pub async fn fill(&mut self, jobs: u32, is_array: bool) -> Usage {
        write_jobs(&self.cluster.dir().join("jobs"), &JOB, jobs);
        let (tasks, [program, argument]) = (format!("1-{jobs}"), JOB);
        let what: &[&str] = if is_array { &["--array", &tasks, "--", program, argument] } else { &["--each", "jobs"] };
        eprintln!("submitting {jobs} jobs");
        let before = self.reading();
        let mut submit = self.cluster.cli().spawn("submit", &[&["job", "submit", "--output", "quiet"], what].concat());
        assert!(submit.exit(STEP_TIMEOUT).await.success(), "the submission failed: {}", submit.stderr_text());
        eprintln!("submitted after {:.1?}", before.at.elapsed());
        if self.simulator.is_some() {
            // Unlike a request, this costs the nodes nothing.
            self.until_counts("all jobs have started", |counts| counts.running == jobs).await;
        }
        wait::until_true("all jobs run", STEP_TIMEOUT, async || self.running().await == Some(jobs.into())).await;
        self.reading() - before
    }

    /// Kills a node. Returns the time until another one accepts a write.
    pub async fn kill(&mut self, node: usize) -> Duration {
        let survivors = self.cluster.running().into_iter().filter(|other| *other != node);
        let survivors = survivors.map(|other| self.cluster.client(other)).collect();
        let begun = Instant::now();
        // The kernel needs a while to free the memory of a large node. That counts, but the writes do not wait for it.
        self.cluster.nodes[node].process().signal(nix::sys::signal::SIGKILL);
        let outage = failover::first_answer(survivors, begun).await;
        self.cluster.nodes[node].kill();
        outage
    }

    /// Waits until all workers are attached to other nodes than this one. Returns how long that took.
    pub async fn until_left(&self, node: usize) -> Duration {
        let (begun, id) = (Instant::now(), self.cluster.id_of(node).await);
        let have_left = async || {
            let is_whole = self.simulator.is_none() || self.counts().attached == self.workers;
            let is_elsewhere =
                |at: BTreeMap<u64, u32>| !at.contains_key(&id) && at.values().sum::<u32>() == self.workers;
            is_whole && self.gateways().await.is_some_and(is_elsewhere)
        };
        wait::until_true("all workers are at other nodes", STEP_TIMEOUT, have_left).await;
        begun.elapsed()
    }

    /// Waits until the leader has answered a heartbeat that was sent after `since`, for each simulated worker with jobs.
    pub async fn until_extended(&mut self, since: Instant) {
        // The newest line may be from before, or older than it looks. The one after it was made after `waited`.
        loop {
            let (waited, lines) = (since.elapsed(), self.lines());
            wait::until_true("the simulator prints a line", STEP_TIMEOUT, async || self.lines() > lines + 1).await;
            if Duration::from_millis(self.counts().extension_age_ms) < waited {
                return;
            }
            assert!(waited < STEP_TIMEOUT, "leases are not extended: {:?}", self.counts());
        }
    }

    /// Starts a killed node again. Returns the time until it has caught up.
    pub async fn restart(&mut self, node: usize) -> Duration {
        self.start(node, &["run"]).await
    }

    /// Adds a node. Returns the time until it has caught up.
    pub async fn join(&mut self) -> Duration {
        let (token, seeds) = (self.cluster.token("node").await, self.cluster.addresses().join(","));
        let node = self.cluster.prepare();
        self.start(node, &["join", &seeds, "--token", &token]).await
    }

    async fn start(&mut self, node: usize, verb: &[&str]) -> Duration {
        let begun = Instant::now();
        self.cluster.nodes[node].launch(verb);
        self.cluster.nodes[node].process().ready(STEP_TIMEOUT).await;
        // A node answers a consistent read only when it has applied all that was committed.
        wait::until("the node has caught up", STEP_TIMEOUT, || self.queue(node, false)).await;
        begun.elapsed()
    }

    /// The number of workers by the id of their gateway; `None` if the cluster does not answer.
    pub async fn gateways(&self) -> Option<BTreeMap<u64, u32>> {
        let mut scheduler = self.scheduler(self.cluster.running()[0]).max_decoding_message_size(usize::MAX);
        let request = GetAvailableWorkersRequest { stale: true, ..GetAvailableWorkersRequest::default() };
        let answer = timeout(REQUEST_TIMEOUT, scheduler.get_available_workers(request)).await.ok()?.ok()?;
        let mut counts = BTreeMap::new();
        for gateway in answer.into_inner().workers.iter().filter_map(|worker| worker.gateway) {
            *counts.entry(gateway).or_default() += 1;
        }
        Some(counts)
    }

    /// The number of running jobs; `None` if the cluster does not answer.
    pub async fn running(&self) -> Option<u64> {
        Some(self.queue(self.cluster.running()[0], true).await?.running)
    }

    async fn until_ready(&self, workers: u32) {
        let ready = async || Some(self.queue(0, true).await?.workers?.ready);
        wait::until_true("the workers take jobs", STEP_TIMEOUT, async || ready().await == Some(workers.into())).await;
    }

    async fn queue(&self, node: usize, stale: bool) -> Option<GetQueueStatusResponse> {
        let mut scheduler = self.scheduler(node);
        let answer = timeout(REQUEST_TIMEOUT, scheduler.get_queue_status(GetQueueStatusRequest { stale })).await;
        Some(answer.ok()?.ok()?.into_inner())
    }

    fn scheduler(&self, node: usize) -> SchedulerServiceClient<Channel> {
        SchedulerServiceClient::new(self.cluster.client(node).channel())
    }

    /// The simulator's newest counts. All are 0 without a simulator.
    pub fn counts(&self) -> Counts {
        let output = self.simulator.as_ref().map_or_default(Proc::stdout);
        // The last line may be incomplete.
        output.rsplit(|byte| *byte == b'\n').find_map(|line| serde_json::from_slice(line).ok()).unwrap_or_default()
    }

    fn lines(&self) -> usize {
        memchr::memchr_iter(b'\n', &self.simulator.as_ref().map_or_default(Proc::stdout)).count()
    }

    /// Waits until the simulator's counts are as `wanted`. Prints progress to stderr.
    ///
    /// # Panics
    /// If the simulator ends.
    pub async fn until_counts(&mut self, what: &str, wanted: impl Fn(&Counts) -> bool) {
        let (begun, mut printed) = (Instant::now(), Instant::now());
        while !wanted(&self.counts()) {
            let simulator = self.simulator.as_mut().expect("the workers are simulated");
            assert!(!simulator.is_gone(), "the simulator has ended: {}", simulator.stderr_text());
            assert!(begun.elapsed() < STEP_TIMEOUT, "not within {STEP_TIMEOUT:?}: {what}; {:?}", self.counts());
            if printed.elapsed() > PROGRESS_INTERVAL {
                printed = Instant::now();
                eprintln!("waiting until {what}: {:?}", self.counts());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn reading(&mut self) -> Reading {
        let cpu = |pid: Pid| cpu::own(&pid.to_string());
        let workers = self.cluster.agents.iter().filter_map(Agent::pid).chain(self.simulator.as_ref().map(Proc::pid));
        let workers = workers.map(cpu).sum();
        Reading { at: Instant::now(), nodes: self.nodes().map(cpu).collect(), workers }
    }

    /// The resident memory of each node.
    pub(super) fn memory(&mut self) -> String {
        let gigabytes = |pid: Pid, field: &str| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
            format!("{:.2}", kib.unwrap_or(f64::NAN) * 1024.0 / 1e9)
        };
        let [now, peak] = ["VmRSS:", "VmHWM:"]
            .map(|field| self.nodes().map(|pid| gigabytes(pid, field)).collect::<Vec<_>>().join(", "));
        format!("{now} GB; at their peaks {peak}")
    }

    /// Limits the memory of each node for as long as the groups exist.
    pub(super) fn limit_memory(&mut self, megabytes: u64) -> Vec<Group> {
        self.nodes().map(|pid| Group::with_memory(pid, megabytes * 1_000_000)).collect()
    }

    /// The same for their CPU time.
    pub(super) fn limit_cpu(&mut self, percent: u32) -> Vec<Group> {
        self.nodes().map(|pid| Group::with_cpu(pid, percent)).collect()
    }

    fn nodes(&mut self) -> impl Iterator<Item = Pid> {
        self.cluster.nodes.iter_mut().filter(|node| node.is_started()).map(|node| node.process().pid())
    }
}

/// The simulator's one thread stands for thousands of machines. If it waits behind the nodes' threads, all its workers miss their pings.
fn prefer(simulator: Pid) {
    let renice = Command::new("renice").args(["-n", "-15", "-p", &simulator.to_string()]).output();
    if !renice.is_ok_and(|output| output.status.success()) {
        eprintln!("cannot raise the simulator's priority: it may lose leases unless it has a core of its own");
    }
}

/// Writes a file for `job submit --each`.
pub(super) fn write_jobs(path: &Path, command: &[&str], count: u32) {
    let job = serde_json::json!({"command": {"shell": {"cmd": command[0], "args": &command[1..]}}});
    fs::write(path, format!("{job}\n").repeat(count as usize)).expect("a file can be written");
}

impl Counts {
    pub(super) fn losses(&self) -> String {
        let Self { expired, stopped, declined, streams_lost, max_extension_age_ms, .. } = self;
        format!(
            "{expired} leases expired, {stopped} attempts stopped, {declined} declined, {streams_lost} streams lost; \
             at most {} s without an extension",
            max_extension_age_ms.div_ceil(1000)
        )
    }
}

impl Usage {
    pub(super) fn per_job(&self, jobs: u32) -> String {
        let ms = |cpu: f64| format!("{:.3}", cpu * 1000.0 / f64::from(jobs));
        let each: Vec<_> = self.nodes.iter().copied().map(ms).collect();
        format!("nodes {} ms ({}); workers {}", ms(self.nodes.iter().sum()), each.join(" + "), ms(self.workers))
    }
}

impl Sub for Reading {
    type Output = Usage;

    fn sub(self, earlier: Self) -> Usage {
        let nodes = self.nodes.iter().zip(&earlier.nodes).map(|(now, then)| now - then).collect();
        Usage { took: self.at - earlier.at, nodes, workers: self.workers - earlier.workers }
    }
}
