//! The clients of a run, and what they do after the last fault. They know only a [`RunContext`], so they serve real processes and the
//! simulation alike.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use hodei_proto::v1::Job;
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use super::driver::POLL_INTERVAL;
use crate::{
    context::{NodeEndpoint, Pace, RunContext, load::Load, task::Task},
    workload::{
        events, identities, jobs, keys, late, long_job, planned, polls, printer, registers, tokens, training, waits,
        witnessed,
    },
};

/// How long clients keep up their load after the last fault is healed.
const COOL_DOWN_PERIOD: Duration = Duration::from_secs(2);
/// How long all nodes may take to have the same state and to serve a new write and a new read.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the remaining jobs may take to finish after the last submission.
const JOBS_END_TIMEOUT: Duration = Duration::from_secs(45);
/// How many times the audit tries to list the jobs of a node.
const LIST_ATTEMPTS: u32 = 3;
pub(super) const CLIENT_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often each node must be polled after everything has ended.
const FINAL_POLLS: u32 = 5;
/// How many clients submit jobs under the full load.
const SUBMITTERS: usize = 3;
/// The pace of each client that subscribes to all events.
const STREAMS: [Pace; 3] = [Pace::Steady, Pace::Steady, Pace::Slow];
/// How many clients read the jobs that have ended.
const END_READERS: usize = 8;
/// How many logs the audit reads from each node.
const AUDITED_LOGS: usize = 10;
const LIGHT_LOAD_AUDITED_LOGS: usize = 2;

/// All clients of a run, except those of flows.
#[derive(Debug)]
pub struct Clients {
    readers: Readers,
    submitters: Vec<Task<()>>,
    witnessed: Task<Vec<String>>,
    identities: Task<Vec<identities::Agent>>,
    late: Task<()>,
    waiter: Task<()>,
    /// How many logs are read again from each node.
    audited_logs: usize,
}

/// The pollers and event readers, which observe the cluster until the run is over.
#[derive(Debug)]
pub struct Readers {
    context: RunContext,
    tasks: Vec<Task<()>>,
}

impl Readers {
    /// Starts a poller for each node.
    pub fn polling(context: &RunContext) -> Self {
        Self::with_load(context, Load::Full)
    }

    fn with_load(context: &RunContext, load: Load) -> Self {
        let poll = |index| Task::spawn(format!("poll {index}"), load.poller(polls::poll(context.clone(), index)));
        Self { context: context.clone(), tasks: (0..context.endpoints().len()).map(poll).collect() }
    }

    /// Tells all clients to end, and waits for the readers.
    pub async fn stop(self) {
        self.context.end();
        for task in self.tasks {
            task.joined(&self.context, CLIENT_STOP_TIMEOUT).await;
        }
    }
}

impl Clients {
    pub fn start(context: &RunContext) -> Self {
        Self::with_load(context, Load::Full)
    }

    pub(super) fn with_load(context: &RunContext, load: Load) -> Self {
        let mut readers = Readers::with_load(context, load);

        // Subscribe to all events at each pace. One more stream asks only for some kinds of event.
        let unfiltered = STREAMS.into_iter().map(|pace| (pace, [].as_slice()));
        let streams = unfiltered.chain([(Pace::Steady, events::SOME)]);
        for (index, (pace, kinds)) in streams.enumerate() {
            let follow = events::follow(context.clone(), index, pace, kinds);
            readers.tasks.push(Task::spawn(format!("reader {index} of events"), follow));
        }

        // Start the clients that write. A light load slows most of them, but not the register clients or the token race
        // across cuts, which would otherwise miss the faults.
        let trainer = training::run(context.clone(), Uuid::now_v7().to_string(), training::spec(context));
        let submitter = |index| Task::spawn(format!("submitter {index}"), load.client(jobs::submit(context.clone())));
        let submitter_count = if load == Load::Full { SUBMITTERS } else { 1 };
        let mut submitters: Vec<_> = (0..submitter_count).map(submitter).collect();
        submitters.extend([
            Task::spawn("the race for tokens", load.client(tokens::race(context.clone()))),
            Task::spawn("the race for tokens across cuts", tokens::race_across_cuts(context.clone())),
            Task::spawn("the race for keys", load.client(keys::race(context.clone()))),
            Task::spawn("the submitter of planned jobs", load.client(planned::submit(context.clone()))),
        ]);
        if load == Load::Full {
            submitters.push(Task::spawn("the owner of the job that prints without end", printer::run(context.clone())));
        }
        submitters.push(Task::spawn("the owner of the training", load.client(trainer)));
        submitters.push(Task::spawn("the clients of registers", registers::run(context.clone())));

        let remover = identities::enroll_and_remove(context.clone());
        Self {
            readers,
            submitters,
            witnessed: Task::spawn("the submitter of witnessed jobs", load.client(witnessed::submit(context.clone()))),
            identities: Task::spawn("the client that removes agents", load.client(remover)),
            late: Task::spawn("the client that reports results too late", late::report(context.clone())),
            waiter: Task::spawn("the client that waits for jobs", waits::for_ends(context.clone())),
            audited_logs: if load == Load::Full { AUDITED_LOGS } else { LIGHT_LOAD_AUDITED_LOGS },
        }
    }

