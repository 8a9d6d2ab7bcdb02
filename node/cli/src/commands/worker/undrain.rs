//! `worker undrain`.

use std::collections::BTreeMap;

use hodei_proto::v1::{UndrainGpus, UndrainWorker, Worker, update_worker_status_request::Wish};
use hodei_state::gpus::GPUS_LEVEL;

use super::{gpus, selection::Selection};
use crate::{
    Global,
    commands::feature_level,
    exit::{CommandResult, Failure},
    output,
};

/// Resume assigning jobs to workers that were drained or set aside, and cancel their planned drains. If a
/// worker was drained after its drain was planned, end only that repair.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node worker undrain build-7 build-8\n  hodei-node worker undrain gpu7 --gpu 2"
)]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Undrain only this GPU: its index, its PCI address or the beginning of its UUID; may be repeated
    #[arg(long, value_name = "GPU", value_delimiter = ',', value_parser = gpus::parse_name)]
    gpu: Vec<String>,
    /// Undrain only those of the workers whose drain has this reason
    #[arg(long, value_name = "TEXT", conflicts_with = "gpu")]
    reason: Option<String>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let wish = if self.gpu.is_empty() {
            Wish::Undrain(UndrainWorker {})
        } else {
            feature_level::require(&client, GPUS_LEVEL, "--gpu").await?;
            Wish::UndrainGpus(UndrainGpus { gpus: self.gpu })
        };

        let mut selected = self.selection.find(&client).await?;
        if let Some(reason) = &self.reason {
            selected.retain(|worker| worker.drain_reason == *reason);
            if selected.is_empty() {
                return Err(Failure::other(format!("none of these workers is drained for the reason {reason:?}")));
            }
        }

        let workers = self.selection.apply(&client, &wish, &selected).await?;
        if matches!(wish, Wish::Undrain(_)) {
            note_mixed_reasons(&selected);
        }
        self.selection.print(global.output, workers)
    }
}

/// Shows it if one command has ended unrelated drains, such as a rack's maintenance and a worker's repair.
fn note_mixed_reasons(undrained: &[Worker]) {
    let mut hosts_by_reason = BTreeMap::<_, Vec<_>>::new();
    for worker in undrained.iter().filter(|worker| worker.drain.is_some() || worker.drains_at_ms != 0) {
        hosts_by_reason.entry(&worker.drain_reason).or_default().push(worker.hostname.as_str());
    }

    if hosts_by_reason.len() > 1 {
        for (reason, hosts) in hosts_by_reason.iter().filter(|(reason, _)| !reason.is_empty()) {
            output::note(format_args!("hodei: was drained for {reason:?}: {}", hosts.join(", ")));
        }
    }
}
