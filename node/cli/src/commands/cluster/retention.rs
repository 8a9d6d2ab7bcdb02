//! `cluster retention`.

use std::time::Duration;

use hodei_api_types::json;
use hodei_proto::v1::{SetRetentionRequest, StatusRequest};

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// Show or change how long ended jobs are kept, with their output and files.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster retention --age 30d --count 500000")]
pub struct Args {
    /// Remove a job this long after its end
    #[arg(long, value_name = "DURATION", value_parser = crate::duration)]
    age: Option<Duration>,
    /// Keep at most this many ended jobs; each task counts
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// If results fill the disks: refuse the files of the users who hold most, or remove their oldest results
    #[arg(long, value_name = "ACTION", value_parser = ["refuse", "remove"], conflicts_with_all = ["age", "count"])]
    when_full: Option<String>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let count = self.count;
        let age_ms = self.age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let retention = if age_ms.is_some() || count.is_some() || self.when_full.is_some() {
            client.write(&SetRetentionRequest { age_ms, count, when_full: self.when_full }).await?
        } else {
            let status = client.read(&StatusRequest::default()).await?;
            status.retention.ok_or_else(|| Failure::other("this node is too old to have settings for retention"))?
        };

        let age = output::span_text(retention.age_ms);
        let when_full = if retention.when_full == "refuse" { "they stay" } else { "the oldest are removed" };
        let text = format!(
            "ended jobs are kept for {age}, and at most {} of them\nif results fill the disks, {when_full}",
            retention.count
        );
        output::print_value(global.output, &text, json::Retention::from(&retention), &age)
    }
}
