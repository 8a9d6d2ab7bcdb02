//! Upgrades a cluster of a release to this build while jobs run; `cluster-tests/system/operations/upgrade.sh` calls it.
//!
//! Three nodes and two agents start with the binaries of the release. [`upgrade`] replaces them one by one, returns one
//! node to the release in between, and finalizes the upgrade. After each step every node serves requests, all nodes
//! have the same state, and the [`Load`] continues. The test prints a line per step and ends with a count. The first
//! failure ends the test, because each step needs the one before.

mod files;
mod load;
mod rotation;
mod users;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    process::ExitCode,
};

use cluster_tests::{
    Cluster,
    client::Client,
    cluster::{SETTLE_TIMEOUT, START_TIMEOUT},
    wait,
};
use futures::FutureExt as _;
use hodei_proto::v1::StatusRequest;
use load::Load;
use uuid::Uuid;

/// The number of nodes.
const NODES: usize = 3;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Some(folder) = std::env::args_os().nth(1).map(PathBuf::from) else {
        eprintln!("usage: upgrade-test FOLDER, which has hodei-node and hodei-agent of a release");
        return ExitCode::from(2);
    };
    // Processes start in another directory.
    let released = match folder.canonicalize() {
        Ok(released) => released,
        Err(error) => {
            eprintln!("upgrade-test: {}: {error}; name the folder with the binaries of a release", folder.display());
            return ExitCode::from(2);
        }
    };
    let mut report = Report::default();
    let passed = AssertUnwindSafe(upgrade(&released, &mut report)).catch_unwind().await.is_ok();
    report.end(passed);
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The steps so far.
#[derive(Default)]
struct Report {
    passed: u32,
    step: Option<String>,
}

impl Report {
    /// Begins a step. The one before has passed.
    fn step(&mut self, name: impl Into<String>) {
        self.pass();
        self.step = Some(name.into());
    }

    fn pass(&mut self) {
        if let Some(step) = self.step.take() {
            println!("PASS {step}");
            self.passed += 1;
        }
    }

    fn end(&mut self, passed: bool) {
        if passed {
            self.pass();
        } else if let Some(step) = &self.step {
            println!("FAIL {step}: the reason is above");
        }
        println!("{} passed, {} failed", self.passed, u32::from(!passed));
    }
}

async fn upgrade(released: &Path, report: &mut Report) {
    report.step("three released nodes and two released agents run jobs");
    let mut cluster = Cluster::empty();
    cluster.binaries = Some(released.to_owned());
    for node in 0..NODES {
        add_node(&mut cluster, node).await;
    }
    cluster.wait_healthy(NODES).await;
    for _ in 0..2 {
        add_agent(&mut cluster).await;
    }
    let load = Load::begin(&cluster).await;
    let users = users::begin(&cluster).await;
    check(&cluster, released).await;

    for node in 0..NODES {
        report.step(format!("node {} is upgraded", node + 1));
        change(&mut cluster, node, None).await;
        check(&cluster, released).await;
        report.step(format!("node {} leads with the new binary; {} of 3 nodes are upgraded", node + 1, node + 1));
        cluster.lead(node).await;
        check(&cluster, released).await;
        if node + 1 < NODES {
            report.step(format!("node 3 leads with the released binary; {} of 3 nodes are upgraded", node + 1));
            cluster.lead(NODES - 1).await;
            check(&cluster, released).await;
        }
    }

    report.step("node 1 returns to the released binary and leads, and the upgrade cannot be finalized");
    change(&mut cluster, 0, Some(released)).await;
    cluster.cli_at(1).run(&["cluster", "upgrade", "finalize"]).await.expect(1);
    let level = cluster.wait_status(1).await["feature_level"].as_u64().expect("a cluster has a level");
    if level < 4 {
        // The release would misread the first of these, and refuse the second one at each run.
        for more in ["jobs.a.if = '${params.p} != a && ${params.p} != b'", "limits = ['etl']"] {
            let file = format!("name = 'p'\nparams.p.default = 'a'\njobs.a.run = 'true'\n{more}");
            let put = ["schedule", "put", "early", "--cron", "@daily", "-f", "-"];
            let said = cluster.cli_at(1).run_with_input(&put, Some(&file)).await.expect(1).stderr;
            assert!(said.contains("needs feature level 4"), "{said}");
        }
    } else {
        // Level 5 applies these differently. Until then, both versions must compute the same state.
        take_turns(&cluster).await;
    }
    cluster.lead(0).await;
    check(&cluster, released).await;
    report.step("node 1 is upgraded again and leads");
    change(&mut cluster, 0, None).await;
    cluster.lead(0).await;
    check(&cluster, released).await;

    report.step("a released agent joins upgraded nodes");
    let agent = add_agent(&mut cluster).await;
    run_on(&cluster, agent).await;
    for agent in 0..cluster.agents.len() {
        report.step(format!("agent {} is upgraded and runs jobs", agent + 1));
        cluster.agents[agent].kill();
        cluster.agents[agent].binaries = None;
        cluster.start_agent(agent).await;
        run_on(&cluster, agent).await;
    }
    check(&cluster, released).await;

    report.step("before the upgrade is finalized, large files pass between both versions");
    let old_agent = add_agent(&mut cluster).await;
    files::round_trips(&cluster, released, [on(0), on(old_agent)]).await;

    report.step("the upgrade is finalized");
    cluster.cli().ok(&["cluster", "upgrade", "finalize"]).await;
    check(&cluster, released).await;
    report.step("the jobs of two users continue under private rights");
    users::finish(&cluster, &users).await;
    report.step("files in parts pass between both versions of the command line and the agent");
    files::round_trips(&cluster, released, [on(0), on(old_agent)]).await;
    report.step("then the released binary does not start on node 1, and the new one does");
    cluster.nodes[0].stop().await;
    cluster.nodes[0].binaries = Some(released.to_owned());
    cluster.nodes[0].launch(&["run"]);
    let refused = cluster.nodes[0].process().exit(START_TIMEOUT).await;
    assert!(!refused.success(), "the released binary ended with {refused}");
    cluster.nodes[0].kill();
    cluster.nodes[0].binaries = None;
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(NODES).await;
    check(&cluster, released).await;

    rotation::rotate(&mut cluster, released, report).await;

    report.step("no job failed or ran twice, and no output is lost");
    let (jobs, lines) = load.end(&cluster).await;
    println!("INFO {jobs} jobs succeeded and printed {lines} lines");
}