    pub fn add_long_job(&mut self) {
        self.submitters.push(Task::spawn("the owner of the long job", long_job::submit(self.readers.context.clone())));
    }

    pub async fn stop_submitters(&mut self) {
        for client in self.submitters.drain(..) {
            client.joined(&self.readers.context, CLIENT_STOP_TIMEOUT).await;
        }
    }

    /// Runs the final checks after the jobs in `found` have ended: reads job lists and logs from each node, and tries
    /// to authenticate with the removed identities.
    pub async fn audit(
        self,
        healed: Instant,
        found: &BTreeMap<String, Job>,
        removed_nodes: &[(u64, [String; 3])],
    ) -> Readers {
        let context = &self.readers.context;

        // Wait for the remaining clients.
        let witnessed = self.witnessed.joined(context, witnessed::READERS_END_TIMEOUT + CLIENT_STOP_TIMEOUT).await;
        let witnessed = witnessed.unwrap_or_default();
        self.late.joined(context, late::LAST_ROUNDS_TIMEOUT).await;
        self.waiter.joined(context, CLIENT_STOP_TIMEOUT).await;
        let mut removed = self.identities.joined(context, CLIENT_STOP_TIMEOUT).await.unwrap_or_default();

        // After the last fault, nodes get `SETTLE_TIMEOUT` to recover. From then on, each must serve complete logs.
        sleep_until(healed + SETTLE_TIMEOUT).await;
        let audit_node = |endpoint| audit(context, endpoint, found, &witnessed, self.audited_logs);
        join_all(context.endpoints().into_iter().map(audit_node)).await;

        // Every removed identity must still be rejected.
        let (auditor, _) = context.process();
        identities::try_again(context, auditor, &mut removed).await;
        for (id, identity) in removed_nodes {
            identities::try_as_node(context, auditor, *id, identity).await;
        }

        // The state is final now. Wait until the polls and the event streams have seen it.
        context.reset_polls();
        let has_seen_all = || context.was_polled(FINAL_POLLS) && context.streams_agree(STREAMS.len());
        until(Instant::now() + SETTLE_TIMEOUT, has_seen_all).await;
        self.readers
    }
}

/// Waits for the cluster to recover from the last fault, and returns the time at which the recovery began.
///
/// Once `nodes_are_back` completes, this submits and reads a probe job at each node. The history records `run_ms` as
/// the expected duration of those jobs. Meanwhile, the other clients are told to start no new work. Finally, this waits
/// until all nodes have the same state.
pub async fn recover(context: &RunContext, nodes_are_back: impl Future<Output = ()>, run_ms: Option<u64>) -> Instant {
    let healed = Instant::now();
    let deadline = healed + SETTLE_TIMEOUT;
    context.reset_polls();

    let cool_down = async {
        sleep_until(healed + COOL_DOWN_PERIOD).await;
        context.quieten();
    };
    let probe_nodes = async {
        nodes_are_back.await;
        join_all(context.endpoints().into_iter().map(|endpoint| write_and_read(context, endpoint, run_ms, deadline)))
            .await;
    };
    tokio::join!(cool_down, probe_nodes);

    // Wait for equal states before any further request, because polls find them only while no client writes.
    until(deadline, || context.have_same_state()).await;
    healed
}

