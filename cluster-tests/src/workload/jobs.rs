//! Requests about jobs, each recorded in the history; and a client that submits, reads, repeats and cancels jobs.

use std::time::Duration;

use hodei_proto::v1::{
    self as wire, CancelJobRequest, Constraint, GetJobRequest, JobSelector, JobSpec, ListJobsRequest, ListJobsResponse,
    Position, QueueJobRequest,
};
use rand::{RngExt as _, rngs::SmallRng};
use tonic::Status;
use uuid::Uuid;

use crate::{
    Client,
    client::shell,
    context::{NodeEndpoint, RunContext, within},
    history::{AttemptView, CancelAccepted, Get, JobList, JobState, JobView, Reply, Request, Submit, SubmitReply},
};

/// The label of the manual agents in the workload [`late`](super::late). Its value names their round.
pub(super) const ROUND_LABEL: &str = "label.round";
/// The pause between two jobs of a client.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(250);
/// How many times a client sends one submission at most.
const MAX_TRIES: u32 = 3;
/// How many times a client reads its own job at most. Together with the reads of other clients, this must stay below
/// the number of operations that the checker `wgl` can judge.
const MAX_READS: u32 = 6;
/// How many attempts a job may lose to faults. It is so high that faults make no job fail.
const MAX_LOST_ATTEMPTS: u32 = 100;

/// A constraint that keeps a job away from the manual agents of the workload [`late`](super::late).
pub fn avoid_manual_agents() -> Constraint {
    Constraint { attribute: ROUND_LABEL.to_owned(), operator: "not_exists".to_owned(), value: String::new() }
}

/// A job that does nothing, and that faults cannot make fail.
pub fn nothing() -> JobSpec {
    patient(shell("true", &[]))
}

/// Gives a job the shortest lease, and so many retries that faults cannot make it fail. The job avoids the agents of
/// [`late`](super::late), which run nothing.
pub fn patient(spec: JobSpec) -> JobSpec {
    let retry = wire::Retry {
        infrastructure: Some(MAX_LOST_ATTEMPTS),
        backoff_initial_ms: 100,
        backoff_max_ms: 1_000,
        ..wire::Retry::default()
    };
    let constraints = vec![avoid_manual_agents()];
    JobSpec { lost_after_ms: 5_000, retry: Some(retry), constraints, ..spec }
}

/// Submits and reads one job after the other, until the run is quiet.
pub async fn submit(context: RunContext) {
    let (proc, mut rng) = context.process();
    while !context.is_quiet() {
        let client = Submitter { context: &context, proc };
        let id = Uuid::now_v7().to_string();
        let key = rng.random_bool(0.2).then(|| format!("key-{proc}-{}", rng.random_range(0..1_000_000)));
        if client.submit(&mut rng, &id, key.as_deref()).await {
            client.read(&mut rng, &id).await;
        }
        RunContext::pause(&mut rng, SUBMIT_INTERVAL).await;
    }
}

struct Submitter<'a> {
    context: &'a RunContext,
    proc: u32,
}

impl Submitter<'_> {
    /// Submits a job, with retries, and sometimes repeats a submission that was accepted. Returns whether it was
    /// accepted.
    async fn submit(&self, rng: &mut SmallRng, id: &str, key: Option<&str>) -> bool {
        let mut accepted = false;
        for _ in 0..MAX_TRIES {
            let endpoint = self.context.any_node(rng);
            match queue(self.context, self.proc, endpoint, id, key, nothing(), ("true", Some(0))).await {
                Ok(_) if accepted || !rng.random_bool(0.1) => return true,
                Ok(_) => accepted = true,
                Err(_) => RunContext::pause(rng, SUBMIT_INTERVAL).await,
            }
        }
        accepted
    }

    /// Reads a job several times, and sometimes cancels it.
    async fn read(&self, rng: &mut SmallRng, id: &str) {
        let cancels = rng.random_bool(0.15);
        for read in 0..rng.random_range(0..MAX_READS) {
            let endpoint = self.context.any_node(rng);
            if cancels && read == 1 {
                let _ = cancel(self.context, self.proc, endpoint, id).await;
                continue;
            }
            let view = get(self.context, self.proc, endpoint, id, rng.random_bool(0.1)).await;
            if view.is_ok_and(|view| view.state.is_some_and(JobState::is_terminal)) && rng.random_bool(0.7) {
                return;
            }
            RunContext::pause(rng, SUBMIT_INTERVAL / 2).await;
        }
    }
}

pub(super) fn selector(id: &str) -> JobSelector {
    JobSelector { text: id.to_owned() }
}

/// Cancels a job.
pub async fn cancel(context: &RunContext, proc: u32, endpoint: NodeEndpoint, id: &str) -> Result<(), Status> {
    let open = context.history().invoke(proc, endpoint.id, id, Request::Cancel);
    let request = CancelJobRequest { job: Some(selector(id)), reason: "cancelled by a test".to_owned() };
    let mut client = context.client(endpoint, proc).jobs();
    let answer = within(client.cancel_job(RunContext::ask(request))).await.map(tonic::Response::into_inner);
    open.answer(&answer, |done| {
        let state = state(done.state).unwrap_or(JobState::Pending);
        (Reply::Cancel(CancelAccepted { state }), done.position)
    });
    answer.map(drop)
}

