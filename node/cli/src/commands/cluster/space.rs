//! `cluster space`.

use hodei_proto::v1::ListHoldingsRequest;
use indicatif::HumanBytes;
use serde::Serialize;

use crate::{Global, exit::CommandResult, output};

/// Show who holds how much of the space for logs and files. KEPT is the part that only its owner or retention removes.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster space")]
pub struct Args {}

#[derive(Serialize)]
struct Holding {
    user: String,
    bytes: u64,
    kept_bytes: u64,
    over_share: bool,
    largest_jobs: Vec<JobHolding>,
}

#[derive(Serialize)]
struct JobHolding {
    id: String,
    name: String,
    bytes: u64,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let mut holdings = Vec::new();
        for held in global.client()?.read(&ListHoldingsRequest {}).await?.holdings {
            let jobs =
                held.largest_jobs.into_iter().map(|job| JobHolding { id: job.id, name: job.name, bytes: job.bytes });
            holdings.push(Holding {
                user: held.user,
                bytes: held.bytes,
                kept_bytes: held.kept_bytes,
                over_share: held.is_over_share,
                largest_jobs: jobs.collect(),
            });
        }

        output::print_list(global.output, &holdings, ["USER", "SIZE", "KEPT", "NEW FILES", "LARGEST JOBS"], row, |it| {
            &it.user
        })
    }
}

fn row(holding: &Holding) -> [String; 5] {
    let job = |job: &JobHolding| format!("{} {}", output::shown_label(&job.name, &job.id), HumanBytes(job.bytes));
    [
        holding.user.clone(),
        HumanBytes(holding.bytes).to_string(),
        HumanBytes(holding.kept_bytes).to_string(),
        if holding.over_share { "refused" } else { "accepted" }.to_owned(),
        holding.largest_jobs.iter().map(job).collect::<Vec<_>>().join(", "),
    ]
}