async fn add_node(cluster: &mut Cluster, node: usize) {
    let token = if node == 0 { String::new() } else { cluster.token("node").await };
    let seeds = cluster.addresses().join(",");
    let index = cluster.prepare();
    match node {
        0 => cluster.nodes[index].start(&["init"]).await,
        _ => cluster.nodes[index].start(&["join", &seeds, "--token", &token]).await,
    }
}

/// Adds an agent that [`on`] can name.
async fn add_agent(cluster: &mut Cluster) -> usize {
    let label = format!("agent={}", cluster.agents.len());
    cluster.agent(&[0, 1, 2], &["--capacity", "8", "--label", &label]).await
}

/// The constraint for a job that runs on this agent.
fn on(agent: usize) -> String {
    format!("label.agent={agent}")
}

/// Restarts a node with the binary of a release, or with this build's.
async fn change(cluster: &mut Cluster, node: usize, binaries: Option<&Path>) {
    cluster.nodes[node].stop().await;
    cluster.nodes[node].binaries = binaries.map(Path::to_owned);
    cluster.nodes[node].restart().await;
    cluster.wait_healthy(NODES).await;
}

/// Every node runs a job for the command lines of both versions, and all nodes have the same state.
async fn check(cluster: &Cluster, released: &Path) {
    for node in 0..NODES {
        for cli in [cluster.cli_at(node), cluster.cli_at(node).of(released)] {
            let word = Uuid::now_v7().to_string();
            let output = cli.run(&["job", "run", "--", "echo", &word]).await.expect(0);
            assert_eq!(output.text(), word, "{}", output.stderr);
        }
    }
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    // The load changes the state all the time. Hashes are comparable only at the same index.
    let seen: RefCell<[BTreeMap<u64, String>; NODES]> = RefCell::default();
    let hashes = wait::until("all nodes are seen at the same index", SETTLE_TIMEOUT, || async {
        let ask = |client: &Client| {
            let mut cluster = client.cluster();
            async move { cluster.status(StatusRequest {}).await }
        };
        let answers = futures::future::join_all(clients.iter().map(ask)).await;
        let mut seen = seen.borrow_mut();
        for (seen, answer) in seen.iter_mut().zip(answers) {
            let status = answer.expect("a healthy node answers").into_inner();
            seen.insert(status.applied_index, status.state_hash);
        }
        let index = seen[0].keys().find(|index| seen.iter().all(|seen| seen.contains_key(index)))?;
        Some(seen.each_ref().map(|seen| seen[index].clone()))
    })
    .await;
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "nodes disagree about the state: {hashes:?}");
}

/// Runs two pipelines with the same limit, whose last jobs are skipped.
async fn take_turns(cluster: &Cluster) {
    let file = "name = 'turns'\nlimits = ['etl']\njobs.a.run = 'sleep 1'\njobs.b = {depends_on = 'a', if = 'failure', run = 'true'}";
    for verb in ["submit", "run"] {
        cluster.cli().run_with_input(&["pipeline", verb, "-f", "-"], Some(file)).await.expect(0);
    }
}

/// Runs a job on this agent.
async fn run_on(cluster: &Cluster, agent: usize) {
    let job = cluster.submit(&["--constraint", &on(agent)], &["true"]).await;
    cluster.wait_state(&job, "Succeeded").await;
}
