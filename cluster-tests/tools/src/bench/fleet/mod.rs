//! Measures how large a cluster of three nodes can be. Each [`Part`] has a cluster of its own, and prints its table row by
//! row, so that a cluster that breaks down leaves the figures up to then.
//!
//! Workers are real agents, or the simulated ones of `hodei-fleet` ([`Testbed`]). CPU time is that of the three nodes
//! together unless a row says otherwise. It includes all that the nodes do meanwhile, such as heartbeats.

mod flood;
mod requests;
mod testbed;

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use tokio::time::sleep;

pub use self::testbed::{Counts, Testbed};
use self::testbed::{NODES, Usage};

/// The jobs of each real agent in [`Part::Agents`].
const AGENT_SLOTS: u32 = 2;
/// The jobs of each worker in [`Part::Check`]. With fewer, their CPU time would be too short for the kernel's clock ticks.
const CHECK_SLOTS: u32 = 5;
/// How long workers may take to spread evenly.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Each node of an even cluster has the mean number of workers, give or take this share of it.
const MAX_DEVIATION: f64 = 0.2;

#[derive(Args, Debug)]
pub struct Plan {
    /// What to measure
    #[arg(long, value_delimiter = ',', default_value = "agents,check,idle,jobs,overload")]
    parts: Vec<Part>,
    /// The real agents of `agents`
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    agents: u32,
    /// The real agents and the simulated workers of `check`
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    checked: u32,
    /// The simulated workers of `idle`
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    idle: u32,
    /// The simulated workers of `jobs` and `overload`
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    workers: u32,
    /// The slots of each of them
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    slots: u32,
    /// Submits the jobs of `jobs` as tasks of one array, and not one by one from a file
    #[arg(long)]
    array: bool,
    /// How often the leader is killed in `jobs`. Only the first kill meets evenly spread workers
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    kills: u32,
    /// Seconds for which a steady load is measured
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Seconds for which `overload` lasts. A lease lasts 120
    #[arg(long, default_value_t = 150)]
    overload_seconds: u64,
    /// The memory of each node in `overload`, in MB. Needs root and cgroups of version 1
    #[arg(long)]
    memory_mb: Option<u64>,
    /// The share of a core that each node has while `overload` lasts, in percent. Needs the same
    #[arg(long, value_parser = clap::value_parser!(u32).range(5..=10_000))]
    cpu_percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Real agents: how they spread over the nodes, and their first jobs
    Agents,
    /// The nodes' CPU time with real agents and with simulated workers
    Check,
    /// Simulated workers without jobs
    Idle,
    /// Simulated workers full of jobs: placement, requests, the leader's death, a new node
    Jobs,
    /// Simulated workers with long jobs in a tenth of their slots, and more requests and short jobs than the nodes can take.
    /// The leader dies meanwhile
    Overload,
}

/// Runs the plan. Prints tables to stdout, and progress to stderr.
///
/// # Panics
/// If a step fails, or does not end in time.
pub async fn run(plan: &Plan) {
    let steady = Duration::from_secs(plan.seconds);
    for part in &plan.parts {
        match part {
            Part::Agents => agents(plan.agents).await,
            Part::Check => check(plan.checked, steady).await,
            Part::Idle => idle(plan.idle, steady).await,
            Part::Jobs => jobs(plan, steady).await,
            Part::Overload => overload(plan).await,
        }
    }
}

async fn agents(count: u32) {
    heading(&format!("{count} real agents that know all three nodes"));
    let mut testbed = Testbed::real(count, AGENT_SLOTS).await;
    row("agents of each node", &spread(&testbed).await);
    place(&mut testbed, false).await;
    let processes = testbed.cluster.job_processes();
    let follower = (testbed.cluster.leader().await + 1) % NODES;
    testbed.cluster.nodes[follower].kill();
    row("a follower is killed: all agents are at the other nodes", &seconds(testbed.until_left(follower).await));
    testbed.restart(follower).await;
    row("it returns: agents of each node", &spread(&testbed).await);
    let now = testbed.cluster.job_processes();
    let disturbed = processes.iter().filter(|pid| !now.contains(pid)).count();
    row("job processes that have ended meanwhile", &format!("{disturbed} of {}", processes.len()));
}

async fn check(count: u32, steady: Duration) {
    heading(&format!("{count} real agents beside {count} simulated workers, {CHECK_SLOTS} jobs each"));
    for (kind, is_real) in [("real", true), ("simulated", false)] {
        let mut testbed = if is_real {
            Testbed::real(count, CHECK_SLOTS).await
        } else {
            Testbed::simulated(count, CHECK_SLOTS).await
        };
        spread(&testbed).await;
        row(&format!("{kind}, idle"), &load(&mut testbed, steady).await);
        let usage = testbed.fill(testbed.slots(), false).await;
        row(&format!("{kind}, CPU time to start a job"), &usage.per_job(testbed.slots()));
        row(&format!("{kind}, while the jobs run"), &load(&mut testbed, steady).await);
    }
}

async fn idle(count: u32, steady: Duration) {
    heading(&format!("{count} idle simulated workers"));
    let mut testbed = Testbed::simulated(count, 1).await;
    row("workers of each node", &spread(&testbed).await);
    row("CPU time", &load(&mut testbed, steady).await);
    row("memory of each node", &testbed.memory());
    requests::of_workers(&testbed.cluster).await;
    kill_leader(&mut testbed).await;
}

