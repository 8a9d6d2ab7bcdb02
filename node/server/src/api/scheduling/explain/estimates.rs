//! Estimates a job's duration and cost from its owner's earlier jobs. The search is bounded, but too slow for lists.

use hodei_api_types::{convert::submissions, price};
use hodei_proto::v1::{GetSchedulingDecisionRequest, GetSchedulingDecisionResponse};
use hodei_state::{
    State,
    codec::decode_execution,
    ids::{Caller, JobId},
    job::{Attempt, Job, JobState},
    spec::{Action, Body, JobSpec},
};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::{Explainer, parse_spec};

/// The number of successes on which an estimate is based.
const SAMPLES: u32 = 10;
/// How many of the owner's newest jobs are searched. For a named job, only those with its name count.
const MAX_SEARCHED: usize = 1_000;

impl Explainer {
    /// Adds the estimates to an explanation. `caller` would own the request's spec.
    pub(super) async fn with_estimates(
        &self,
        mut answer: GetSchedulingDecisionResponse,
        request: &GetSchedulingDecisionRequest,
        caller: Caller,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        let state = self.handle.view().state;
        let workload = match answer.job_id.parse() {
            Ok(job) => Workload::of_job(&state, job).filter(|_| answer.standing != "ended"),
            Err(_) => Workload::of_request(request, caller),
        };
        let Some(workload) = workload else { return Ok(answer) };

        let tasks = workload.tasks;
        answer.estimated_duration_ms = super::compute(move || workload.duration_ms(&state)).await?;
        if let (Some(ms), Some(hourly)) = (answer.estimated_duration_ms, answer.price.and_then(price::from_decimal)) {
            answer.estimated_cost = Some(price::cost(u128::from(hourly.0) * u128::from(ms.saturating_mul(tasks))));
        }
        Ok(answer)
    }

    /// How long a job will probably run, from this node's state.
    pub async fn estimated_duration_ms(&self, job: JobId) -> Option<u64> {
        let state = self.handle.view().state;
        super::compute(move || Workload::of_job(&state, job)?.duration_ms(&state)).await.ok()?
    }
}

/// A job, submitted or not.
struct Workload {
    owner: Caller,
    spec: JobSpec,
    /// 1 unless the job is an array.
    tasks: u64,
}

impl Workload {
    fn of_job(state: &State, job: JobId) -> Option<Self> {
        let tasks = state.array(job).map_or(1, |array| array.tasks.all.into());
        let listed = state.task(job).map_or(job, |(array, _)| array);
        Some(Self { owner: state.job(job)?.owner, spec: state.spec(listed)?, tasks })
    }

    fn of_request(request: &GetSchedulingDecisionRequest, owner: Caller) -> Option<Self> {
        let array = request.spec.as_ref()?.array.as_ref().map(submissions::tasks).transpose().ok()?;
        let tasks = array.map_or(1, |(tasks, _)| tasks.numbers.iter().map(|range| u64::from(range.count)).sum());
        Some(Self { owner, spec: parse_spec(request).ok()?, tasks })
    }

    fn duration_ms(&self, state: &State) -> Option<u64> {
        let has_succeeded = |job: &&Job| job.state == JobState::Succeeded;
        if let Some(name) = &self.spec.name {
            return median_ms(state, state.own_named(name, self.owner).take(MAX_SEARCHED).filter(has_succeeded));
        }

        let command = CommandMatcher::new(&self.spec.body);
        let successes = state.own_jobs(self.owner).take(MAX_SEARCHED).filter(has_succeeded);
        median_ms(state, successes.filter(|job| state.spec(job.id).is_some_and(|spec| command.matches(&spec.body))))
    }
}

/// Recognizes jobs with the same command. Payloads are not read from disk, so their environment must be equal too.
struct CommandMatcher {
    action: Option<Action>,
    digest: [u8; 32],
}

impl CommandMatcher {
    fn new(body: &Body) -> Self {
        match body {
            Body::Inline(bytes) => Self { action: action(bytes), digest: Sha256::digest(bytes).into() },
            Body::Payload { digest, .. } => Self { action: None, digest: *digest },
        }
    }

    fn matches(&self, body: &Body) -> bool {
        match body {
            Body::Inline(bytes) => self.action.is_some() && self.action == action(bytes),
            Body::Payload { digest, .. } => self.digest == *digest,
        }
    }
}

fn action(body: &[u8]) -> Option<Action> {
    decode_execution(body).ok().map(|execution| execution.action)
}

/// The median run time of the first [`SAMPLES`] jobs. An array stands for its tasks.
fn median_ms<'a>(state: &State, successes: impl Iterator<Item = &'a Job>) -> Option<u64> {
    let jobs = successes.flat_map(|job| match state.array(job.id) {
        Some(array) => (0..SAMPLES).filter_map(|at| Some(state.task_job(job.id, array.number(at)?)?.id)).collect(),
        None => vec![job.id],
    });

    let mut durations: Vec<_> = jobs.filter_map(|job| run_time_ms(state, job)).take(SAMPLES as usize).collect();
    durations.sort_unstable();
    durations.get(durations.len() / 2).copied()
}

/// Sums all attempts, because each is paid for, and the last may only have resumed from a checkpoint.
fn run_time_ms(state: &State, job: JobId) -> Option<u64> {
    let duration = |attempt: &Attempt| attempt.end.as_ref()?.at.0.checked_sub(attempt.started_at?.0);
    state.attempts(job).filter_map(duration).reduce(u64::saturating_add)
}
