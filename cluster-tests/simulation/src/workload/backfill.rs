//! Tests backfill with wide and narrow jobs. A wide job needs a whole worker, so the scheduler must reserve one,
//! while narrow jobs fill the gaps. If a wide job starves, its client never finishes, which is a violation.

use std::time::Duration;

use cluster_tests::{
    client::shell,
    context::{RunContext, within},
    workload::jobs,
};
use futures::future::join_all;
use hodei_proto::v1::{GetJobRequest, JobSelector, JobSpec, JobState, Resources};
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::sleep;
use uuid::Uuid;

use super::requests::{RETRY_DELAY, any_client, is_removed};
use crate::world::SLOTS;

const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// How much longer a job's timeout is than its run time.
const TIMEOUT_MARGIN_MS: u64 = 3_000;

/// The size, duration and number of the jobs that one client submits.
pub struct Shape {
    cores: u64,
    longest_ms: u64,
    /// How many jobs the client keeps submitted at any time.
    at_once: usize,
}

pub const WIDE: Shape = Shape { cores: SLOTS, longest_ms: 1_500, at_once: 1 };
pub const NARROW: Shape = Shape { cores: 1, longest_ms: 3_000, at_once: 5 };

pub async fn submit(context: RunContext, shape: Shape) {
    let one_after_the_other = async |_| {
        while !context.is_quiet() {
            run_one(&context, &shape).await;
        }
    };
    join_all((0..shape.at_once).map(one_after_the_other)).await;
}

async fn run_one(context: &RunContext, shape: &Shape) {
    let (proc, mut rng) = context.process();
    let run_ms = rng.random_range(200..shape.longest_ms);
    let seconds = Duration::from_millis(run_ms).as_secs_f64().to_string();
    let resources = Some(Resources { cpu_millis: shape.cores * 1_000, ..Resources::default() });
    let spec =
        JobSpec { resources, timeout_ms: run_ms + TIMEOUT_MARGIN_MS, ..jobs::patient(shell("sleep", &[&seconds])) };

    let id = Uuid::now_v7().to_string();
    while let Err(status) =
        jobs::queue(context, proc, context.any_node(&mut rng), &id, None, spec.clone(), ("sleep", None)).await
    {
        // If the first answer was lost, retention may have removed the job before this retry.
        if status.message().contains("removed") {
            return;
        }
        sleep(RETRY_DELAY).await;
    }

    wait_for_success(context, &id, &mut rng).await;
}

async fn wait_for_success(context: &RunContext, id: &str, rng: &mut SmallRng) {
    let request = GetJobRequest { job: Some(JobSelector { text: id.to_owned() }), brief: true, ..Default::default() };
    loop {
        RunContext::pause(rng, POLL_INTERVAL).await;
        match within(any_client(context).jobs().get_job(RunContext::ask(request.clone()))).await {
            Ok(answer) => match answer.into_inner().job.unwrap_or_default().state() {
                JobState::Pending | JobState::Scheduled | JobState::Running => {}
                JobState::Succeeded => return,
                state => return context.violation(format!("S2: job {id} was made to succeed, and is {state:?}")),
            },
            Err(status) if is_removed(&status) => return,
            Err(status) if status.code() == tonic::Code::NotFound => {
                return context.violation(format!("S1: job {id} was acknowledged, but is lost: {}", status.message()));
            }
            Err(_) => {}
        }
    }
}
