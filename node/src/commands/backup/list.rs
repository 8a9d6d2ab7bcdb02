//! `backup list`.

use hodei_api_types::json;
use hodei_cli::{
    Global,
    exit::{CommandResult, Failure},
};
use hodei_proto::v1::ListBackupsRequest;

/// List the backups of the cluster, newest first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node backup list --output json")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        super::print(global.output, &backups(global).await?)
    }
}

/// The backups of the cluster, newest first.
pub async fn backups(global: &Global) -> Result<Vec<json::Backup>, Failure> {
    let answer = global.client()?.read(&ListBackupsRequest {}).await?;
    Ok(answer.backups.iter().map(json::Backup::from).collect())
}
