//! `worker list`.

use hodei_proto::v1::{GetAvailableWorkersRequest, Worker};

use super::show::WorkerList;
use crate::{
    Global,
    client::Client,
    commands::job::submission::options::Pair,
    exit::{CommandResult, Failure},
    output,
    pages::Pages,
};

const PAGE_WORKERS: u32 = 1_000;

/// List workers.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node worker list --output json\n  hodei-node worker list --label rack=3")]
pub struct Args {
    /// Only workers with this label; if repeated, all labels must match
    #[arg(long, value_name = "K=V")]
    label: Vec<Pair>,
    /// Also show workers that are gone
    #[arg(long)]
    all: bool,
    /// Also show the free GPUs and their model, and the columns that do not fit the terminal
    #[arg(long)]
    wide: bool,
    /// Accept an answer that may be out of date; works even if most nodes are down
    #[arg(long)]
    stale: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (mut workers, warnings) = read_workers(&global.client()?, self.all, self.stale).await?;
        workers.retain(|worker| has_labels(worker, &self.label));

        output::print(global.output, &WorkerList { workers, is_wide: self.wide })?;
        output::warn(&warnings);
        Ok(0)
    }
}

pub fn has_labels(worker: &Worker, labels: &[Pair]) -> bool {
    labels.iter().all(|label| label.is_in(&worker.labels))
}

/// Fetches the workers and the cluster's warnings about them. `all` includes workers that are gone.
pub async fn read_workers(client: &Client, all: bool, stale: bool) -> Result<(Vec<Worker>, Vec<String>), Failure> {
    let request = GetAvailableWorkersRequest { stale, all, limit: PAGE_WORKERS, ..Default::default() };
    let mut pages = Pages::new(client, request);
    let mut workers = Vec::new();
    let mut warnings = Vec::new();
    while let Some(page) = pages.next().await? {
        workers.extend(page.workers);
        warnings = page.warnings;
    }
    Ok((workers, warnings))
}
