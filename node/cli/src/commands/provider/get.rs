//! `provider get NAME`.

use hodei_api_types::json::{ProviderAndWorkers, ProvisionedWorker};
use hodei_proto::v1::GetProviderHealthRequest;
use serde::Serialize;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// The maximum number of workers in a node's response.
const MAX_WORKERS: usize = 1_000;

/// Show a provider with its workers and errors.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node provider get docker")]
pub struct Args {
    /// The provider's name
    name: String,
}

impl Output for ProviderAndWorkers {
    fn table(&self) -> String {
        let provider = &self.provider;
        let mut lines = vec![
            format!("{:<12}{}", "name", provider.name),
            format!("{:<12}{}", "kind", provider.kind),
            format!("{:<12}{}", "state", provider.state),
        ];
        lines.extend(provider.node_id.map(|node| format!("{:<12}{node}", "node")));
        lines.extend(provider.settings.iter().map(|(key, value)| format!("{:<12}{key}={value}", "setting")));
        if let Some(error) = &provider.trouble {
            lines.push(format!("{:<12}{}: {}", "trouble", error.failure, error.message));
            lines.extend(
                error.next_try_at.as_ref().map(|at| format!("{:<12}{}", "next try", output::shown_time(Some(at)))),
            );
        }

        let shown = lines.join("\n");
        if self.made.is_empty() {
            return shown;
        }
        let workers = self.made.iter().map(|worker| {
            let failure: Vec<_> =
                [worker.failure.as_deref(), worker.message.as_deref()].into_iter().flatten().collect();
            let image = worker.image.clone().unwrap_or_default();
            [output::short(&worker.id), worker.pool.clone(), image, worker.phase.clone(), failure.join(": ")]
        });
        format!("{shown}\n\n{}", output::table(["WORKER", "POOL", "IMAGE", "PHASE", "WHY"], workers))
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.provider.name.clone()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&GetProviderHealthRequest { name: self.name.clone() }).await?;
        let provider = (&answer.provider.unwrap_or_default()).into();
        let made: Vec<_> = answer.workers.iter().map(ProvisionedWorker::from).collect();
        let shown = made.len();
        output::print(global.output, &ProviderAndWorkers { provider, made })?;
        if shown >= MAX_WORKERS {
            output::note(format_args!("hodei: only the newest {shown} workers are shown; there may be more"));
        }
        Ok(0)
    }
}
