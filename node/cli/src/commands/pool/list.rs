//! `pool list`.

use hodei_api_types::pool::Pool;
use hodei_proto::v1::ListPoolsRequest;

use crate::{Global, exit::CommandResult, output};

/// List pools.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListPoolsRequest {}).await?;
        let pools: Vec<_> = answer.pools.iter().map(Pool::from).collect();
        let header = ["NAME", "PROVIDERS", "IMAGE", "MAX", "WARM", "PRICE?"];
        output::print_list(global.output, &pools, header, row, |pool| &pool.name)
    }
}

fn row(pool: &Pool) -> [String; 6] {
    [
        pool.name.clone(),
        pool.providers.join(","),
        pool.image.clone().unwrap_or_default(),
        pool.max.to_string(),
        pool.warm.to_string(),
        pool.price.map_or_default(|price| price.to_string()),
    ]
}
