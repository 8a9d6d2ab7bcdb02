//! `backup now`.

use std::time::Duration;

use hodei_api_types::json;
use hodei_cli::{Global, exit::CommandResult};
use hodei_proto::v1::BackUpRequest;

/// A large backup takes a minute, and slow stores take longer.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Create a backup now, and wait until it is stored and verified.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node backup now")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        // Fail quickly if no node answers or backups are not configured.
        super::list::backups(global).await?;
        let answer = global.client()?.with_min_timeout(BACKUP_TIMEOUT).write_once(&BackUpRequest {}).await?;
        super::print(global.output, answer.backup.as_ref().map(json::Backup::from).as_slice())
    }
}
