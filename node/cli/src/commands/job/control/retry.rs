//! `job retry`.

use std::collections::{BTreeMap, BTreeSet};

use hodei_api_types::{
    jobfile::{Duration, Size},
    json::RetriedJob,
};
use hodei_proto::v1::RetryJobRequest;
use hodei_state::checkpoint::CHECKPOINT_LEVEL;
use serde::Serialize;
use tokio::sync::{Mutex, RwLock};
use uuid::Uuid;

use crate::{
    Global,
    client::Client,
    commands::{
        feature_level,
        job::{
            selection::Jobs,
            selector,
            status::get::get,
            submission::options::{duration, size},
        },
        resume::ResumeFlag,
        slurm::numbers::{is_batch_job, unused_id},
    },
    exit::{CommandResult, Failure},
    output::{self, Output},
};

/// Retry jobs that failed, timed out or were cancelled, as new jobs with the same specs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The original job is unchanged. The new job names it in `retry_of`. It keeps --start-at, and depends on the newest\nretries of its dependencies. An array runs only the tasks that did not succeed; a job with --machines runs all ranks.\n\nExample:\n  hodei-node job retry nightly --memory 8GiB\n  hodei-node job retry train --timeout 5d --resume previous\n  hodei-node job wait $(hodei-node job retry last --output quiet)"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Memory for the new jobs, for example 8GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<Size>,
    /// Timeout for the new jobs, for example 5d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    resume: ResumeFlag,
}

impl Output for RetriedJob {
    fn table(&self) -> String {
        format!("job {}, a retry of {}", self.id, self.retry_of)
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.id.clone()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let resume = self.resume.resolve(client).await?.into();
        if self.timeout.is_some() {
            feature_level::require(client, CHECKPOINT_LEVEL, "--timeout").await?;
        }
        let jobs = self.jobs.into_selection(client).await?;

        // Resolve names first: once a job is retried, its name and `last` refer to the new job.
        // Also note which jobs have dependencies (with their submission times), and which are Slurm batch jobs.
        let dependents = &Mutex::new(BTreeMap::new());
        let batch_jobs = &Mutex::new(BTreeSet::new());
        let find = |name: String| async move {
            let job = get(client, &name, false).await?;
            if job.has_dependencies {
                dependents.lock().await.insert(job.id.clone(), job.submitted_at_ms);
            }
            if is_batch_job(&job) {
                batch_jobs.lock().await.insert(job.id.clone());
            }
            Ok(job.id)
        };
        let ids = jobs.resolve(find).await?;

        // A retried job depends on the newest retries of its upstream jobs, so those retries must be created first.
        // Sort the jobs without dependencies to the front, followed by the dependents, oldest first.
        let dependents = &*dependents.lock().await;
        let ids = ids.sorted_by_key(|id| dependents.get(id).map(|submitted_at| (*submitted_at, id.clone())));

        // `run_each` works concurrently, so a FIFO lock enforces that order. Jobs without dependencies share the lock,
        // and each dependent holds it alone.
        let order = &RwLock::new(());
        let memory_mb = self.memory.map(|Size(mb)| mb);
        let timeout_ms = self.timeout.map(|Duration(ms)| ms);
        let retry_one = |original: String| async move {
            // A Slurm job number is derived from the job's id, so choose an id whose number is not taken.
            let needs_number = batch_jobs.lock().await.contains(&original);
            let id = if needs_number {
                let (id, _number) = unused_id(client).await?;
                id
            } else {
                Uuid::now_v7().to_string()
            };

            let message = RetryJobRequest { id, job: selector(&original), memory_mb, timeout_ms, resume };
            if dependents.contains_key(&original) {
                let _exclusive = order.write().await;
                return retry(client, &message).await;
            }
            let _shared = order.read().await;
            retry(client, &message).await
        };
        ids.run_each(global.output, retry_one).await
    }
}

async fn retry(client: &Client, message: &RetryJobRequest) -> Result<RetriedJob, Failure> {
    let answer = client.write(message).await?;
    if answer.memory_mb != message.memory_mb {
        return Err(Failure::other(format!(
            "job {} was created without the new --memory: the node runs an older release",
            answer.id
        )));
    }

    if !answer.newer_checkpoint_job_id.is_empty() {
        output::note(format_args!(
            "warning: job {} is an earlier retry of this job, and has a newer checkpoint; retry that job to keep its work",
            answer.newer_checkpoint_job_id
        ));
    }
    Ok(RetriedJob::from(&answer))
}
