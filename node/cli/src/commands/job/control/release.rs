//! `job release`.

use hodei_api_types::json::StartedJob;
use hodei_proto::v1::{StartJobRequest, StartRestoredRequest};
use uuid::Uuid;

use super::confirmation::Confirmation;
use crate::{
    Global,
    client::Client,
    commands::job::{job_help, selection::Jobs, selector},
    exit::{CommandResult, Failure},
    output,
};

/// Release held jobs to the end of the queue.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job submit --hold --name deploy -- /srv/deploy.sh\n  hodei-node job release deploy"
)]
pub struct Args {
    #[arg(
        value_name = "ID",
        required_unless_present = "restored",
        conflicts_with = "restored",
        help = concat!(job_help!(), "; may be repeated. `-` reads ids from stdin, one per line")
    )]
    jobs: Vec<String>,
    /// Only this task of an array, by its number
    #[arg(long, value_name = "N", conflicts_with = "restored")]
    task: Option<u32>,
    /// All jobs that are held because the cluster was restored from a backup
    #[arg(long)]
    restored: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        if self.restored {
            return release_restored(client).await;
        }

        let jobs = Jobs { jobs: self.jobs, task: self.task }.into_selection(client).await?;
        jobs.run_each(global.output, |job| release(client, job)).await
    }
}

/// Releases all jobs that have been held since a restore. Each request releases one batch.
async fn release_restored(client: &Client) -> CommandResult {
    let mut released = 0;
    loop {
        let answer = client.write(&StartRestoredRequest {}).await?;
        released += answer.started;
        if answer.left == 0 {
            output::note(format_args!("{released} jobs are released"));
            return Ok(0);
        }
        output::note(format_args!("{released} jobs are released, {} are left", answer.left));
    }
}

async fn release(client: &Client, job: String) -> Result<Confirmation<StartedJob>, Failure> {
    let id = Uuid::now_v7().to_string();
    let message = StartJobRequest { id, job: selector(&job), ..StartJobRequest::default() };
    let id = client.write(&message).await?.id;
    Ok(Confirmation::new(client, id.clone(), "is released", StartedJob { id, held: false }).await)
}
