//! `limit list`.

use hodei_api_types::{jobfile::units::DurationText, json::Limit};
use hodei_proto::v1::{self, ListLimitsRequest};
use hodei_state::limit::EACH_USER;

use crate::{Global, exit::CommandResult, output};

/// List the configured limits, and how many running jobs count against each. user:* shows its busiest user.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node limit list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListLimitsRequest {}).await?;
        let limits: Vec<_> = answer.limits.iter().map(Limit::from).collect();

        let header = [
            "NAME",
            "RUNNING",
            "MOST",
            "WEIGHT",
            "USER?",
            "CPU?",
            "MEMORY?",
            "GPUS?",
            "+DEFAULT TIMEOUT?",
            "+MAX TIMEOUT?",
        ];
        let names: Vec<_> = limits.iter().map(|limit| limit.name.as_str()).collect();
        output::print_value(
            global.output,
            &output::table(header, answer.limits.iter().map(row)),
            &limits,
            &names.join("\n"),
        )
    }
}

fn row(limit: &v1::Limit) -> [String; 10] {
    let max = limit.running.map_or_else(|| "any".to_owned(), |max| max.to_string());
    let weight = limit.weight.map(|weight| weight.to_string()).unwrap_or_default();
    let [cpu, memory, gpus] = super::resources(limit);
    let [default_timeout, max_timeout] = [limit.default_timeout_ms, limit.max_timeout_ms]
        .map(|timeout_ms| timeout_ms.map(|ms| DurationText(ms).to_string()).unwrap_or_default());
    let user = if limit.name == EACH_USER { "(each)" } else { &limit.user_name };
    [
        limit.name.clone(),
        limit.now.to_string(),
        max,
        weight,
        user.to_owned(),
        cpu,
        memory,
        gpus,
        default_timeout,
        max_timeout,
    ]
}
