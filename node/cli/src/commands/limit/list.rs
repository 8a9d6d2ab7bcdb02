//! `limit list`.

use hodei_api_types::{jobfile::units::DurationText, json::Limit};
use hodei_proto::v1::{self, ListLimitsRequest};
use hodei_state::limit::{EACH_USER, Measure};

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
            "BORROWED?",
            "+DEFAULT TIMEOUT?",
            "+MAX TIMEOUT?",
            "MAX PRIORITY?",
            "MAX GRACE PERIOD?",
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

fn row(limit: &v1::Limit) -> [String; 13] {
    let max = limit.running.map_or_else(|| "any".to_owned(), |max| max.to_string());
    let weight = limit.weight.map_or_default(|weight| weight.to_string());
    let [cpu, memory, gpus] = super::resources(limit);
    let [default_timeout, max_timeout, max_grace_period] =
        [limit.default_timeout_ms, limit.max_timeout_ms, limit.max_grace_period_ms]
            .map(|time_ms| time_ms.map_or_default(|ms| DurationText(ms).to_string()));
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
        borrowed_text(limit),
        default_timeout,
        max_timeout,
        limit.max_priority.map_or_default(|max| max.to_string()),
        max_grace_period,
    ]
}

/// What fillers have borrowed of the resources that have a quota. Empty for a limit that lends nothing and may not.
fn borrowed_text(limit: &v1::Limit) -> String {
    let resources = [
        (Measure::Cpu, limit.cpu_millis_borrowed, limit.cpu_millis),
        (Measure::Memory, limit.memory_mb_borrowed, limit.memory_mb),
        (Measure::Gpus, limit.gpus_borrowed, limit.gpus),
    ];
    // A user's limit without quotas may borrow beyond those of `user:*`, so it shows all resources.
    let has_quotas = resources.iter().any(|(.., quota)| quota.is_some());
    let shown = resources.iter().filter(|(_, amount, quota)| *amount > 0 && (quota.is_some() || !has_quotas));
    let amounts: Vec<_> = shown.map(|(measure, amount, _)| measure.format(*amount)).collect();

    if amounts.is_empty() && limit.borrow == Some(true) { "nothing".to_owned() } else { amounts.join(", ") }
}
