//! Reports the results of lost attempts, which the cluster must refuse (S4). Its *manual agents* are not the product's:
//! this module sends their messages itself.
//!
//! Each round has two agents, and only they may get the jobs of the round. The first agent takes the jobs, reports them
//! as running, and falls silent until the jobs count as lost and the second agent has them. Then both agents report
//! results, with different exit codes. The first agent repeats its reports, each time at another node. No job is ever
//! executed.

use std::time::Duration;

use hodei_proto::v1::{
    self as wire, Attach, AttemptRef, AttemptStatus, Constraint, JobResult, JobSpec, JobStarted, LogEnd, NodeMessage,
    Reason, RegisterRequest, WorkerHeartbeat, WorkerMessage, attempt_status::Phase, node_message::Kind,
    worker_message::Kind as WorkerKind,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::mpsc,
    time::{Instant, Interval, interval, sleep, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use uuid::Uuid;

use super::{
    identities::{self, Agent},
    jobs::{self, ROUND_LABEL},
};
use crate::{
    context::{NodeEndpoint, REQUEST_TIMEOUT, RunContext, within},
    history::{AttemptResult, Capacity, JobState, Note, Reply, Request, Submit},
};

/// How long this client may take to end once the run is quiet: 90 s for the current round and for each extra one. That
/// covers the timeouts below.
pub const LAST_ROUNDS_TIMEOUT: Duration = Duration::from_secs(90 * (1 + MAX_EXTRA_ROUNDS as u64));
/// How many jobs a round has.
const JOBS_PER_ROUND: usize = 3;
/// How long the first agent may take to get the jobs.
const ASSIGN_TIMEOUT: Duration = Duration::from_secs(6);
/// How long it may take until the leases of the jobs have expired and the second agent has them.
const REASSIGN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long both agents may take to report results.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause between two rounds, and before an agent tries another node.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// How long a node may leave heartbeats unanswered before an agent tries another node.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How many times the client tries to cancel a job that a round has left unfinished.
const MAX_CANCEL_TRIES: u32 = 4;
/// The pause after the first failed cancel. Each further pause is twice as long.
const FIRST_CANCEL_BACKOFF: Duration = Duration::from_secs(2);
/// How many more rounds may start once the run is quiet, if no late result has been refused yet.
const MAX_EXTRA_ROUNDS: u32 = 2;
/// How many times the first agent reports its lost attempts.
const LATE_REPORTS: u32 = 2;
/// The exit code that the second agent reports.
const CURRENT_EXIT_CODE: i32 = 0;
/// The exit code that the first agent reports, too late.
const LATE_EXIT_CODE: i32 = 3;

/// Runs one round after the other, until the run is quiet and a late result was refused. Once the run is quiet, it
/// starts at most `MAX_EXTRA_ROUNDS` more rounds.
pub async fn report(context: RunContext) {
    let (proc, mut rng) = context.process();
    let mut has_refusal = false;
    let mut extra_rounds = 0;
    let mut uncancelled = Vec::new();

    loop {
        // Once the run is quiet, continue only to get the first refusal of a late result.
        if context.is_quiet() {
            if has_refusal || extra_rounds >= MAX_EXTRA_ROUNDS {
                break;
            }
            extra_rounds += 1;
        }
        let name = Uuid::now_v7().to_string();
        let first = ManualAgent::new(&context, proc, &name, &mut rng).await;
        let second = ManualAgent::new(&context, proc, &name, &mut rng).await;
        if let (Some(mut first), Some(mut second)) = (first, second) {
            let (was_refused, unfinished) = round(&context, proc, &mut rng, &name, [&mut first, &mut second]).await;
            has_refusal |= was_refused;
            uncancelled.extend(cancel_leftovers(&context, proc, &mut rng, unfinished).await);
            for manual_agent in [first, second] {
                identities::remove(&context, proc, manual_agent.agent.key(), &mut rng).await;
            }
        }
        RunContext::pause(&mut rng, RETRY_DELAY).await;
    }
    cancel_leftovers(&context, proc, &mut rng, uncancelled).await;
}

/// Runs a round. Returns whether a late result was refused, and the jobs that may not have ended.
async fn round(
    context: &RunContext,
    proc: u32,
    rng: &mut SmallRng,
    name: &str,
    [first, second]: [&mut ManualAgent; 2],
) -> (bool, Vec<String>) {
    // Submit the jobs while the first agent waits for their attempts.
    let submitting = async {
        let mut rng = SmallRng::from_rng(rng);
        let mut ids = Vec::new();
        for _ in 0..JOBS_PER_ROUND {
            let id = Uuid::now_v7().to_string();
            let _ = submit(context, proc, context.any_node(&mut rng), &id, name).await;
            ids.push(id);
        }
        ids
    };
    let has_all_jobs = |held: &[AttemptRef]| held.len() == JOBS_PER_ROUND;
    let assigning = first.acquire_attempts(context, Instant::now() + ASSIGN_TIMEOUT, has_all_jobs);
    let (ids, connection) = tokio::join!(submitting, assigning);

    // The first agent falls silent, so its attempts are lost and the second agent gets the next ones.
    drop(connection);
    let lost_attempts = std::mem::take(&mut first.held);
    let has_next_attempts =
        |held: &[AttemptRef]| lost_attempts.iter().all(|old| held.iter().any(|new| is_newer(new, old)));
    let connection = second.acquire_attempts(context, Instant::now() + REASSIGN_TIMEOUT, has_next_attempts).await;

    // Read the jobs to record their new fences: the checker counts a result as late only after such a record.
    let mut are_fences_recorded = true;
    for attempt in &lost_attempts {
        are_fences_recorded &= jobs::get(context, proc, context.any_node(rng), &attempt.job_id, false).await.is_ok();
    }

    // Both agents report at the same time: the first for the lost attempts, the second for the current ones.
    let mut was_refused = false;
    if !lost_attempts.is_empty() && connection.is_some() {
        (was_refused, ()) =
            tokio::join!(first.report_lost_attempts(context, &lost_attempts), second.finish(context, connection));
    }

    // Collect the jobs that are not known to have ended, so that the caller can cancel them.
    let mut unfinished = Vec::new();
    for id in ids {
        let view = jobs::get(context, proc, context.any_node(rng), &id, false).await;
        if !view.is_ok_and(|view| view.state.is_some_and(JobState::is_terminal)) {
            unfinished.push(id);
        }
    }
    (was_refused && are_fences_recorded, unfinished)
}

fn is_newer(new: &AttemptRef, old: &AttemptRef) -> bool {
    new.job_id == old.job_id && new.attempt > old.attempt
}

async fn submit(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    id: &str,
    name: &str,
) -> Result<String, Status> {
    let constraint = Constraint { attribute: ROUND_LABEL.to_owned(), operator: "=".to_owned(), value: name.to_owned() };
    let spec = JobSpec { constraints: vec![constraint], ..jobs::nothing() };
    let needs = Capacity { reserved: true, ..Capacity::default() };
    jobs::queue_as(context, proc, endpoint, id, spec, Submit { payload: name.to_owned(), needs, ..Submit::default() })
        .await
}

/// Cancels jobs that no agent will run, and returns those that it could not cancel. It retries only a few times,
/// because the checker `wgl` can judge only a few operations with unknown outcomes on one job.
async fn cancel_leftovers(context: &RunContext, proc: u32, rng: &mut SmallRng, mut left: Vec<String>) -> Vec<String> {
    for time in 0..MAX_CANCEL_TRIES {
        for id in std::mem::take(&mut left) {
            match jobs::cancel(context, proc, context.any_node(rng), &id).await {
                Err(status) if status.code() != Code::NotFound => left.push(id),
                _ => {}
            }
        }
        if left.is_empty() {
            break;
        }
        sleep(FIRST_CANCEL_BACKOFF * 2_u32.pow(time)).await;
    }
    left
}

/// An agent whose messages this module sends.
struct ManualAgent {
    agent: Agent,
    proc: u32,
    rng: SmallRng,
    session: String,
    stream: u64,
    sequence: u64,
    /// The attempts that the agent was told to run and has reported as running.
    held: Vec<AttemptRef>,
}

/// An open stream to a node.
struct Connection {
    endpoint: NodeEndpoint,
    outbound: mpsc::Sender<WorkerMessage>,
    inbound: Streaming<NodeMessage>,
    heartbeat_timer: Interval,
    last_message: Instant,
}

impl Connection {
    fn send(&self, kind: WorkerKind) -> Result<(), Status> {
        self.outbound
            .try_send(WorkerMessage { kind: Some(kind) })
            .map_err(|_| Status::unavailable("the stream is closed"))
    }
}

impl ManualAgent {
    /// Enrolls an agent and opens its session.
    async fn new(context: &RunContext, proc: u32, name: &str, rng: &mut SmallRng) -> Option<Self> {
        let mut agent = identities::enroll_agent(context, proc, rng).await?;
        let session = Uuid::now_v7().to_string();
        let slots =
            Capacity { slots: JOBS_PER_ROUND as u64, cpu_millis: u64::MAX, memory_mb: u64::MAX, reserved: true };
        context.history().note(proc, agent.id(), Note::Worker(slots));

        let registration = RegisterRequest {
            session_id: session.clone(),
            capacity: Some(wire::Capacity { slots: JOBS_PER_ROUND as u32, ..wire::Capacity::default() }),
            labels: [("round".to_owned(), name.to_owned())].into(),
            ..RegisterRequest::default()
        };

        for _ in 0..3 {
            if agent.register(context, proc, context.any_node(rng), registration.clone()).await.is_ok() {
                let (proc, rng) = context.process();
                return Some(Self { agent, proc, rng, session, stream: 0, sequence: 0, held: Vec::new() });
            }
        }
        None
    }

    /// Opens streams to one node after the other until the agent has enough attempts. Returns the open stream.
    async fn acquire_attempts(
        &mut self,
        context: &RunContext,
        by: Instant,
        enough: impl Fn(&[AttemptRef]) -> bool,
    ) -> Option<Connection> {
        while Instant::now() < by {
            if let Ok(mut connection) = self.attach(context).await {
                let serving = async {
                    while !enough(&self.held) {
                        self.step(&mut connection).await?;
                    }
                    Ok::<_, Status>(())
                };
                if let Ok(Ok(())) = timeout_at(by, serving).await {
                    return Some(connection);
                }
            }
            RunContext::pause(&mut self.rng, RETRY_DELAY).await;
        }
        None
    }

    /// Reports attempts that the agent has lost, several times and each time on a new stream. Returns whether a report
    /// was refused.
    async fn report_lost_attempts(&mut self, context: &RunContext, lost_attempts: &[AttemptRef]) -> bool {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let mut was_refused = false;
        for repetition in 0..LATE_REPORTS {
            if repetition > 0 && context.is_quiet() && was_refused {
                break;
            }
            sleep(Duration::from_millis(self.rng.random_range(0..600))).await;
            let Ok(Ok(mut connection)) = timeout_at(deadline, self.attach(context)).await else { continue };
            for attempt in lost_attempts {
                match self.report(context, &mut connection, attempt, LATE_EXIT_CODE).await {
                    Ok(is_accepted) => was_refused |= !is_accepted,
                    Err(_) => break,
                }
            }
        }
        was_refused
    }

    /// Reports the results of all attempts that the agent holds.
    async fn finish(&mut self, context: &RunContext, mut connection: Option<Connection>) {
        let deadline = Instant::now() + REPORT_TIMEOUT;

        // Send only heartbeats for a random time, so that the other agent's late results may come first.
        let idle_until = Instant::now() + Duration::from_millis(self.rng.random_range(0..900));
        if let Some(stream) = connection.as_mut() {
            while let Ok(Ok(_)) = timeout_at(idle_until, self.step(stream)).await {}
        }

        // Report one attempt after the other. A failed report drops the stream, and the next iteration reconnects.
        while let Some(attempt) = self.held.first().cloned()
            && Instant::now() < deadline
        {
            let Some(mut stream) = connection.take() else {
                connection = timeout_at(deadline, self.attach(context)).await.ok().and_then(Result::ok);
                continue;
            };
            if self.report(context, &mut stream, &attempt, CURRENT_EXIT_CODE).await.is_ok() {
                self.held.retain(|held| *held != attempt);
                connection = Some(stream);
            }
        }
    }

    /// Opens a stream to any node.
    async fn attach(&mut self, context: &RunContext) -> Result<Connection, Status> {
        let endpoint = context.any_node(&mut self.rng);
        self.stream += 1;

        // The first message of a stream names the session, and the attempts that the agent still runs.
        let status = |attempt: &AttemptRef| AttemptStatus {
            attempt: Some(attempt.clone()),
            phase: Phase::Running.into(),
            last_sequence: 0,
        };
        let attempts = self.held.iter().map(status).collect();
        let attach = Attach { session_id: self.session.clone(), stream: self.stream, attempts, ..Attach::default() };

        let (outbound, receiver) = mpsc::channel(64);
        let _ = outbound.try_send(WorkerMessage { kind: Some(WorkerKind::Attach(attach)) });
        let heartbeat_timer = interval(HEARTBEAT_INTERVAL);
        let last_message = Instant::now();
        let mut client = self.agent.client_at(context, endpoint);
        let inbound = within(client.worker_stream(ReceiverStream::new(receiver))).await?.into_inner();
        let mut connection = Connection { endpoint, outbound, inbound, heartbeat_timer, last_message };

        // Wait until the node confirms the stream.
        let attached = async {
            while !matches!(self.step(&mut connection).await?, Some(Kind::Attached(_))) {}
            Ok::<_, Status>(())
        };
        timeout(REQUEST_TIMEOUT, attached).await.map_err(|_| Status::deadline_exceeded("not attached"))??;
        Ok(connection)
    }

    /// Sends a heartbeat when it is due, or receives a message and does what it says.
    async fn step(&mut self, connection: &mut Connection) -> Result<Option<Kind>, Status> {
        let message = tokio::select! {
            _ = connection.heartbeat_timer.tick() => {
                if !self.held.is_empty() && connection.last_message.elapsed() > HEARTBEAT_TIMEOUT {
                    return Err(Status::unavailable("heartbeats are not answered"));
                }
                self.heartbeat(connection)?;
                return Ok(None);
            }
            message = connection.inbound.message() => message?,
        };

        connection.last_message = Instant::now();
        let kind = message.ok_or_else(|| Status::unavailable("the stream ended"))?.kind;
        match &kind {
            // Report an assigned attempt as started, without running anything.
            Some(Kind::RunJob(run)) if run.session_id == self.session => {
                if let Some(attempt) = run.attempt.clone() {
                    if !self.held.contains(&attempt) {
                        self.held.push(attempt.clone());
                    }
                    connection.send(WorkerKind::JobStarted(JobStarted { attempt: Some(attempt), pid: 1 }))?;
                    self.heartbeat(connection)?;
                }
            }
            Some(Kind::KeepAlive(_)) => self.heartbeat(connection)?,
            Some(Kind::Release(release)) => self.held.retain(|held| Some(held) != release.attempt.as_ref()),
            _ => {}
        }
        Ok(kind)
    }

    fn heartbeat(&mut self, connection: &Connection) -> Result<(), Status> {
        self.sequence += 1;
        let session_id = self.session.clone();
        let attempts = self.held.clone();
        let sequence = self.sequence;
        connection.send(WorkerKind::Heartbeat(WorkerHeartbeat {
            session_id,
            sequence,
            attempts,
            ..WorkerHeartbeat::default()
        }))
    }

    /// Reports how an attempt ended, and records that. Returns whether the cluster accepted the result. Report an
    /// attempt only once on each stream, or the answers cannot be told apart.
    async fn report(
        &mut self,
        context: &RunContext,
        connection: &mut Connection,
        attempt: &AttemptRef,
        exit_code: i32,
    ) -> Result<bool, Status> {
        let asked = AttemptResult { attempt: attempt.attempt, fence: attempt.fence, exit_code: Some(exit_code) };
        let open = context.history().invoke(self.proc, connection.endpoint.id, &attempt.job_id, Request::Result(asked));

        match self.send_result(connection, attempt, exit_code).await {
            Ok(None) => {
                open.ok(Reply::Result, None);
                Ok(true)
            }
            Ok(Some(why)) => {
                open.refused("released", &why);
                Ok(false)
            }
            Err(status) => {
                // This error ended the stream. It does not answer the report.
                open.unanswered(&status);
                Err(status)
            }
        }
    }

    /// Sends a result, and returns the reason if the cluster refuses it. A refusal (`Release`) may come from one node's
    /// local state, so this also waits for the `Ack`, which the cluster sends for accepted and refused results alike.
    async fn send_result(
        &mut self,
        connection: &mut Connection,
        attempt: &AttemptRef,
        exit_code: i32,
    ) -> Result<Option<String>, Status> {
        let reason = Reason { kind: "exited".to_owned(), exit_code: Some(exit_code), ..Reason::default() };
        let id = Some(attempt.clone());
        let log = Some(LogEnd::default());
        connection.send(WorkerKind::JobResult(JobResult {
            attempt: id.clone(),
            reason: Some(reason),
            log,
            ..JobResult::default()
        }))?;

        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut refusal = None;
        loop {
            let message = timeout_at(deadline, self.step(connection))
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("late")));
            match message {
                Ok(Some(Kind::Release(release))) if release.attempt == id => refusal = Some(release.reason),
                Ok(Some(Kind::Ack(ack))) if ack.attempt == id && ack.ended => return Ok(refusal),

                // If the stream fails before the `Ack`, a refusal that has already arrived still counts.
                Err(status) if refusal.is_none() => return Err(status),
                Err(_) => return Ok(refusal),
                Ok(_) => {}
            }
        }
    }
}
