//! `key list`.

use hodei_api_types::json::ApiKey;
use hodei_proto::v1::{self, ListKeysRequest};

use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output,
    pages::Pages,
};

/// List your API keys, without their secrets. Administrators see all.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node key list --output json")]
pub struct Args {}

/// All keys that the caller may see.
pub(super) async fn keys(client: &Client) -> Result<Vec<v1::ApiKey>, Failure> {
    Pages::new(client, ListKeysRequest::default()).all().await
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let keys = keys(&global.client()?).await?;
        let keys: Vec<_> = keys.iter().map(ApiKey::from).collect();
        let header = ["ID", "NAME", "SCOPE", "STATE", "OWNER", "EXPIRES"];
        output::print_list(global.output, &keys, header, row, |key| &key.id)
    }
}

fn row(key: &ApiKey) -> [String; 6] {
    [
        output::short(&key.id),
        key.name.clone(),
        key.scope.to_owned(),
        key.state.to_owned(),
        key.owner_name.clone().or(key.owner.clone()).unwrap_or_default(),
        output::shown_time(key.expires_at.as_ref()),
    ]
}
