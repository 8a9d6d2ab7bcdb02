//! `secret remove NAME`.

use hodei_api_types::json::RemovedSecret;
use hodei_proto::v1::RemoveSecretRequest;

use crate::{Global, exit::CommandResult, output};

/// Remove a secret. Pending jobs that use it fail; running jobs keep their copy.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node secret remove db/password")]
pub struct Args {
    /// The secret's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let answer = client.write(&RemoveSecretRequest { name: self.name.clone() }).await?;
        output::warn(&answer.warnings);
        let removed = RemovedSecret::new(self.name);
        output::print_value(global.output, &format!("secret {} is removed", removed.name), &removed, &removed.name)
    }
}
