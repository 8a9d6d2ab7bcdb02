//! `audit`: prints the audit logs of all nodes, page by page.

use std::collections::BTreeMap;

use hodei_api_types::json::{self, AuditLine};
use hodei_client::stdio;
use hodei_proto::v1::ReadAuditRequest;

use super::job::past_time;
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output::{self, Cutoff, Format},
    pages::Pages,
};

const PAGE_SIZE: u32 = 10_000;

/// Show who changed what and who was refused, from the audit logs of all nodes, oldest first.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "With --output json each line is one object. If a node does not answer, the lines of the others are printed, and the exit code is 69.\n\nExample:\n  hodei-node audit --since 7d --who ana\n  hodei-node audit --on db/password --since 2026-12-01T00:00:00Z --until 1d"
)]
pub struct Args {
    /// Only lines since this time: a duration ago (10m) or a date (RFC 3339)
    #[arg(long, value_name = "T", value_parser = past_time, default_value = "1d")]
    since: i64,
    /// Only lines before this time
    #[arg(long, value_name = "T", value_parser = past_time)]
    until: Option<i64>,
    /// Only lines about this object: a job (id, name, last digits, or `last`), or the name or id of anything else
    #[arg(long, value_name = "OBJECT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    on: Option<String>,
    /// Only lines of this user (name or id) or API key (id)
    #[arg(long, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    who: Option<String>,
    /// Show at most this many lines [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let mut cutoff = Cutoff::new(self.limit.map(|limit| limit as usize));
        let request = ReadAuditRequest {
            limit: cutoff.page_size(PAGE_SIZE),
            since_ms: self.since,
            // Raise a given time to at least 1, because the node reads 0 as "no upper bound".
            until_ms: self.until.map_or(0, |until| until.max(1)),
            on: self.on.unwrap_or_default(),
            who: self.who.unwrap_or_default(),
            ..ReadAuditRequest::default()
        };

        // Print page by page. `missing` collects a message for each node that did not answer, by node id.
        let mut pages = Pages::new(&client, request);
        let mut missing = BTreeMap::new();
        let mut removed_nodes = Vec::new();
        while cutoff.wants_more()
            && let Some(page) = pages.next().await?
        {
            let lines = cutoff.take(page.lines);
            let lines = lines.iter().map(|line| format!("{}\n", render(&line.into(), global.output)));
            let has_reader = stdio::text_to_reader(&lines.collect::<String>())?;
            if !has_reader {
                return Ok(0);
            }

            for silent in &page.silent_nodes {
                missing.entry(silent.node).or_insert_with(|| format!("node {}: {}", silent.node, silent.reason));
            }
            removed_nodes = page.removed_nodes;
        }

        cutoff.note("lines");
        for node in removed_nodes {
            output::note(format_args!(
                "hodei: node {node} was removed; its lines are only in audit/ of its data directory"
            ));
        }

        if missing.is_empty() {
            return Ok(0);
        }
        let missing: Vec<_> = missing.into_values().collect();
        Err(Failure::unreachable(format!(
            "the output is incomplete, because lines are missing from {}",
            missing.join("; ")
        )))
    }
}

fn render(line: &AuditLine, format: Format) -> String {
    match format {
        Format::Json => json::value(line).to_string(),
        Format::Quiet => output::printable(line.on.as_deref().unwrap_or("-")),
        Format::Table | Format::Csv => output::printable(&format_line(line)),
    }
}

/// Formats a line as `TIME  CALLER  OPERATION OBJECT: RESULT  (details)`.
fn format_line(line: &AuditLine) -> String {
    let short = |party: &str| party.split_once('/').map(|(role, id)| format!("{role}/{}", output::short(id)));
    let caller = line.name.clone().or_else(|| short(line.who.as_deref()?)).unwrap_or_else(|| "unknown".to_owned());
    let operation = line.did.split_once("Service/").map_or(line.did.as_str(), |(_, rpc)| rpc);
    let request: Vec<_> = [Some(operation), line.action.as_deref(), line.on.as_deref()].into_iter().flatten().collect();

    let details = [
        line.jobs.map(|jobs| format!("{jobs} jobs")),
        line.requests.map(|requests| format!("{requests} requests")),
        line.by.as_deref().map(|by| short(by).unwrap_or_else(|| by.to_owned())),
        line.from.as_ref().map(|from| format!("from {from}")),
        Some(format!("node {}", line.node)),
    ];
    let details: Vec<_> = details.into_iter().flatten().collect();

    let at = output::shown_time(line.at.as_ref());
    format!("{at:<24}  {caller:<14}  {}: {}  ({})", request.join(" "), line.result, details.join(", "))
}
