//! Agents, watchdogs, gateways and leaders stop, die and come back while jobs run. A witness program shows that two
//! attempts of a job never run at the same time, and that no job dies without need.

use std::{
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cluster, Witness, wait,
    witness::{check_lines, now},
};
use nix::sys::signal::{Signal, kill};

/// A short lease in seconds, and how much later a job may end: the leader's margin, and time for a busy machine.
const LEASE_SECS: f64 = 10.0;
const LEASE_MARGIN_SECS: f64 = 2.5;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A job that runs until a file appears.
struct Job {
    id: String,
    witness: Witness,
    gate: std::path::PathBuf,
}

impl Job {
    async fn start(cluster: &Cluster, name: &str, options: &[&str], code: u8) -> Self {
        let witness = Witness::new(cluster.dir(), name);
        let gate = cluster.dir().join(format!("{name}.gate"));
        let script = witness.script(&format!("[ ! -e {} ]", gate.display()), code);
        let id = cluster.submit(options, &["bash", "-c", &script]).await;
        let job = Self { id, witness, gate };
        cluster.wait_state(&job.id, "Running").await;
        job.witness.attempts(1).await;
        job
    }

    fn open_gate(&self) {
        fs::write(&self.gate, "").expect("the directory of the cluster can be written to");
    }

    /// Waits for the end of the job. Checks its state, its attempt, and that no two attempts ran at the same time.
    async fn ends(&self, cluster: &Cluster, state: &str, attempt: u32) {
        let end = cluster.wait_job(&self.id, state, |job| job["finished_at"].is_string()).await;
        assert_eq!((&end["state"], &end["attempt"]), (&state.into(), &attempt.into()), "{end}");
        self.witness.check();
        assert_eq!(self.witness.starts(), attempt as usize);
    }

    /// Checks on every node that the log of the newest attempt is complete.
    async fn log_is_whole(&self, cluster: &Cluster) {
        for node in cluster.running() {
            check_lines(&cluster.cli_at(node).run(&["job", "logs", &self.id]).await.expect(0).stdout);
        }
        let job = cluster.job(&self.id).await;
        assert_eq!(job["log_dropped"], 0, "{job}");
    }
}

async fn nothing_is_left(cluster: &Cluster) {
    for agent in 0..cluster.agents.len() {
        nothing_is_left_of(cluster, agent).await;
    }
}

/// Waits until no process of this agent's jobs is left. Another agent may already run the next attempt.
async fn nothing_is_left_of(cluster: &Cluster, agent: usize) {
    wait::until_true("no process of this agent's jobs is left", WAIT_TIMEOUT, || async {
        cluster.left_of(agent).is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_stopped_agents_job_freezes_at_its_deadline_and_only_then_runs_elsewhere() {
    let mut cluster = Cluster::one().await;
    let first = cluster.agent(&[0], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "10s"], 0).await;
    let second = cluster.agent(&[0], &[]).await;
    job.witness.beats().await;
    let stopped = now();
    cluster.agents[first].freeze();
    job.witness.attempts(2).await;
    job.witness.ended_within(stopped, LEASE_SECS + 0.5);
    assert!(!cluster.job_processes_of(first).is_empty(), "the first attempt is frozen");
    job.witness.beats().await;
    cluster.agents[first].thaw();
    // The agent continues, sends its late reports, and takes jobs again.
    let worker = cluster.agents[first].worker.clone();
    cluster.wait_worker(&worker, |row| row["state"] == "Ready").await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 2).await;
    let end = cluster.job(&job.id).await;
    assert_eq!(end["worker_id"], cluster.agents[second].worker.as_str());
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn a_restarted_agent_adopts_its_jobs_and_not_a_line_is_lost() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "10s"], 0).await;
    for _ in 0..3 {
        job.witness.beats().await;
        cluster.agents[agent].kill();
        job.witness.beats().await;
        cluster.agents[agent].start();
        let worker = cluster.agents[agent].worker.clone();
        cluster.wait_worker(&worker, |row| row["state"] == "Busy").await;
    }
    // Wait for longer than the lease, so that the new session must have extended it.
    let begun = now();
    wait::until_true("the time of a lease has passed", WAIT_TIMEOUT, || async {
        now() - begun > LEASE_SECS + LEASE_MARGIN_SECS
    })
    .await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 1).await;
    job.log_is_whole(&cluster).await;
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn a_job_that_ended_without_its_agent_is_reported_and_not_run_again() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    // The lease must last until the next agent has reported the end.
    let job = Job::start(&cluster, "job", &["--lost-after", "10m"], 7).await;
    job.witness.beats().await;
    cluster.agents[agent].kill();
    job.open_gate();
    nothing_is_left(&cluster).await;
    cluster.agents[agent].start();
    job.ends(&cluster, "Failed", 1).await;
    assert_eq!(cluster.job(&job.id).await["exit_code"], 7);
    job.log_is_whole(&cluster).await;
}

