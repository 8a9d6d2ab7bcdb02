//! `job hold`.

use hodei_api_types::json::StartedJob;
use hodei_proto::v1::HoldJobRequest;
use serde::Serialize;

use super::{selection::Jobs, selector};
use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output::Output,
};

/// Hold pending jobs: they do not start until `job release`. A held array starts no further tasks.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node job hold nightly\n  hodei-node job release nightly")]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
}

impl Output for StartedJob {
    fn table(&self) -> String {
        let StartedJob { id, held } = self;
        if *held {
            format!("job {id} is held; `hodei-node job release {id}` starts it")
        } else {
            format!("job {id} is released")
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
        let jobs = self.jobs.into_selection(client).await?;
        jobs.run_each(global.output, |job| hold(client, job)).await
    }
}

async fn hold(client: &Client, job: String) -> Result<StartedJob, Failure> {
    let message = HoldJobRequest { job: selector(&job) };
    let answer = client.write(&message).await?;
    Ok(StartedJob { id: answer.id, held: true })
}
