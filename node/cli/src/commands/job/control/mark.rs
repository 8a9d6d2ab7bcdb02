//! `job mark`.

use hodei_api_types::json;
use hodei_proto::v1::{CompleteJobRequest, FailJobRequest, JobState};
use serde::Serialize;

use super::confirmation::Confirmation;
use crate::{
    Global,
    client::Client,
    commands::{
        confirm,
        job::{
            job_help,
            selection::{Jobs, owners_to_confirm},
            selector,
        },
    },
    exit::{CommandResult, Failure},
};

/// End held or waiting jobs without running them, for example to approve or reject a step of a pipeline.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("result").required(true),
    after_help = "A job can be marked once its dependencies have ended. Arrays, tasks and jobs on several machines cannot be marked.\n\nExample:\n  hodei-node job mark approval --succeeded --reason approved\n  hodei-node job mark approval --failed --reason 'not on a Friday'"
)]
pub struct Args {
    #[arg(
        value_name = "ID",
        required = true,
        help = concat!(job_help!(), "; may be repeated. `-` reads ids from stdin, one per line")
    )]
    jobs: Vec<String>,
    /// The job succeeds, and its dependents start. Refused if it has required outputs
    #[arg(long, group = "result")]
    succeeded: bool,
    /// The job fails without a retry, and its failure handlers start
    #[arg(long, group = "result")]
    failed: bool,
    /// Reason to record with the job
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
}

#[derive(Serialize)]
struct MarkedJob {
    id: String,
    state: &'static str,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        for (name, owner) in owners_to_confirm(client, &self.jobs).await {
            confirm::mark(global, &format!("job {name}"), owner.as_ref()).await?;
        }

        let jobs = Jobs { jobs: self.jobs.clone(), task: None }.into_selection(client).await?;
        jobs.run_each(global.output, |job| self.mark(client, job)).await
    }

    async fn mark(&self, client: &Client, job: String) -> Result<Confirmation<MarkedJob>, Failure> {
        let job = selector(&job);
        let reason = self.reason.clone();
        let (answer, state) = if self.succeeded {
            (client.write(&CompleteJobRequest { job, reason }).await?, JobState::Succeeded)
        } else {
            (client.write(&FailJobRequest { job, reason }).await?, JobState::Failed)
        };

        let state = json::state(state);
        let predicate = format!("is marked as {}", state.to_lowercase());
        Ok(Confirmation::new(client, answer.id.clone(), &predicate, MarkedJob { id: answer.id, state }).await)
    }
}
