//! `limit put`.

use hodei_objects::json::Limit;
use hodei_proto::v1::{PutLimitRequest, put_limit_request::Most};

use super::limit_help;
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// Create or update a limit. Running jobs are not affected. Omitted settings keep their values.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node limit put licences --running 3\n  hodei-node limit put queue:ci --running 20 --weight 3\n  hodei-node limit put team:web --weight 2"
)]
pub struct Args {
    #[arg(value_name = "NAME", help = limit_help!())]
    name: String,
    /// Maximum number of concurrent jobs, or `any`; with 0, no job starts
    #[arg(long, value_name = "N", value_parser = most)]
    running: Option<Most>,
    /// Fair-share weight of a queue, a team or a user (1 to 1,000; default 1)
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
}

fn most(text: &str) -> Result<Most, &'static str> {
    match text {
        "any" => Ok(Most::Unlimited(true)),
        number => number.parse().map(Most::Running).map_err(|_| "expected a number of jobs, or any"),
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = PutLimitRequest { name: self.name, most: self.running, weight: self.weight };
        let answer = global.client()?.write(&message).await?;
        let limit = answer.limit.ok_or_else(|| Failure::other("the limit was removed by a concurrent request"))?;
        let limit = Limit::from(&limit);
        let most = limit.running.map_or_else(|| "any number of".to_owned(), |most| most.to_string());
        let weight = limit.weight.map(|weight| format!(", weight {weight}")).unwrap_or_default();
        let text = format!("{}: {most} jobs at once{weight}; {} run now", limit.name, limit.now);
        output::print_value(global.output, &text, &limit, &limit.name)
    }
}
