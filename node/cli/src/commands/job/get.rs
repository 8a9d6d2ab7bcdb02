//! `job get`.

use std::time::Duration;

use hodei_proto::v1::{GetJobRequest, Job, job_execution_service_client::JobExecutionServiceClient};
use tokio::time::sleep;

use super::{ending::is_over, selector, several::Jobs, show::One};
use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure, code},
    output,
};

/// The pause before another try.
const RETRY: Duration = Duration::from_millis(100);
/// How often to ask whether a task has started.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Show jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job get last --output json\n\nEach of `attempts` has, in JSON: number, worker_id, session_id, fence, assigned_at, started_at, finished_at;\n`reason` {kind, …}; `ended_by` (result, declined, expiry, dead); `next` {kind, budget, not_before}, where kind is\nend, retry, put_back, spent or max_attempts; `taken_back` (drained, preempted, lacking) and `preempted_for`;\n`usage` {cpu_ms, peak_memory_mb}; and `choice`, why this worker was chosen."
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Read what one node knows, without asking the others
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let jobs = self.jobs.named(client).await?;
        jobs.each(global.output, |job| async move { Ok(One(get(client, &job, self.stale).await?)) }).await
    }
}

/// The job that `text` names.
///
/// # Errors
/// As for [`Client::read`]; or there is no such job.
pub async fn get(client: &Client, text: &str, stale: bool) -> Result<Job, Failure> {
    let message = GetJobRequest { job: selector(text), stale };
    let answer = client
        .read(|conn| {
            let request = conn.request(message.clone());
            async move {
                let limit = hodei_proto::MAX_MESSAGE;
                JobExecutionServiceClient::new(conn.channel).max_decoding_message_size(limit).get_job(request).await
            }
        })
        .await?;
    answer.job.ok_or_else(|| Failure::other("the node's answer is damaged"))
}

/// Whether this is a task without a job of its own. Its id is then `ARRAY[NUMBER]`.
pub fn is_unstarted_task(job: &Job) -> bool {
    job.id.ends_with(']')
}

/// The job that `text` names. Unlike [`get`], this waits through an outage, for commands that wait for the job anyway.
/// It also waits until a task has a job.
///
/// # Errors
/// A definite refusal; or there is no such job.
pub async fn get_patiently(client: &Client, text: &str) -> Result<Job, Failure> {
    let (mut text, mut told) = (text.to_owned(), false);
    loop {
        match get(client, &text, false).await {
            Ok(task) if is_unstarted_task(&task) && !is_over(&task) => {
                text = task.id;
                sleep(TASK_POLL_INTERVAL).await;
            }
            Err(failure) if failure.exit == code::UNREACHABLE => {
                if !std::mem::replace(&mut told, true) {
                    output::note(format_args!("hodei: {failure}; trying again"));
                }
                sleep(RETRY).await;
            }
            answer => return answer,
        }
    }
}