async fn jobs(plan: &Plan, steady: Duration) {
    let kind = if plan.array { "tasks of one array" } else { "jobs" };
    heading(&format!("{} simulated workers, each with {} running {kind}", plan.workers, plan.slots));
    let mut testbed = Testbed::simulated(plan.workers, plan.slots).await;
    row("workers of each node", &spread(&testbed).await);
    place(&mut testbed, plan.array).await;
    row("memory of each node", &testbed.memory());
    row("CPU time while the jobs run", &load(&mut testbed, steady).await);
    requests::of_workers(&testbed.cluster).await;
    requests::of_jobs(&testbed.cluster).await;
    row("so far", &testbed.counts().losses());
    for _ in 0..plan.kills {
        let dead = kill_leader(&mut testbed).await;
        row("the dead node restarts and catches up", &seconds(testbed.restart(dead).await));
        row("memory of each node", &testbed.memory());
    }
    row("workers of each node", &spread(&testbed).await);
    row("a fourth node joins, from a snapshot", &seconds(testbed.join().await));
    row("memory of each node", &testbed.memory());
    row("running jobs at the end", &format!("{} of {}", testbed.running().await.unwrap_or_default(), testbed.slots()));
    row("in all", &testbed.counts().losses());
}

async fn overload(plan: &Plan) {
    let long_jobs = (plan.workers * plan.slots).div_ceil(10);
    heading(&format!("{} simulated workers with {long_jobs} long jobs, overloaded", plan.workers));
    let mut testbed = Testbed::simulated(plan.workers, plan.slots).await;
    let _limits = plan.memory_mb.map(|megabytes| testbed.limit_memory(megabytes));
    spread(&testbed).await;
    // So every worker has leases to lose.
    testbed.cluster.cli().ok(&["scheduler", "set", "--bin-packing", "0", "--spread", "100"]).await;
    testbed.fill(long_jobs, false).await;
    let _quotas = plan.cpu_percent.map(|percent| testbed.limit_cpu(percent));
    let (begun, length) = (Instant::now(), Duration::from_secs(plan.overload_seconds));
    let (cli, dir) = (testbed.cluster.cli(), testbed.cluster.dir().to_owned());
    let leader = testbed.cluster.leader().await;
    let failover = async {
        sleep(length / 6).await;
        let (killed, workers) = (Instant::now(), testbed.workers);
        testbed.cluster.nodes[leader].kill();
        testbed.until_counts("its workers have lost it", |counts| counts.attached < workers).await;
        testbed.until_counts("they are at the other nodes", |counts| counts.attached == workers).await;
        row("the leader is killed: all workers are at the other nodes", &seconds(killed.elapsed()));
    };
    tokio::join!(flood::run(&cli, &dir, length), failover);
    let short_jobs = testbed.counts().started - long_jobs;
    row("short jobs that have started", &format!("{short_jobs} in {}", seconds(begun.elapsed())));
    row("memory of each node", &testbed.memory());
    testbed.until_extended(Instant::now()).await;
    row("in all", &testbed.counts().losses());
}

async fn place(testbed: &mut Testbed, is_array: bool) {
    let (usage, jobs) = (testbed.fill(testbed.slots(), is_array).await, testbed.slots());
    let rate = f64::from(jobs) / usage.took.as_secs_f64();
    row(&format!("from the first submission until {jobs} jobs run"), &format!("{}, {rate:.0}/s", seconds(usage.took)));
    row("CPU time for each", &usage.per_job(jobs));
}

/// Returns the node that was killed.
async fn kill_leader(testbed: &mut Testbed) -> usize {
    let leader = testbed.cluster.leader().await;
    let killed = Instant::now();
    row("the leader is killed: the next write", &format!("{} ms", testbed.kill(leader).await.as_millis()));
    testbed.until_left(leader).await;
    row("all workers are at the other nodes", &seconds(killed.elapsed()));
    if testbed.counts().running > 0 {
        testbed.until_extended(killed).await;
        row("the next leader has extended all leases", &seconds(killed.elapsed()));
    }
    row("so far", &testbed.counts().losses());
    leader
}

/// Waits until the workers are spread evenly, or for [`SPREAD_TIMEOUT`].
async fn spread(testbed: &Testbed) -> String {
    let begun = Instant::now();
    loop {
        let asked = Instant::now();
        let workers = testbed.gateways().await.unwrap_or_default();
        let mean = f64::from(testbed.workers) / NODES as f64;
        let is_near = |count: &u32| (f64::from(*count) - mean).abs() <= mean * MAX_DEVIATION;
        let is_even = workers.len() == NODES && workers.values().all(is_near);
        if is_even || begun.elapsed() > SPREAD_TIMEOUT {
            let counts: Vec<_> = workers.values().map(u32::to_string).collect();
            let verdict = if is_even { "even" } else { "not even" };
            return format!("{}: {verdict} after {}", counts.join(", "), seconds(begun.elapsed()));
        }
        sleep(Duration::from_secs(1) + asked.elapsed() * 3).await;
    }
}

/// The shares of a core that the processes take while nobody sends requests.
async fn load(testbed: &mut Testbed, steady: Duration) -> String {
    let leader = testbed.cluster.leader().await;
    eprintln!("measuring a steady load");
    let before = testbed.reading();
    sleep(steady).await;
    let Usage { took, nodes, workers } = testbed.reading() - before;
    let share = |cpu: f64| cpu * 100.0 / took.as_secs_f64();
    let (all, leader, workers) = (share(nodes.iter().sum()), share(nodes[leader]), share(workers));
    format!("nodes {all:.1} % of a core, of which the leader {leader:.1}; workers {workers:.1}")
}

fn heading(text: &str) {
    println!("\n## {text}\n\n| | |\n| --- | --- |");
}

fn row(name: &str, value: &str) {
    println!("| {name} | {value} |");
}

fn seconds(took: Duration) -> String {
    format!("{:.1} s", took.as_secs_f64())
}
