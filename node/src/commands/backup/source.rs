//! The options with which `restore` and `backup check` find and open a backup.

use std::{collections::BTreeMap, path::PathBuf};

use hodei_cli::exit::Failure;
use hodei_server::startup::restore::Source;
use hodei_store::{Place, Setting};

/// The location and the key of a backup.
#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// Backup location, or a single backup [default: from the configuration file]
    #[arg(value_name = "FROM")]
    from: Option<String>,
    /// File with the key that decrypts the backup
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
    /// Region of the bucket [default: from the configuration file]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// URL of an S3 store other than AWS [default: from the configuration file]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
}

impl SourceArgs {
    /// Finds the backup. `configured` is the place in the configuration file.
    pub async fn find(&self, configured: Option<&Place>) -> Result<Source, Failure> {
        let allow_http = self.endpoint.as_ref().map(|url| url.starts_with("http://").to_string());
        let given = [("region", &self.region), ("endpoint", &self.endpoint), ("allow_http", &allow_http)];
        let settings: BTreeMap<_, _> =
            given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Setting(value.clone()?)))).collect();
        Source::find(self.from.as_deref(), configured, settings).await
    }
}
