//! `backup check`.

use std::path::PathBuf;

use hodei_cli::{
    Signals,
    exit::{CommandResult, Failure},
    output,
};
use hodei_server::config::{Config, sources::Settings};

use super::source::SourceArgs;
use crate::commands::restore::summary;

/// Decrypt and verify a whole backup, as `restore` would. Changes nothing.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node backup check --key operator.key --config /etc/hodei/node.toml\n  hodei-node backup check --key operator.key s3://acme-backup/hodei"
)]
pub struct Args {
    #[command(flatten)]
    source: SourceArgs,
    /// Configuration file (TOML) with the backup location and its settings
    #[arg(long, env = "HODEI_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

impl Args {
    pub async fn run(self) -> CommandResult {
        let place = match &self.config {
            Some(file) => Config::load(Settings::default(), Some(file))?.0.backup.map(|backup| backup.place),
            None => None,
        };
        let source = self.source.find(place.as_ref()).await?;
        let directory = tempfile::tempdir()
            .map_err(|error| Failure::other(format!("cannot create a temporary directory: {error}")))?;

        // Catch signals, so that the temporary directory with the decrypted state is still deleted.
        let mut signals = Signals::listen()?;
        let opened = tokio::select! {
            opened = source.open(&self.source.key, directory.path()) => opened?,
            _ = signals.next() => return Err(Failure::other("interrupted")),
        };

        output::line(&format!("{source} is intact\n{}", summary(&opened)))?;
        Ok(0)
    }
}
