//! `store …`: the buckets and directories that keep the archive and the backups.

use std::{collections::BTreeMap, path::PathBuf, process};

use clap::Subcommand;
use hodei_api_types::clock;
use hodei_cli::{
    exit::{CommandFuture, CommandResult, Failure},
    output,
};
use hodei_object_store::{Setting, Store, StoreConfig};
use hodei_server::config::{Config, sources::Settings};

/// Test the bucket or directory of the archive and of backups.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node store check --config /etc/hodei/node.toml")]
pub enum Command {
    /// Test a store by writing, reading, listing and deleting an object
    Check(CheckArgs),
}

impl Command {
    pub fn run(self) -> CommandFuture<'static> {
        let Self::Check(args) = self;
        Box::pin(args.run())
    }
}

/// Test a store by writing, reading, listing and deleting an object. Run it on each node, as the node's user and with its credentials.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node store check --config /etc/hodei/node.toml\n  hodei-node store check s3://acme-logs/hodei --region eu-west-1"
)]
pub struct CheckArgs {
    /// s3://BUCKET/PREFIX or file:///DIRECTORY [default: the archive and the backup location of the configuration file]
    #[arg(value_name = "LOCATION")]
    to: Option<String>,
    #[command(flatten)]
    bucket: BucketArgs,
    /// Configuration file (TOML) with the locations and their settings
    #[arg(long, env = "HODEI_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

impl CheckArgs {
    async fn run(self) -> CommandResult {
        let mut places: Vec<StoreConfig> = match &self.config {
            Some(file) => Config::load(Settings::default(), Some(file))?.0.places().cloned().collect(),
            None => Vec::new(),
        };
        if let Some(to) = self.to {
            let configured =
                places.into_iter().find(|place| place.to.trim_end_matches('/') == to.trim_end_matches('/'));
            places = vec![StoreConfig { to, ..configured.unwrap_or_default() }];
        }
        if places.is_empty() {
            return Err(Failure::bad_input("give a location, or --config with a file that has [archive] or [backup]"));
        }

        for mut place in places {
            if place.to.starts_with("s3://") {
                place.settings.extend(self.bucket.settings());
            }
            let store = Store::open(&place).map_err(Failure::bad_input)?;
            let object = format!("{}-{}", clock::unix_seconds(), process::id());
            store.check(&object).await.map_err(|error| Failure::unreachable(error.to_string()))?;
            output::line(&format!("{}: wrote, read, listed and deleted an object", place.to))?;
        }
        Ok(0)
    }
}

/// Flags that override the settings of a bucket.
#[derive(Debug, clap::Args)]
pub struct BucketArgs {
    /// Region of the bucket [default: from the configuration file]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// URL of an S3 store other than AWS [default: from the configuration file]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
}

impl BucketArgs {
    pub fn settings(&self) -> BTreeMap<String, Setting> {
        let allow_http = self.endpoint.as_ref().map(|url| url.starts_with("http://").to_string());
        let given = [("region", &self.region), ("endpoint", &self.endpoint), ("allow_http", &allow_http)];
        given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Setting(value.clone()?)))).collect()
    }
}
