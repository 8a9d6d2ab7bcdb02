//! `provider get NAME`.

use hodei_api_types::{
    json::{EngineCapabilities, ProviderAndWorkers},
    summary::size_text,
};
use hodei_proto::v1::GetProviderHealthRequest;
use serde::Serialize;

use crate::{
    Global,
    commands::worker::cores_text,
    exit::CommandResult,
    output::{self, LimitFlag, Output},
};

/// Show a provider with its capabilities, workers and errors.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node provider get docker")]
pub struct Args {
    /// The provider's name
    name: String,
    #[command(flatten)]
    limit: LimitFlag,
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
        lines.extend(
            provider.settings.iter().map(|(key, value)| output::field(12, "setting", &format!("{key}={value}"))),
        );
        lines.extend(capabilities_text(&self.capabilities).lines().map(str::to_owned));
        if let Some(error) = &provider.trouble {
            lines.push(output::field(12, "trouble", &format!("{}: {}", error.failure, error.message)));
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

fn capabilities_text(engine: &EngineCapabilities) -> String {
    let fields = [
        ("+cores", engine.cpu_millis.map(cores_text)),
        ("+memory", engine.memory_mb.map(size_text)),
        ("+gpus", engine.gpus.map(|count| count.to_string())),
        ("+arch", engine.architectures.as_ref().map(|names| names.join(", "))),
        ("+runtimes", engine.runtimes.as_ref().map(|names| names.join(", "))),
        ("+workers", engine.workers.map(|count| format!("at most {count}"))),
    ];
    output::fields(12, fields.map(|(name, value)| (name, value.unwrap_or_default())))
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let request = GetProviderHealthRequest { name: self.name, with_capabilities: true };
        let mut answer = global.client()?.read(&request).await?;
        let mut cutoff = self.limit.cutoff(global.output);
        answer.workers = cutoff.take(answer.workers);

        output::print(global.output, &ProviderAndWorkers::from(answer))?;
        cutoff.note("workers");
        Ok(0)
    }
}
