//! `schedule run`.

use std::time::{SystemTime, UNIX_EPOCH};

use hodei_api_types::json::Run;
use hodei_proto::v1::RunScheduleRequest;

use crate::{Global, exit::CommandResult, output};

/// Start a run now, regardless of the schedule. You own the run.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule run backup")]
pub struct Args {
    /// The schedule's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        // The time identifies the run, so retries of the request cannot start a second one.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let message = RunScheduleRequest { name: self.name, at_ms: i64::try_from(now).unwrap_or_default() };
        let answer = global.client()?.write(&message).await?;

        let run = Run::from(&answer.run.unwrap_or_default());
        let id = run.id.as_deref().unwrap_or_default();
        output::print_value(global.output, &format!("{} {id}", run.result), &run, id)
    }
}