#[tokio::test]
async fn a_dead_agents_job_dies_at_its_deadline_and_runs_elsewhere() {
    let mut cluster = Cluster::one().await;
    let first = cluster.agent(&[0], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "10s"], 0).await;
    cluster.agent(&[0], &[]).await;
    job.witness.beats().await;
    let killed = now();
    cluster.agents[first].kill();
    // The job continues until its lease expires, because an agent that came back in time would adopt it.
    job.witness.beats().await;
    nothing_is_left_of(&cluster, first).await;
    job.witness.ended_within(killed, LEASE_SECS + 0.5);
    job.witness.attempts(2).await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 2).await;
    // The restarted agent finds the first attempt, about which there is nothing left to report.
    cluster.agents[first].start();
    let worker = cluster.agents[first].worker.clone();
    cluster.wait_worker(&worker, |row| row["state"] == "Ready").await;
    let attempts = cluster.agents[first].data.join("attempts");
    wait::until_true("the agent has forgotten the attempt", WAIT_TIMEOUT, || async {
        fs::read_dir(&attempts).unwrap().next().is_none()
    })
    .await;
    assert_eq!(job.witness.starts(), 2);
}

#[tokio::test]
async fn when_a_watchdog_is_killed_its_tree_dies_and_the_attempt_ends_as_lost() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    // The lease is so long that the test does not wait for its end.
    let job = Job::start(&cluster, "job", &["--lost-after", "10m"], 0).await;
    let watchdogs = cluster.watchdogs();
    assert_eq!(watchdogs.len(), 1);
    kill(watchdogs[0], Signal::SIGKILL).unwrap();
    job.witness.attempts(2).await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 2).await;
    job.log_is_whole(&cluster).await;
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn after_the_death_of_agent_and_watchdog_no_process_runs_beside_the_next_attempt() {
    let mut cluster = Cluster::one().await;
    let first = cluster.agent(&[0], &[]).await;
    // The process with the lock has detached itself from the job's main process and from the job's output.
    let witness = Witness::new(cluster.dir(), "job");
    let gate = cluster.dir().join("job.gate");
    let beating = witness.script(&format!("[ ! -e {} ]", gate.display()), 0);
    let outer = format!(
        "(setsid setsid bash -c \"$1\" </dev/null >/dev/null 2>&1 &); while [ ! -e {} ]; do sleep 0.01; done",
        gate.display()
    );
    let id = cluster.submit(&["--lost-after", "10s"], &["bash", "-c", &outer, "outer", &beating]).await;
    let job = Job { id, witness, gate };
    cluster.wait_state(&job.id, "Running").await;
    job.witness.attempts(1).await;
    let second = cluster.agent(&[0], &[]).await;
    job.witness.beats().await;
    let watchdogs = cluster.watchdogs();
    assert_eq!((watchdogs.len(), cluster.guardians().len()), (1, 1));
    cluster.agents[first].freeze();
    let killed = now();
    kill(watchdogs[0], Signal::SIGKILL).unwrap();
    cluster.agents[first].kill();
    nothing_is_left_of(&cluster, first).await;
    job.witness.ended_within(killed, 2.0);
    job.witness.attempts(2).await;
    assert!(job.witness.first_of(2) - killed > 2.0, "the lease had not run out when it died");
    job.witness.beats().await;
    // The restarted agent finds the guardian's record. Nobody needs it any more.
    cluster.agents[first].start();
    let worker = cluster.agents[first].worker.clone();
    cluster.wait_worker(&worker, |row| row["state"] == "Ready").await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 2).await;
    assert_eq!(cluster.job(&job.id).await["worker_id"], cluster.agents[second].worker.as_str());
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn a_job_whose_agent_and_watchdog_died_is_retried_when_the_agent_is_back() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "10m"], 0).await;
    cluster.agents[agent].kill();
    for watchdog in cluster.watchdogs() {
        kill(watchdog, Signal::SIGKILL).unwrap();
    }
    cluster.agents[agent].start();
    job.witness.attempts(2).await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 2).await;
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn a_job_that_never_reached_its_dead_agent_is_retried_when_the_agent_is_back() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &["--capacity", "2"]).await;
    let running = Job::start(&cluster, "running", &["--lost-after", "10m"], 0).await;
    cluster.agents[agent].freeze();
    let sent = cluster.submit(&["--lost-after", "10m"], &["true"]).await;
    cluster.wait_state(&sent, "Scheduled").await;
    cluster.agents[agent].kill();
    cluster.agents[agent].start();
    let end = cluster.wait_job(&sent, "the end", |job| job["finished_at"].is_string()).await;
    assert_eq!((&end["state"], &end["attempt"]), (&"Succeeded".into(), &2.into()), "{end}");
    running.open_gate();
    running.ends(&cluster, "Succeeded", 1).await;
}

