//! `pool get NAME`.

use hodei_api_types::pool::Pool;
use hodei_proto::v1::ListPoolsRequest;
use serde::Serialize;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output::{self, Output},
};

/// Show a pool with its settings.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool get builders")]
pub struct Args {
    /// The pool's name
    name: String,
}

impl Output for Pool {
    fn table(&self) -> String {
        let or = |value: String, other: &str| if value.is_empty() { other.to_owned() } else { value };
        let number = |value: u64, unit: &str| if value == 0 { "default".to_owned() } else { format!("{value}{unit}") };
        let labels: Vec<_> = self.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let time = |ms: i64| output::span_text(u64::try_from(ms).unwrap_or_default());
        let jobs_per_worker =
            if self.jobs_per_worker == 0 { "any number".to_owned() } else { self.jobs_per_worker.to_string() };

        let lines = [
            ("name", self.name.clone()),
            ("providers", self.providers.join(", ")),
            ("image", or(self.image.clone().unwrap_or_default(), "none: containers are only for jobs that name one")),
            ("allowed", or(self.allowed_images.join(", "), "every image")),
            ("cpu", number(self.cpu_millis, " thousandths of a core")),
            ("memory", number(self.memory_mb, " MiB")),
            ("labels", or(labels.join(", "), "none")),
            ("workers", format!("at most {}, {} kept ready", self.max, self.warm)),
            ("idle", time(self.idle_ms).to_string()),
            ("jobs", format!("{} at once, {jobs_per_worker} in a worker's life", self.slots)),
            ("pull", self.pull.to_owned()),
        ];
        let if_set = [
            (self.gpu > 0).then(|| ("gpu", self.gpu.to_string())),
            (self.storage_mb > 0).then(|| ("storage", number(self.storage_mb, " MiB"))),
            self.fixed_size.then(|| ("size", "fixed: jobs share a worker".to_owned())),
            self.on_request.then(|| ("serves", "only jobs that name it".to_owned())),
            self.team.clone().map(|name| ("team", name)),
            self.architecture.clone().map(|name| ("arch", name)),
            (self.start_within_ms > 0).then(|| ("start", format!("within {}", time(self.start_within_ms)))),
            (self.max_age_ms > 0).then(|| ("max age", time(self.max_age_ms).to_string())),
            self.price.map(|price| ("price", format!("{price} per hour"))),
            self.startup_ms.filter(|_| output::is_terminal()).map(|ms| ("start-up", output::estimate_text(ms))),
        ];

        let lines = lines.into_iter().chain(if_set.into_iter().flatten());
        lines.map(|(name, value)| output::field(11, name, &value)).collect::<Vec<_>>().join("\n")
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.name.clone()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListPoolsRequest {}).await?;
        let pool = answer.pools.iter().find(|pool| pool.name == self.name);
        let pool = pool.ok_or_else(|| Failure::other(format!("no pool {}", self.name)))?;
        output::print(global.output, &Pool::from(pool))?;
        Ok(0)
    }
}
