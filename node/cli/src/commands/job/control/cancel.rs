//! `job cancel`.

use hodei_api_types::json::CancelledJob;
use hodei_proto::v1::{CancelJobRequest, CancelJobResponse};

use super::confirmation::Confirmation;
use crate::{
    Global,
    client::Client,
    commands::{
        confirm,
        job::{
            selection::{Jobs, owners_to_confirm},
            selector,
        },
    },
    exit::{CommandResult, Failure},
};

/// Cancel jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A running job gets SIGTERM, and is killed after its --grace-period, which is 10s by default. It still returns its outputs.\n\nExample:\n  hodei-node job cancel last --reason 'wrong branch'\n  hodei-node job list --label team=ci --state pending -o quiet | hodei-node job cancel -"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Reason to record with the job
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        for (name, owner) in owners_to_confirm(client, &self.jobs.jobs).await {
            confirm::cancel(global, &format!("job {name}"), owner.as_ref()).await?;
        }

        let jobs = self.jobs.into_selection(client).await?;
        jobs.run_each(global.output, |job| cancel_and_confirm(client, job, &self.reason)).await
    }
}

async fn cancel_and_confirm(client: &Client, job: String, reason: &str) -> Result<Confirmation<CancelledJob>, Failure> {
    let cancelled = CancelledJob::from(&cancel(client, &job, reason).await?);
    let predicate = match cancelled.state {
        "Cancelled" => "is cancelled".to_owned(),
        state => format!("is being cancelled (now {state})"),
    };
    Ok(Confirmation::new(client, cancelled.id.clone(), &predicate, cancelled).await)
}

/// Requests the cancellation, which is committed when this returns.
///
/// # Errors
/// As for [`Client::write`]; or the job has already ended.
pub async fn cancel(client: &Client, job: &str, reason: &str) -> Result<CancelJobResponse, Failure> {
    let message = CancelJobRequest { job: selector(job), reason: reason.to_owned() };
    client.write(&message).await
}
