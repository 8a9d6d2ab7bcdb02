//! Runs jobs that do nothing through one agent with two slots, and compares that with what the machine can do.
//!
//! These measurements take turns:
//!
//! - [`spawn_rate`]: two threads start `/bin/true` and wait for it, again and again.
//! - The same number of jobs `/bin/true` through Hodei, submitted from a file with one job a line.
//! - The same with another build of Hodei, if one is named, and for a plain user, whose jobs are isolated.
//! - As many single tasks of one HyperQueue job, through a worker with two cores, if HyperQueue is installed. With its
//!   command, they also come from a file.
//!
//! For both systems, the time counts from the start of the command that submits the file to the end of the last job.
//! HyperQueue stores nothing durably here and replicates nothing. Instead of a file, both can get one array of tasks.
//!
//! Any program but `/bin/true` prints one line, which both systems keep: HyperQueue in its stream, or with its Python package in
//! a file for each task.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{Client, Cluster};
use hodei_proto::v1::{
    GetQueueStatusRequest, Job, JobState, ListJobsRequest, scheduler_service_client::SchedulerServiceClient,
};

use super::{
    cpu::{self, Meter},
    hyperqueue::HyperQueue,
};

/// How many jobs run at the same time, in every system.
pub const SLOTS: u32 = 2;
const NODES: usize = 3;
const ROUND_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The program that does nothing.
pub const PROGRAM: &str = "/bin/true";
/// The program that prints one line.
pub const PRINTING_PROGRAM: &str = "/bin/echo";

#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of jobs of a round.
    pub jobs: u32,
    pub rounds: usize,
    /// The program of each job.
    pub program: String,
    /// Whether both systems get one array instead of many jobs.
    pub is_array: bool,
    /// The directory with the binaries of another build. It is measured in place of HyperQueue.
    pub beside: Option<PathBuf>,
    /// Whether a plain user's jobs are measured, in place of HyperQueue.
    pub with_plain_user: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Submitter {
    Administrator,
    PlainUser,
}

/// One round of one system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Round {
    pub per_second: f64,
    /// Submissions per second while jobs are submitted. Submitted jobs already run at that time. 0 if not measured.
    pub submitted_per_second: f64,
    /// How long `job logs` takes for the whole array. 0 if not measured.
    pub read_seconds: f64,
    /// Processor time per job in microseconds: of the servers, of the agent, and of all the agent's children, including
    /// jobs.
    pub cpu_us: [f64; 3],
}

#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The machine without any system.
    pub spawn: Vec<Round>,
    /// Hodei.
    pub hodei: Vec<Round>,
    /// The other build; empty if there is none.
    pub beside: Vec<Round>,
    /// A plain user's jobs; empty if they are not measured.
    pub plain_user: Vec<Round>,
    /// HyperQueue; `None` if it is not installed.
    pub hyperqueue: Option<Vec<Round>>,
}

/// Runs the plan. Prints progress to standard error.
///
/// # Panics
/// If a job does not succeed, or a system does not work.
pub async fn run(plan: &Plan) -> Figures {
    let hyperqueue = if plan.beside.is_some() || plan.with_plain_user { None } else { HyperQueue::find() };
    let mut figures = Figures { hyperqueue: hyperqueue.is_some().then(Vec::new), ..Figures::default() };
    for round in 0..plan.rounds {
        let note = |system: &str, figures: Round| {
            let Round { per_second, submitted_per_second, cpu_us: [servers, agent, jobs], .. } = figures;
            eprintln!(
                "{system:>10} {:>2}: {per_second:>6.0} jobs/s, {submitted_per_second:>6.0} submissions/s, \
                 CPU per job {servers:.0} + {agent:.0} + {jobs:.0} us",
                round + 1
            );
            figures
        };
        figures.spawn.push(note("spawn", spawn_rate(plan.jobs)));

        let mut builds = vec![("hodei", None, Submitter::Administrator, &mut figures.hodei)];
        if let Some(binaries) = plan.beside.as_deref() {
            builds.push(("other", Some(binaries), Submitter::Administrator, &mut figures.beside));
        }
        if plan.with_plain_user {
            builds.push(("plain user", None, Submitter::PlainUser, &mut figures.plain_user));
        }

        // The first build finds the machine in another state than the second.
        if round % 2 == 1 {
            builds.reverse();
        }
        for (name, binaries, submitter, rounds) in builds {
            rounds.push(note(name, through_hodei(plan, binaries, submitter).await));
        }
        if let (Some(hyperqueue), Some(rounds)) = (hyperqueue, &mut figures.hyperqueue) {
            rounds.push(note("hyperqueue", hyperqueue.run(plan).await));
        }
    }
    figures
}

