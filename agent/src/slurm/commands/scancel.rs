//! `scancel` inside a batch job: signals or cancels this job, and delegates other jobs to `hodei-node`.

use std::time::Duration;

use hodei_slurm::{filter::JobRef, scancel};
use tokio::time::sleep;

use super::{Call, Failure, Outcome, print_error, queries};
use crate::slurm::protocol::Request;

/// After cancelling its own job, `scancel` waits this long to be killed. If it returned, the script would continue.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(mut call: Call) -> Outcome {
    let Ok(request) = scancel::Request::parse(&call.words) else { return call.delegate() };

    // Find out whether the arguments select this job and no other.
    let row = queries::row(&call.job);
    let means_this_job = |job: &JobRef| !request.filter.with_jobs(vec![job.clone()]).select([&row]).is_empty();
    // The last task of an array has the same number as the array, and that number selects all tasks.
    let is_array =
        |job: &JobRef| job.is_whole_job() && row.array.as_ref().is_some_and(|array| array.number == job.number);
    let jobs = &request.filter.jobs;
    let is_only_this_job = !jobs.is_empty()
        && jobs.iter().all(|job| means_this_job(job) && !is_array(job))
        && queries::named_jobs(&call).filter(|id| id.contains('_')).all(|id| call.job.has_id(id));

    if is_only_this_job && let Some((signal, receivers)) = request.signal {
        call.member.ask(Request::Signal(signal as i32, receivers)).await?;
        return Ok(0);
    }
    let cancels_this_job = request.signal.is_none() && jobs.iter().any(means_this_job);
    if !cancels_this_job {
        return call.delegate();
    }

    // This job is to be cancelled. Cancel any other jobs first, while this command still runs.
    let outcome = match call.hodei_node_command() {
        _ if is_only_this_job => Ok(0),
        Some(mut command) => {
            let has_failed = !command.status()?.success();
            Ok(u8::from(has_failed))
        }
        None => {
            // Record the failure now, because the cancellation below kills this command before it returns.
            call.directory.record_refusal(&format!("scancel: error: {}", call.missing_hodei_node_error()))?;
            Err(Failure::Error(call.missing_hodei_node_error()))
        }
    };

    print_error(&format!("scancel: job {} is cancelled", row.id()));
    call.member.ask(Request::Cancel).await?;
    sleep(CANCEL_TIMEOUT).await;
    outcome
}
