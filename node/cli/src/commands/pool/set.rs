//! `pool set NAME --provider PROVIDER`.

use std::time::Duration;

use hodei_api_types::{
    jobfile::{Cores, Size},
    price,
};
use hodei_proto::v1::{Capacity, ListPoolsRequest, Pool, SetPoolRequest};
use hodei_providers::docker::NO_NEW_PRIVILEGES;
use hodei_state::price::PRICES_LEVEL;

use super::pull::Pull;
use crate::{
    Global,
    commands::{
        feature_level,
        job::submission::options::{Pair, cores, size},
    },
    exit::{CommandResult, Failure},
    output,
};

/// Create a pool or replace its settings. Workers that no longer match them finish their jobs and exit.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool set builders --provider docker --max 5\n  \
    hodei-node pool set arm --provider aws --architecture arm64 --fixed-size --cpu 8 --memory 15GiB")]
pub struct Args {
    /// The pool's name
    name: String,
    /// Providers that create the pool's workers, in order of preference
    #[arg(long = "provider", value_name = "NAME", value_delimiter = ',', required = true)]
    providers: Vec<String>,
    /// Worker image for jobs that specify none
    #[arg(long)]
    image: Option<String>,
    /// An image that jobs may use, with * as a wildcard; may be repeated; default: every image
    #[arg(long = "allow-image", value_name = "PATTERN")]
    allowed_images: Vec<String>,
    /// Cores of a worker, for jobs that specify none (default 2)
    #[arg(long, value_name = "CORES", value_parser = cores)]
    cpu: Option<Cores>,
    /// Memory of a worker, for jobs that specify none (default 4GiB)
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<Size>,
    /// GPUs of a worker
    #[arg(long, value_name = "N")]
    gpu: Option<u32>,
    /// Disk space of a worker (custom providers only)
    #[arg(long, value_name = "SIZE", value_parser = size)]
    storage: Option<Size>,
    /// Give every worker exactly --cpu, --memory, --gpu and --storage, and pack jobs into it
    #[arg(long, requires_all = ["cpu", "memory"])]
    fixed_size: bool,
    /// What a worker of this size costs per hour, without a currency. Jobs prefer cheaper pools
    #[arg(long, value_name = "AMOUNT", value_parser = hourly_price, allow_negative_numbers = true)]
    price: Option<f64>,
    /// Architecture of the workers, such as arm64 (custom providers only; default: the node's)
    #[arg(long, value_name = "NAME")]
    architecture: Option<String>,
    /// Timeout for a new worker to start (default 5m, plus up to a day in a custom provider's queue)
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse)]
    start_within: Option<Duration>,
    /// Run only the jobs of this team on the workers
    #[arg(long, value_name = "NAME")]
    team: Option<String>,
    /// Serve only jobs that name the pool, as with --pool. Use it for costly or short-lived workers
    #[arg(long)]
    on_request: bool,
    /// A label of the workers; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Pair>,
    /// Maximum number of workers
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
    /// How many idle workers to keep ready; Docker and Kubernetes need --image for them
    #[arg(long, value_name = "N", default_value_t = 0)]
    warm: u32,
    /// Idle time after which a worker is removed
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse, default_value = "60s")]
    idle: Duration,
    /// Replace a worker at this age, once its running jobs have ended
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse)]
    max_age: Option<Duration>,
    /// How many jobs a worker runs before it is removed; with 0 there is no limit, and jobs of one image share workers
    /// (with --fixed-size, the default is 0)
    #[arg(long, value_name = "N", default_value = "1", default_value_if("fixed_size", "true", None))]
    jobs_per_worker: Option<u32>,
    /// Number of concurrent jobs per worker (with --fixed-size, the default is one per core)
    #[arg(long, value_name = "N", default_value = "1", default_value_if("fixed_size", "true", None))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
    /// Prevent jobs from gaining privileges through sudo and other setuid programs (Docker only)
    #[arg(long)]
    no_new_privileges: bool,
    /// When to pull images (default: auto; an existing pool keeps its policy)
    #[arg(long, value_enum)]
    pull: Option<Pull>,
}

fn hourly_price(text: &str) -> Result<f64, &'static str> {
    let valid = text.parse().ok().and_then(price::from_decimal);
    valid.map(price::to_decimal).ok_or("expected a number such as 0.14: 0, or 0.000001 to 1,000,000,000")
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let name = self.name.clone();
        let on_request = self.on_request;
        let client = global.client()?;
        if self.price.is_some() {
            feature_level::require(&client, PRICES_LEVEL, "--price").await?;
        }

        let pull = Pull::choose(&client, &name, self.pull).await?;
        let providers = self.providers.clone();
        let response = client.write(&SetPoolRequest { pool: Some(self.into_pool(pull)) }).await?;
        output::warn(&response.warnings);
        pull.advise(&client, &providers).await;

        // Read the pool back, because a node of an earlier release ignores `on_request`.
        if on_request {
            let pools = client.read(&ListPoolsRequest {}).await?.pools;
            if pools.iter().any(|pool| pool.name == name && !pool.on_request) {
                return Err(Failure::other(format!(
                    "pool {name} is set, but serves all jobs: --on-request needs an upgrade of the cluster"
                )));
            }
        }
        output::print_done(global.output, &name, "is set")
    }

    fn into_pool(self, pull: Pull) -> Pool {
        let size = Capacity {
            slots: self.slots.unwrap_or(0),
            cpu_millis: self.cpu.map_or(0, |cores| cores.0),
            memory_mb: self.memory.map_or(0, |size| size.0),
            storage_mb: self.storage.map_or(0, |size| size.0),
            gpu: self.gpu.unwrap_or(0),
        };
        let mut labels = Pair::map(self.label);
        if self.no_new_privileges {
            labels.insert(NO_NEW_PRIVILEGES.to_owned(), "true".to_owned());
        }

        let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        Pool {
            name: self.name,
            providers: self.providers,
            image: self.image.unwrap_or_default(),
            allowed_images: self.allowed_images,
            size: Some(size),
            labels,
            max: self.max,
            warm: self.warm,
            idle_ms: ms(self.idle),
            jobs_per_worker: self.jobs_per_worker,
            pull: pull.policy().into(),
            auto_pull: pull == Pull::Auto,
            // Send at least 1 ms, because 0 selects the default.
            start_within_ms: self.start_within.map_or(0, |time| ms(time).max(1)),
            architecture: self.architecture.unwrap_or_default(),
            fixed_size: self.fixed_size,
            on_request: self.on_request,
            price: self.price,
            startup_ms: None,
            team: self.team.unwrap_or_default(),
            max_age_ms: self.max_age.map_or(0, |time| ms(time).max(1)),
        }
    }
}
