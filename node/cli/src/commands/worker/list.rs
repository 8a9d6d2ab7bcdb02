//! `worker list`.

use hodei_proto::v1::GetAvailableWorkersRequest;

use super::show::WorkerList;
use crate::{Global, exit::CommandResult, output};

const PAGE_WORKERS: u32 = 1_000;

/// List workers.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node worker list --output json")]
pub struct Args {
    /// Also show workers that are gone
    #[arg(long)]
    all: bool,
    /// Allow a stale read from one node, without a quorum
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (Self { all, stale }, client) = (self, global.client()?);
        let mut message = GetAvailableWorkersRequest { stale, all, limit: PAGE_WORKERS, ..Default::default() };
        let mut workers = Vec::new();
        let warnings = loop {
            let page = client.read(&message).await?;
            workers.extend(page.workers);
            if page.next_page_token.is_empty() {
                break page.warnings;
            }
            message.page_token = page.next_page_token;
        };
        output::print(global.output, &WorkerList(workers))?;
        output::warn(&warnings);
        Ok(0)
    }
}
