//! `job update`.

use hodei_api_types::{
    convert::updates::is_only_progress,
    jobfile::{Cores, Gpus, Size, units},
};
use hodei_proto::v1::{UpdateJobRequest, UpdateJobResponse, UpdateProgressRequest};
use serde::Serialize;

use super::confirmation::Confirmation;
use crate::{
    Global,
    client::Client,
    commands::job::{
        selection::Jobs,
        selector,
        submission::options::{cores, size},
    },
    exit::{CommandResult, Failure},
    output,
};

/// Change unfinished jobs. Each keeps its id, its age and its dependents.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The resources of running jobs and batch scripts cannot change.\nAn array's update applies to the tasks that have not started; --task selects a running one.\n\nExample:\n  hodei-node job update train --timeout 4d\n  hodei-node job update sweep --memory 8GiB --max-parallel 20"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    #[command(flatten)]
    changes: Changes,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Changes {
    /// The timeout, counted from the start of the attempt, or `none`
    #[arg(long, value_name = "TIME", value_parser = timeout_ms)]
    timeout: Option<u64>,
    /// Jobs with a higher priority start first
    #[arg(long, allow_negative_numbers = true)]
    priority: Option<i32>,
    /// CPU cores, for example 2 or 0.5
    #[arg(long, value_name = "CORES", value_parser = cores)]
    cpu: Option<Cores>,
    /// Memory, for example 512M or 2GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<Size>,
    /// Number of GPUs, or a fraction of one, for example 0.25
    #[arg(long, value_name = "N")]
    gpu: Option<Gpus>,
    /// Maximum number of an array's concurrent tasks, or `any`
    #[arg(long, value_name = "N", value_parser = max_parallel)]
    max_parallel: Option<u32>,
    /// One line that `job explain` shows, unless the job writes its own progress. An empty text deletes it
    #[arg(long, value_name = "TEXT")]
    progress: Option<String>,
}

/// Parses a timeout for the request, in which 0 means none.
fn timeout_ms(text: &str) -> Result<u64, String> {
    match units::duration_ms(text) {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("expected more than zero, or none".to_owned()),
        parsed => parsed.map_err(|expected| format!("{expected}, or none")),
    }
}

/// Parses a number of tasks for the request, in which 0 means unlimited.
fn max_parallel(text: &str) -> Result<u32, &'static str> {
    if text == "any" {
        return Ok(0);
    }
    text.parse().ok().filter(|tasks| *tasks > 0).ok_or("expected 1 or more, or any; `job hold` pauses an array")
}

#[derive(Serialize)]
struct UpdatedJob {
    id: String,
    changed: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let changes = &self.changes;
        let jobs = self.jobs.into_selection(client).await?;
        jobs.run_each(global.output, |job| update(client, job, changes)).await
    }
}

async fn update(client: &Client, job: String, changes: &Changes) -> Result<Confirmation<UpdatedJob>, Failure> {
    let request = UpdateJobRequest {
        job: selector(&job),
        timeout_ms: changes.timeout,
        priority: changes.priority,
        cpu_millis: changes.cpu.map(|Cores(millis)| millis),
        memory_mb: changes.memory.map(|Size(mb)| mb),
        gpu: changes.gpu.map(Gpus::rounded_up),
        gpu_hundredths: changes.gpu.map_or(0, Gpus::hundredths),
        max_parallel: changes.max_parallel,
        progress: changes.progress.clone(),
    };

    let answer = send(client, request).await?;
    output::warn(&answer.warnings);

    let predicate = if answer.changed { "is updated" } else { "already has these values" };
    let updated = UpdatedJob { id: answer.id.clone(), changed: answer.changed };
    Ok(Confirmation::new(client, answer.id, predicate, updated).await)
}

/// Sends an update. A node of release 0.7.0 ignores the field `progress`, but rejects the RPC `UpdateProgress`, so that
/// the client asks another node.
async fn send(client: &Client, request: UpdateJobRequest) -> Result<UpdateJobResponse, Failure> {
    let Some(progress) = request.progress.clone() else { return client.write(&request).await };
    if is_only_progress(&request) {
        return client.write(&UpdateProgressRequest { job: request.job, progress }).await;
    }

    let answer = client.write(&request).await?;
    if !answer.knows_progress {
        return Err(Failure::other("the job is updated, but the node runs an older version that ignores --progress"));
    }
    Ok(answer)
}
