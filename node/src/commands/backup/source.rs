//! The options with which `restore` and `backup check` find and open a backup.

use std::path::PathBuf;

use hodei_cli::exit::Failure;
use hodei_object_store::StoreConfig;
use hodei_server::startup::restore::Source;

use crate::commands::store::BucketArgs;

/// The location and the key of a backup.
#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// Backup location, or a single backup [default: from the configuration file]
    #[arg(value_name = "FROM")]
    from: Option<String>,
    /// File with the key that decrypts the backup
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
    #[command(flatten)]
    bucket: BucketArgs,
}

impl SourceArgs {
    /// Finds the backup. `configured` is the backup location in the configuration file.
    pub async fn find(&self, configured: Option<&StoreConfig>) -> Result<Source, Failure> {
        Source::find(self.from.as_deref(), configured, self.bucket.settings()).await
    }
}
