//! `secret uses [NAME]`.

use hodei_api_types::json::SecretUse;
use hodei_proto::v1::ListSecretUsesRequest;

use crate::{Global, commands::job::status::show::worker_cell, exit::CommandResult, output};

/// List the attempts that were assigned with secrets, newest first, even if they could not start. The list outlasts the jobs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node secret uses db/password --limit 1000 --output json")]
pub struct Args {
    /// Only uses of this secret, even if it does not exist any more
    name: Option<String>,
    /// Show at most this many uses
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let name = self.name.unwrap_or_default();
        let mut message = ListSecretUsesRequest { name, limit: self.limit, page_token: String::new() };

        let mut uses = Vec::new();
        let has_more = loop {
            let page = client.read(&message).await?;
            message.limit = message.limit.saturating_sub(u32::try_from(page.uses.len()).unwrap_or(u32::MAX));
            uses.extend(page.uses.iter().map(SecretUse::from));
            if page.next_page_token.is_empty() || message.limit == 0 {
                break !page.next_page_token.is_empty();
            }
            message.page_token = page.next_page_token;
        };

        let header = ["TIME", "NAME", "VERSION", "JOB", "+JOB NAME?", "WORKER=HOST", "OWNER"];
        output::print_list(global.output, &uses, header, row, |used| &used.job_id)?;
        if has_more {
            output::note_more(uses.len(), "uses");
        }
        Ok(0)
    }
}

fn row(used: &SecretUse) -> [String; 7] {
    [
        output::shown_time(used.at.as_ref()),
        used.name.clone(),
        used.version.to_string(),
        format!("{}/{}", output::short(&used.job_id), used.attempt),
        used.job_name.clone().unwrap_or_default(),
        worker_cell(used.hostname.as_deref().unwrap_or_default(), &used.worker_id),
        used.owner_name.as_ref().unwrap_or(&used.owner).clone(),
    ]
}
