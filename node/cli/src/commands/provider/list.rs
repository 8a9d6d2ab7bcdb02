//! `provider list`.

use hodei_api_types::json::Provider;
use hodei_proto::v1::ListProvidersRequest;

use crate::{Global, exit::CommandResult, output};

/// List providers.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node provider list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListProvidersRequest {}).await?;
        let providers: Vec<_> = answer.providers.iter().map(Provider::from).collect();
        let header = ["NAME", "KIND", "NODE", "STATE", "WORKERS", "TROUBLE"];
        output::print_list(global.output, &providers, header, row, |provider| &provider.name)
    }
}

fn row(provider: &Provider) -> [String; 6] {
    let error = provider.trouble.as_ref();
    [
        provider.name.clone(),
        provider.kind.clone(),
        provider.node_id.map_or_default(|node| node.to_string()),
        provider.state.to_owned(),
        provider.workers.to_string(),
        error.map_or_default(|error| format!("{}: {}", error.failure, error.message)),
    ]
}