#[tokio::test]
async fn an_outage_of_all_nodes_kills_no_job_and_loses_no_line_and_no_result() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let lasting = Job::start(&cluster, "lasting", &["--lost-after", "45s"], 0).await;
    let ending = Job::start(&cluster, "ending", &["--lost-after", "45s"], 5).await;
    cluster.nodes.iter_mut().for_each(cluster_tests::Node::freeze);
    let begun = Instant::now();
    wait::until_true("half of the outage has passed", WAIT_TIMEOUT, || async {
        begun.elapsed() > Duration::from_secs(10)
    })
    .await;
    ending.open_gate();
    wait::until_true("all of it", WAIT_TIMEOUT, || async { begun.elapsed() > Duration::from_secs(20) }).await;
    lasting.witness.beats().await;
    cluster.nodes.iter_mut().for_each(cluster_tests::Node::thaw);
    ending.ends(&cluster, "Failed", 1).await;
    assert_eq!(cluster.job(&ending.id).await["exit_code"], 5);
    lasting.witness.beats().await;
    lasting.open_gate();
    lasting.ends(&cluster, "Succeeded", 1).await;
    lasting.log_is_whole(&cluster).await;
    ending.log_is_whole(&cluster).await;
}

#[tokio::test]
async fn a_job_is_frozen_without_a_majority_and_continues_in_its_attempt() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(0).await;
    cluster.agent(&[0], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "10s"], 0).await;
    job.witness.beats().await;

    // The leader keeps its term, and would have closed the lease by the end of the outage.
    let cut = now();
    cluster.nodes[1..].iter_mut().for_each(cluster_tests::Node::kill);
    wait::until_true("the lease is long over", WAIT_TIMEOUT, || async { now() - cut > 2.0 * LEASE_SECS }).await;
    job.witness.ended_within(cut, LEASE_SECS + 0.5);
    for node in [1, 2] {
        cluster.nodes[node].restart().await;
    }

    job.witness.beats().await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 1).await;
    job.log_is_whole(&cluster).await;
    let stderr = cluster.cli().run(&["job", "logs", &job.id]).await.stderr;
    assert!(stderr.contains("hodei: frozen") && stderr.contains("hodei: thawed after"), "{stderr}");
}

#[tokio::test]
async fn a_job_survives_dead_leaders_and_a_stopped_leader_extends_no_lease() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let job = Job::start(&cluster, "job", &["--lost-after", "15s"], 0).await;
    // The lease is long enough for this outage. Leases are extended only every few heartbeats, and this leader dies
    // just after an extension.
    let dead = cluster.leader().await;
    cluster.nodes[dead].kill();
    let stopped = cluster.leader_other_than(Some(dead)).await;
    job.witness.beats().await;
    cluster.nodes[dead].restart().await;
    cluster.wait_healthy(3).await;
    // The next leader is stopped for longer than a lease with its margin. When it continues, it still believes that it
    // leads.
    cluster.nodes[stopped].freeze();
    let begun = now();
    wait::until_true("the time of a lease has passed", WAIT_TIMEOUT, || async {
        now() - begun > 15.0 + LEASE_MARGIN_SECS
    })
    .await;
    cluster.nodes[stopped].thaw();
    cluster.wait_healthy(3).await;
    job.witness.beats().await;
    job.open_gate();
    job.ends(&cluster, "Succeeded", 1).await;
    job.log_is_whole(&cluster).await;
}

