//! `user transfer FROM TO`.

use hodei_api_types::json::TransferredWork;
use hodei_proto::v1::TransferWorkRequest;

use crate::{Global, exit::CommandResult, output};

/// Transfer a user's jobs, schedules and templates to another user.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The new owner gets the schedules and templates, and may read and cancel the jobs and pipelines so far. Each schedule\npauses until its new owner resumes it.\n\nExample:\n  hodei-node user transfer bob ana"
)]
pub struct Args {
    /// The present owner's name or id; this user may be revoked
    from: String,
    /// The new owner's name or id
    to: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = TransferWorkRequest { from: self.from, to: self.to };
        let work = TransferredWork::from(&global.client()?.write(&message).await?);

        let TransferWorkRequest { from, to } = message;
        let mut lines = vec![format!("{to} has taken over the work of {from}")];
        lines.extend(work.schedules.iter().map(|name| format!("schedule {name}, paused until {to} resumes it")));
        lines.extend(work.templates.iter().map(|name| format!("template {name}")));
        output::print_value(global.output, &lines.join("\n"), &work, "")
    }
}
