//! `job priority`, a hidden alias of `job update --priority`.

use hodei_proto::v1::SetPriorityRequest;

use crate::{
    Global,
    commands::job::{job_help, selector},
    exit::CommandResult,
    output,
};

/// Change the priority of an unfinished job. A running job keeps its worker.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node job priority nightly 10")]
pub struct Args {
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
    /// Jobs with a higher priority start first
    #[arg(allow_hyphen_values = true)]
    priority: i32,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let request = SetPriorityRequest { job: selector(&self.job), priority: self.priority };
        let answer = global.client()?.write(&request).await?;

        let outcome = if answer.changed { "has the new priority" } else { "had this priority already" };
        output::print_done(global.output, &answer.id, outcome)
    }
}