/// Submits a job. The history shows `payload` in place of the specification. `run_ms` is how long the job runs, if it
/// ends by itself.
pub async fn queue(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    id: &str,
    key: Option<&str>,
    spec: JobSpec,
    (payload, run_ms): (&str, Option<u64>),
) -> Result<String, Status> {
    let idempotency_key = key.map(str::to_owned);
    let asked = Submit { payload: payload.to_owned(), idempotency_key, run_ms, ..Submit::default() };
    queue_as(context, proc, endpoint, id, spec, asked).await
}

/// Submits a job. `asked` is what the history shows of the request.
pub async fn queue_as(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    id: &str,
    spec: JobSpec,
    asked: Submit,
) -> Result<String, Status> {
    let idempotency_key = asked.idempotency_key.clone().unwrap_or_default();
    let open = context.history().invoke(proc, endpoint.id, id, Request::Submit(asked));
    let message = QueueJobRequest { id: id.to_owned(), spec: Some(spec), idempotency_key };
    let mut client = context.client(endpoint, proc).jobs();
    let answer = within(client.queue_job(RunContext::ask(message))).await.map(tonic::Response::into_inner);
    open.answer(&answer, |done| {
        (Reply::Submit(SubmitReply { job: done.id.clone(), existing: done.existing }), done.position)
    });
    answer.map(|done| done.id).inspect(|id| context.record_accepted(id))
}

/// Reads a job.
///
/// # Errors
/// The error of the answer. A job that does not exist is not an error: the result has no state.
pub async fn get(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    id: &str,
    stale: bool,
) -> Result<JobView, Status> {
    let open = context.history().invoke(proc, endpoint.id, id, Request::Get(Get { stale }));
    let request = GetJobRequest { job: Some(selector(id)), stale, ..Default::default() };
    let mut client = context.client(endpoint, proc).jobs();
    let answer = within(client.get_job(RunContext::ask(request))).await.map(tonic::Response::into_inner);
    let answer = match answer {
        // The error `NotFound` names no log position.
        Err(status) if status.code() == tonic::Code::NotFound => Ok((JobView::default(), None)),
        answer => answer.map(|got| (got.job.as_ref().map_or_default(view), got.position)),
    };
    open.answer(&answer, |(view, position)| (Reply::Get(view.clone()), *position));
    answer.map(|(view, _)| view)
}

/// Lists all jobs of a node.
pub async fn list(context: &RunContext, proc: u32, endpoint: NodeEndpoint) -> Result<Vec<wire::Job>, Status> {
    let open = context.history().invoke(proc, endpoint.id, "", Request::List(Get::default()));
    let answer = pages(&context.client(endpoint, proc)).await;
    open.answer(&answer, |(jobs, position)| {
        (Reply::List(JobList { jobs: jobs.iter().map(|job| job.id.clone()).collect() }), *position)
    });
    answer.map(|(jobs, _)| jobs)
}

/// Lists all jobs of a node without recording it. Returns the log position of the last page, too.
pub async fn pages(client: &Client) -> Result<(Vec<wire::Job>, Option<Position>), Status> {
    let mut jobs = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = ListJobsRequest { limit: 10_000, page_token, ..ListJobsRequest::default() };
        let mut client = client.jobs().max_decoding_message_size(64 << 20);
        let page = within(client.list_jobs(RunContext::ask(request))).await?.into_inner();
        let ListJobsResponse { jobs: of_page, position, next_page_token, .. } = page;
        jobs.extend(of_page);
        if next_page_token.is_empty() {
            return Ok((jobs, position));
        }
        page_token = next_page_token;
    }
}

/// Converts a job from the protocol's form to that of histories.
pub(super) fn view(job: &wire::Job) -> JobView {
    let attempt = |attempt: &wire::Attempt| AttemptView {
        number: attempt.number,
        fence: attempt.fence,
        worker: attempt.worker_id.clone(),
    };
    JobView {
        state: state(job.state),
        attempt: job.attempt,
        exit_code: job.exit_code,
        attempts: job.attempts.iter().map(attempt).collect(),
    }
}

/// Converts a state from the protocol's form to that of histories.
pub fn state(state: i32) -> Option<JobState> {
    Some(match wire::JobState::try_from(state).ok()? {
        wire::JobState::Unspecified => return None,
        wire::JobState::Pending => JobState::Pending,
        wire::JobState::Scheduled => JobState::Scheduled,
        wire::JobState::Running => JobState::Running,
        wire::JobState::Succeeded => JobState::Succeeded,
        wire::JobState::Failed => JobState::Failed,
        wire::JobState::Cancelled => JobState::Cancelled,
        wire::JobState::Timeout => JobState::Timeout,
    })
}