/// The attempts of the jobs that have not ended, as an inventory names them.
pub fn live_attempts(found: &BTreeMap<String, Job>) -> Vec<String> {
    found.values().filter(|job| !is_over(job)).map(|job| format!("{}/{}", job.id, job.attempt)).collect()
}

/// Waits until `holds` is true or the deadline has passed.
async fn until(deadline: Instant, holds: impl Fn() -> bool) {
    while Instant::now() < deadline && !holds() {
        sleep(POLL_INTERVAL).await;
    }
}

fn is_over(job: &Job) -> bool {
    jobs::state(job.state).is_some_and(crate::history::JobState::is_terminal)
}

fn is_of_flow(job: &Job) -> bool {
    !job.pipeline_id.is_empty() || job.task.is_some()
}

/// Submits and reads a job at a node, and repeats this until both have succeeded.
async fn write_and_read(context: &RunContext, endpoint: NodeEndpoint, run_ms: Option<u64>, deadline: Instant) {
    let (proc, _) = context.process();
    while Instant::now() < deadline {
        let id = Uuid::now_v7().to_string();
        let accepted = jobs::queue(context, proc, endpoint, &id, None, jobs::nothing(), ("true", run_ms)).await;
        if accepted.is_ok() && jobs::get(context, proc, endpoint, &id, false).await.is_ok() {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until every job has ended, for at most `JOBS_END_TIMEOUT`. Returns all jobs.
pub async fn jobs_end(context: &RunContext) -> BTreeMap<String, Job> {
    let deadline = Instant::now() + JOBS_END_TIMEOUT;
    let readers = [(); END_READERS].map(|()| context.process().0);
    let mut seen = BTreeMap::new();

    loop {
        // List the jobs at the first node that responds.
        for endpoint in context.endpoints() {
            let Ok((jobs, _)) = jobs::pages(&context.new_client(endpoint)).await else { continue };

            // Read each job when it is first seen to have ended, so that the history bounds the time of its end.
            // Jobs of flows are skipped, because their own clients read them.
            let was_over = |job: &Job| seen.get(&job.id).is_some_and(is_over);
            let newly_ended: Vec<_> =
                jobs.iter().filter(|job| is_over(job) && !was_over(job) && !is_of_flow(job)).collect();
            let read = async |(reader, proc): (usize, u32)| {
                for job in newly_ended.iter().skip(reader).step_by(END_READERS) {
                    let _ = jobs::get(context, proc, endpoint, &job.id, false).await;
                }
            };
            join_all(readers.into_iter().enumerate().map(read)).await;

            seen.extend(jobs.into_iter().map(|job| (job.id.clone(), job)));
            break;
        }

        let have_all_ended = !seen.is_empty() && seen.values().all(is_over);
        if have_all_ended || Instant::now() > deadline {
            return seen;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Lists the jobs of a node, and reads some complete logs from it.
async fn audit(
    context: &RunContext,
    endpoint: NodeEndpoint,
    found: &BTreeMap<String, Job>,
    witnessed: &[String],
    logs: usize,
) {
    let (auditor, _) = context.process();
    for _ in 0..LIST_ATTEMPTS {
        if jobs::list(context, auditor, endpoint).await.is_ok() {
            break;
        }
    }

    // Prefer jobs that were retried, and newer jobs, because those ran during the faults.
    let ended = || witnessed.iter().rev().filter_map(|id| found.get(id)).filter(|job| is_over(job));
    let retried = ended().filter(|job| job.attempt > 1);
    let not_retried = ended().filter(|job| job.attempt <= 1);
    for job in retried.chain(not_retried).take(logs) {
        witnessed::read_at(context, endpoint, &job.id, job.attempt).await;
    }
}
