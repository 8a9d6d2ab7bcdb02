//! Jobs that would run for an hour, until an update gives them a short timeout and a priority. Whatever fails meanwhile,
//! an update is applied as a whole or not at all, an acknowledged one is never lost, and the agent enforces it.

use std::time::Duration;

use cluster_tests::{
    client::shell,
    context::{RunContext, within},
    workload::jobs,
};
use hodei_proto::v1::{CancelJobRequest, GetJobRequest, Job, JobSelector, JobState, UpdateJobRequest};
use rand::RngExt as _;
use tokio::time::sleep;
use tonic::Code;
use uuid::Uuid;

use super::requests::{RETRY_DELAY, any_client, is_removed};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const NEW_TIMEOUT_MS: u64 = 2_500;
const NEW_PRIORITY: i32 = 1;

pub async fn run(context: RunContext) {
    while !context.is_quiet() {
        update_one(&context).await;
    }
}

async fn update_one(context: &RunContext) {
    // Submit a job that sleeps for an hour.
    let (proc, mut rng) = context.process();
    let id = Uuid::now_v7().to_string();
    let spec = jobs::patient(shell("sleep", &["3600"]));
    while jobs::queue(context, proc, context.any_node(&mut rng), &id, None, spec.clone(), ("sleep", None))
        .await
        .is_err()
    {
        sleep(RETRY_DELAY).await;
    }

    // The update may find the job waiting, starting or running.
    sleep(Duration::from_millis(rng.random_range(0..1_000))).await;
    let selector = JobSelector { text: id.clone() };
    let is_acknowledged = update(context, &selector).await;

    // Poll the job until it has ended.
    loop {
        let request = GetJobRequest { job: Some(selector.clone()), brief: true, ..Default::default() };
        match within(any_client(context).jobs().get_job(RunContext::ask(request))).await {
            Ok(answer) => {
                let job = answer.into_inner().job.unwrap_or_default();
                if let Some(violation) = violation(&job, is_acknowledged) {
                    return context.violation(format!("job {id}: {violation}"));
                }
                if job.reason.is_some() {
                    return tracing::info!(is_acknowledged, "an updated job has ended");
                }
            }
            Err(status) if is_removed(&status) => return,
            Err(_) => {}
        }

        // Cancel a job whose update was rejected, because it would otherwise run for an hour.
        if !is_acknowledged {
            let cancel = CancelJobRequest { job: Some(selector.clone()), reason: String::new() };
            let _ = within(any_client(context).jobs().cancel_job(RunContext::ask(cancel))).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Retries the update until a node accepts or rejects it, and returns whether it was accepted. A rejection is expected
/// if the job has already run for longer than the new timeout.
async fn update(context: &RunContext, job: &JobSelector) -> bool {
    let request = UpdateJobRequest {
        job: Some(job.clone()),
        timeout_ms: Some(NEW_TIMEOUT_MS),
        priority: Some(NEW_PRIORITY),
        ..UpdateJobRequest::default()
    };

    loop {
        let Err(status) = within(any_client(context).jobs().update_job(RunContext::ask(request.clone()))).await else {
            return true;
        };
        if ["already run", "already ended"].iter().any(|text| status.message().contains(text)) || is_removed(&status) {
            return false;
        }
        if status.code() == Code::InvalidArgument {
            context.violation(format!("the update of job {} is refused: {}", job.text, status.message()));
            return false;
        }
        sleep(RETRY_DELAY).await;
    }
}

fn violation(job: &Job, is_acknowledged: bool) -> Option<String> {
    let values = job.spec.as_ref().map(|spec| (spec.timeout_ms, spec.priority))?;
    let is_updated = values == (NEW_TIMEOUT_MS, NEW_PRIORITY);
    if !is_updated && (is_acknowledged || values != (0, 0)) {
        return Some(format!("its update is lost or incomplete: {values:?}"));
    }

    let reason = job.reason.as_ref().filter(|_| is_acknowledged)?;
    let was_stopped_by_agent = job.state() == JobState::Timeout && reason.deadline == "timeout";
    (!was_stopped_by_agent).then(|| format!("its agent has not enforced the new timeout: {reason:?}"))
}
