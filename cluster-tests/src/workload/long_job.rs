//! Keeps one job running that lasts longer than its lease. When a fault kills or pauses its agent, the watchdog or the
//! guardian must end it.
//!
//! Its witness is the child of a shell and prints nothing, so neither a parent-death signal nor a full pipe stops it.
//! Too few of the random jobs are like that.

use std::time::Duration;

use hodei_proto::v1::GetJobRequest;
use tonic::Code;
use uuid::Uuid;

use super::jobs;
use crate::{
    Client,
    client::shell,
    context::{RunContext, Witnesses, within},
    history::{JobState, Submit, WITNESS_PREFIX},
    processes,
};

/// How long the job runs: longer than the warm-up of a run, a lease and the start of the next attempt together.
const RUN_MS: u64 = 18_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An environment variable that marks the job's process. Its value is the id of the worker.
const MARKER: &str = "LONG_JOB_ON";

/// Submits the job again whenever it has ended, until the run is quiet.
pub async fn submit(context: RunContext) {
    let (proc, mut rng) = context.process();
    let Witnesses { program, dir } = context.witnesses();
    let script = format!(r#"{MARKER}=$HODEI_WORKER_ID "$0" "$1" --for-ms {RUN_MS} --lines 0 & wait $!"#);
    while !context.is_quiet() {
        let id = Uuid::now_v7().to_string();
        let spec = jobs::patient(shell("/bin/sh", &["-c", &script, program, dir]));
        let asked = Submit { payload: format!("{WITNESS_PREFIX}{RUN_MS}"), run_ms: Some(RUN_MS), ..Submit::default() };
        // Ignore an error, because the job may have been created anyway. The polls below show whether it exists.
        let _ = jobs::queue_as(&context, proc, context.any_node(&mut rng), &id, spec, asked).await;
        while !context.is_quiet() {
            RunContext::pause(&mut rng, POLL_INTERVAL).await;
            if is_over(&context.client(context.any_node(&mut rng), proc), &id).await {
                break;
            }
        }
    }
}

/// Whether the job has ended or does not exist. The history leaves these reads out: `wgl` judges only a few dozen for each job.
async fn is_over(client: &Client, id: &str) -> bool {
    let request = GetJobRequest { job: Some(jobs::selector(id)), ..GetJobRequest::default() };
    match within(client.jobs().get_job(RunContext::ask(request))).await {
        Ok(got) => got.into_inner().job.and_then(|job| jobs::state(job.state)).is_some_and(JobState::is_terminal),
        Err(status) => status.code() == Code::NotFound,
    }
}

pub fn runs_on(worker: &str) -> bool {
    let marker = format!("{MARKER}={worker}");
    !processes::with_variable(|variable| variable == marker.as_bytes()).is_empty()
}