/// The rate at which two threads can start `/bin/true` on this machine and wait for it. The standard library uses
/// posix_spawn.
///
/// # Panics
/// If `/bin/true` cannot be started.
pub fn spawn_rate(jobs: u32) -> Round {
    let before = (cpu::own("self"), cpu::of_descendants("self"));
    let begun = Instant::now();
    let lane = || {
        for _ in 0..jobs / SLOTS {
            let mut command = Command::new(PROGRAM);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            assert!(command.status().expect("/bin/true can be started").success(), "/bin/true succeeds");
        }
    };
    thread::scope(|scope| (0..SLOTS).for_each(|_| drop(scope.spawn(lane))));
    let took = begun.elapsed();
    let (own, children) = (cpu::own("self") - before.0, cpu::of_descendants("self") - before.1);
    Round { cpu_us: per_job([0.0, own, children], jobs), ..Round::of(jobs, took) }
}

pub(super) async fn through_hodei(
    &Plan { jobs, is_array, ref program, .. }: &Plan,
    binaries: Option<&Path>,
    submitter: Submitter,
) -> Round {
    let mut cluster = Cluster::start_of(NODES, binaries).await;
    let agent = cluster.agent(&[0, 1, 2], &["--capacity", &SLOTS.to_string()]).await;
    let cli = match (submitter, binaries) {
        (Submitter::PlainUser, _) => cluster.enroll_user("ana").await,
        (Submitter::Administrator, Some(binaries)) => cluster.cli().of(binaries),
        (Submitter::Administrator, None) => cluster.cli(),
    };

    let servers = Meter::new(cluster.nodes.iter_mut().map(|node| node.process().pid()).collect());
    let agent = cluster.agents[agent].process().pid().to_string();
    let cpu = || [servers.read().servers, cpu::own(&agent), cpu::of_descendants(&agent)];
    let file = cluster.dir().join("jobs");
    std::fs::write(
        &file,
        format!("{{\"command\": {{\"shell\": {{\"cmd\": \"{program}\"}}}}}}\n").repeat(jobs as usize),
    )
    .expect("a file can be written");
    let before = cpu();
    let begun = Instant::now();
    let (ids, file) = (format!("1-{jobs}"), file.to_str().expect("a path in UTF-8"));
    let submit = ["job", "submit", "--output", "quiet"];
    let what: &[&str] = if is_array { &["--array", &ids, "--", program] } else { &["--each", file] };
    let array = cli.ok(&[&submit, what].concat()).await;
    let submitted = begun.elapsed();
    until_idle(&cluster.client(0)).await;
    let took = begun.elapsed();
    let after = cpu();
    let spent = [after[0] - before[0], after[1] - before[1], after[2] - before[2]];
    if is_array {
        assert_eq!(cluster.job(&array).await["array"]["succeeded"], jobs, "every task succeeds");
        let begun = Instant::now();
        let lines = if program == PROGRAM { 0 } else { cli.ok(&["job", "logs", &array]).await.lines().count() };
        assert!(program == PROGRAM || lines == jobs as usize, "{lines} lines of {jobs} tasks");
        let read_seconds = if lines > 0 { begun.elapsed().as_secs_f64() } else { 0.0 };
        return Round { read_seconds, cpu_us: per_job(spent, jobs), ..Round::of(jobs, took) };
    }
    let ended = succeeded(&cluster.client(0)).await;
    assert_eq!(ended.len(), jobs as usize, "every job succeeds");
    let submitted_per_second = f64::from(jobs) / submitted.as_secs_f64();
    Round { submitted_per_second, cpu_us: per_job(spent, jobs), ..Round::of(jobs, took) }
}

/// Waits until no job waits and none runs.
pub(super) async fn until_idle(client: &Client) {
    let begun = Instant::now();
    let mut scheduler = SchedulerServiceClient::new(client.channel());
    loop {
        let status =
            scheduler.get_queue_status(GetQueueStatusRequest::default()).await.expect("a whole cluster answers");
        let status = status.into_inner();
        if status.pending + status.scheduled + status.running == 0 {
            return;
        }
        assert!(begun.elapsed() < ROUND_TIMEOUT, "jobs are left after {ROUND_TIMEOUT:?}: {status:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn succeeded(client: &Client) -> Vec<Job> {
    let states = vec![JobState::Succeeded.into()];
    let mut request = ListJobsRequest { states, limit: 1_000_000, ..ListJobsRequest::default() };
    let mut jobs = Vec::new();
    loop {
        let page = client.jobs().list_jobs(request.clone()).await.expect("a whole cluster answers").into_inner();
        jobs.extend(page.jobs);
        if page.next_page_token.is_empty() {
            return jobs;
        }
        request.page_token = page.next_page_token;
    }
}

impl Round {
    pub(super) fn of(jobs: u32, took: Duration) -> Self {
        Self { per_second: f64::from(jobs) / took.as_secs_f64(), ..Self::default() }
    }

    /// The time that a slot needs for one job, in milliseconds.
    pub fn slot_ms(&self) -> f64 {
        f64::from(SLOTS) * 1000.0 / self.per_second
    }
}

pub(super) fn per_job(seconds: [f64; 3], jobs: u32) -> [f64; 3] {
    seconds.map(|seconds| seconds * 1e6 / f64::from(jobs))
}