#[tokio::test]
async fn a_gateway_that_was_stopped_cannot_extend_a_lease_when_it_continues() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[0, 1, 2], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    let job = Job::start(&cluster, "job", &["--lost-after", "10s"], 0).await;
    let row = cluster.wait_worker(&worker, |row| !row["gateway"].is_null()).await;
    let status = cluster.wait_status(0).await;
    let gateway = cluster.index_of(&status, &row["gateway"]).unwrap();
    cluster.lead((gateway + 1) % 3).await;
    let row = cluster.wait_worker(&worker, |row| !row["gateway"].is_null()).await;
    let at = cluster.index_of(&status, &row["gateway"]).unwrap();
    assert_eq!(at, gateway);
    cluster.nodes[gateway].freeze();
    let moved = |new: &serde_json::Value| !new["gateway"].is_null() && new["gateway"] != row["gateway"];
    wait::until("the agent has another gateway", WAIT_TIMEOUT, || async {
        let rows = cluster.cli_at((gateway + 1) % 3).run(&["worker", "list", "--output", "json"]).await;
        let rows: serde_json::Value = serde_json::from_slice(&rows.stdout).ok()?;
        rows.as_array()?.iter().find(|row| row["id"] == worker.as_str()).filter(|row| moved(row)).cloned()
    })
    .await;
    cluster.nodes[gateway].thaw();
    cluster.wait_healthy(3).await;
    // The old gateway's messages about its former stream are refused.
    job.witness.beats().await;
    let row = cluster.wait_worker(&worker, moved).await;
    assert_eq!(row["state"], "Busy");
    job.open_gate();
    job.ends(&cluster, "Succeeded", 1).await;
    job.log_is_whole(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_that_takes_more_memory_than_it_asked_for_ends_as_out_of_memory() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    let row = cluster.wait_worker(&worker, |_| true).await;
    assert!(row["labels"]["hodei.limits"].as_str().unwrap_or_default().contains("memory"), "{row}");
    let greedy = "x=$(head -c 100000000 /dev/zero | tr '\\0' x); echo ${#x}";
    let job = cluster.submit(&["--memory", "32M", "--max-attempts", "1"], &["bash", "-c", greedy]).await;
    let end = cluster.wait_state(&job, "Failed").await;
    assert_eq!(end["reason"]["kind"], "out_of_memory", "{end}");

    // The job also fails if its script ignores the death of a child.
    let careless = format!("({greedy}) || true");
    let job = cluster.submit(&["--memory", "32M", "--max-attempts", "1"], &["bash", "-c", &careless]).await;
    let end = cluster.wait_state(&job, "Failed").await;
    assert_eq!(end["reason"]["kind"], "out_of_memory", "{end}");

    // A greedy command inside a job dies alone, and is no reason for the job's end.
    let go = cluster.dir().join("go");
    let modest = format!("until [ -e {} ]; do sleep 0.05; done; exit 3", go.display());
    let job = cluster.submit(&["--memory", "32M"], &["sh", "-c", &modest]).await;
    cluster.wait_state(&job, "Running").await;
    cluster
        .cli()
        .run(&["job", "exec", &job, "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=200M", "count=1"])
        .await
        .expect(137);
    fs::write(go, "").unwrap();
    let end = cluster.wait_state(&job, "Failed").await;
    assert!(end["reason"]["kind"] == "exited" && !end["reason"].to_string().contains("memory"), "{end}");

    // With enough memory, the same job succeeds.
    let job = cluster.submit(&["--memory", "512M", "--cpu", "0.5"], &["bash", "-c", greedy]).await;
    cluster.wait_state(&job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "100000000");
    nothing_is_left(&cluster).await;
}

#[tokio::test]
async fn a_daemon_does_not_outlive_its_job() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let script = "(setsid setsid sleep 600 >/dev/null 2>&1 </dev/null & ) ; (sleep 600 &) ; exit 3";
    let job = cluster.submit(&["--max-attempts", "1"], &["bash", "-c", script]).await;
    let end = cluster.wait_state(&job, "Failed").await;
    assert_eq!(end["exit_code"], 3);
    // The processes are gone before the end of the job is reported.
    assert!(cluster.job_processes().is_empty());
    nothing_is_left(&cluster).await;
}
