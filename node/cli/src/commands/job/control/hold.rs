//! `job hold`.

use hodei_api_types::json::StartedJob;
use hodei_proto::v1::HoldJobRequest;

use super::confirmation::Confirmation;
use crate::{
    Global,
    client::Client,
    commands::job::{selection::Jobs, selector},
    exit::{CommandResult, Failure},
};

/// Hold pending jobs: they do not start until `job release`. A held array starts no further tasks.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node job hold nightly\n  hodei-node job release nightly")]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let jobs = self.jobs.into_selection(client).await?;
        jobs.run_each(global.output, |job| hold(client, job)).await
    }
}

async fn hold(client: &Client, job: String) -> Result<Confirmation<StartedJob>, Failure> {
    let message = HoldJobRequest { job: selector(&job) };
    let id = client.write(&message).await?.id;

    let predicate = format!("is held; `hodei-node job release {id}` starts it");
    Ok(Confirmation::new(client, id.clone(), &predicate, StartedJob { id, held: true }).await)
}
