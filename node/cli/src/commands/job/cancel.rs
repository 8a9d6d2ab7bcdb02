//! `job cancel`.

use hodei_objects::json::CancelledJob;
use hodei_proto::v1::{CancelJobRequest, CancelJobResponse};
use serde::Serialize;

use super::{selection::Jobs, selector};
use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output::Output,
};

/// Cancel jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job cancel last --reason 'wrong branch'\n  hodei-node job list --label team=ci --state pending -o quiet | hodei-node job cancel -"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Reason to record with the job
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
}

impl Output for CancelledJob {
    fn table(&self) -> String {
        match self.state {
            "Cancelled" => format!("job {} is cancelled", self.id),
            state => format!("job {} is being cancelled (now {state})", self.id),
        }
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
        let jobs = self.jobs.named(client).await?;
        let reason = &self.reason;
        let one = |job: String| async move { Ok(CancelledJob::from(&cancel(client, &job, reason).await?)) };
        jobs.each(global.output, one).await
    }
}

/// Requests the cancellation, which is committed when this returns.
///
/// # Errors
/// As for [`Client::write`]; or the job has already ended.
pub async fn cancel(client: &Client, job: &str, reason: &str) -> Result<CancelJobResponse, Failure> {
    let message = CancelJobRequest { job: selector(job), reason: reason.to_owned() };
    client.write(&message).await
}
