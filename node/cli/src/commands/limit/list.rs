//! `limit list`.

use hodei_objects::json::Limit;
use hodei_proto::v1::ListLimitsRequest;

use crate::{Global, exit::CommandResult, output};

/// List the configured limits, and how many running jobs count against each.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node limit list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListLimitsRequest {}).await?;
        let limits: Vec<_> = answer.limits.iter().map(Limit::from).collect();
        output::print_list(global.output, &limits, ["NAME", "RUNNING", "MOST", "WEIGHT", "USER?"], row, |limit| {
            &limit.name
        })
    }
}

fn row(limit: &Limit) -> [String; 5] {
    let most = limit.running.map_or_else(|| "any".to_owned(), |most| most.to_string());
    let weight = limit.weight.map(|weight| weight.to_string()).unwrap_or_default();
    [limit.name.clone(), limit.now.to_string(), most, weight, limit.user_name.clone().unwrap_or_default()]
}
