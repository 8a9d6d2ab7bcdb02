//! Records where the tasks of a flow ran. Tasks have no events, and the checker `overcommit` needs their workers.

use std::time::Duration;

use hodei_proto::v1::GetJobRequest;
use hodei_state::{array::task_id, ids::JobId};
use rand::rngs::SmallRng;
use tokio::time::{sleep, timeout};

use super::jobs;
use crate::{
    context::{RunContext, within},
    history::{AttemptView, Flow, JobState, Note},
};

/// The numbers of the tasks of each flow.
pub const NUMBERS: [u32; 3] = [1, 2, 3];
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the tasks may take to end and be read. It is longer than any series of faults that leaves no majority.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the tasks of a pipeline's array have ended, and records their attempts. Call this before the pipeline is removed.
pub async fn record(context: &RunContext, pipeline: &str, array: JobId) {
    let (proc, mut rng) = context.process();
    let record_all = async {
        for number in NUMBERS {
            let task = task_id(array, number).to_string();
            let attempts = final_attempts(context, proc, &mut rng, &task).await;
            context.history().note(proc, pipeline, Note::Flow(Flow::TaskEnded { task, attempts }));
        }
    };

    // After a timeout, the checker `overcommit` reports the task that has no record.
    let _ = timeout(READ_TIMEOUT, record_all).await;
}

/// Waits until a task has ended, and returns its attempts. The reads are not recorded, because checkers expect events
/// for every job that was read, and tasks have none.
async fn final_attempts(context: &RunContext, proc: u32, rng: &mut SmallRng, task: &str) -> Vec<AttemptView> {
    loop {
        let request = GetJobRequest { job: Some(jobs::selector(task)), ..GetJobRequest::default() };
        let mut client = context.client(context.any_node(rng), proc).jobs();
        if let Ok(answer) = within(client.get_job(RunContext::ask(request))).await {
            let view = jobs::view(&answer.into_inner().job.unwrap_or_default());
            if view.state.is_some_and(JobState::is_terminal) {
                return view.attempts;
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
