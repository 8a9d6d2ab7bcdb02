//! `pool set NAME`.

use std::time::Duration;

use hodei_api_types::{
    jobfile::{Cores, Size},
    pool::default_packing,
    price,
};
use hodei_proto::v1::{ListPoolsRequest, Pool, SetPoolRequest};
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

/// Create a pool or change its settings. Omitted settings keep their values. Workers that no longer match finish their jobs and exit.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool set builders --provider docker --max 5\n  \
    hodei-node pool set arm --provider aws --architecture arm64 --fixed-size --cpu 8 --memory 15GiB\n  \
    hodei-node pool set builders --max 2 --no-team")]
pub struct Args {
    /// The pool's name
    name: String,
    /// Providers that create the pool's workers, in order of preference; required for a new pool
    #[arg(long = "provider", value_name = "NAME", value_delimiter = ',')]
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
    #[arg(long)]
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
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    team: Option<String>,
    /// Serve only jobs that name the pool, as with --pool. Use it for costly or short-lived workers
    #[arg(long)]
    on_request: bool,
    /// A label of the workers; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Pair>,
    /// Maximum number of workers (default 10)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max: Option<u32>,
    /// How many idle workers to keep ready; Docker and Kubernetes need --image for them
    #[arg(long, value_name = "N")]
    warm: Option<u32>,
    /// Idle time after which a worker is removed (default 60s)
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse)]
    idle: Option<Duration>,
    /// Replace a worker at this age, once its running jobs have ended
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse)]
    max_age: Option<Duration>,
    /// How many jobs a worker runs before it is removed; with 0 there is no limit, and jobs of one image share workers
    /// (default 1, or 0 with --fixed-size)
    #[arg(long, value_name = "N")]
    jobs_per_worker: Option<u32>,
    /// Number of concurrent jobs per worker (default 1, or one per core with --fixed-size)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
    /// Prevent jobs from gaining privileges through sudo and other setuid programs (Docker only)
    #[arg(long)]
    no_new_privileges: bool,
    /// When to pull images (default: auto)
    #[arg(long, value_enum)]
    pull: Option<Pull>,
    #[command(flatten)]
    resets: Resets,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Reset a setting")]
struct Resets {
    /// Serve only jobs that specify an image
    #[arg(long, conflicts_with = "image")]
    no_image: bool,
    /// Allow every image
    #[arg(long, conflicts_with = "allowed_images")]
    no_allow_image: bool,
    /// Let the provider choose the disk space
    #[arg(long, conflicts_with = "storage")]
    no_storage: bool,
    /// Size each worker for its job
    #[arg(long, conflicts_with = "fixed_size")]
    no_fixed_size: bool,
    /// Remove the price
    #[arg(long, conflicts_with = "price")]
    no_price: bool,
    /// Use the node's architecture
    #[arg(long, conflicts_with = "architecture")]
    no_architecture: bool,
    /// Use the default timeout for a worker's start
    #[arg(long, conflicts_with = "start_within")]
    no_start_within: bool,
    /// Run the jobs of all users
    #[arg(long, conflicts_with = "team")]
    no_team: bool,
    /// Also serve jobs that do not name the pool
    #[arg(long, conflicts_with = "on_request")]
    no_on_request: bool,
    /// Remove this label; may be repeated
    #[arg(long, value_name = "KEY")]
    no_label: Vec<String>,
    /// Keep workers of any age
    #[arg(long, conflicts_with = "max_age")]
    no_max_age: bool,
    /// Let jobs gain privileges again
    #[arg(long, conflicts_with = "no_new_privileges")]
    new_privileges: bool,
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

        let existing = client.read(&ListPoolsRequest {}).await?.pools.into_iter().find(|pool| pool.name == name);
        if existing.is_none() && self.providers.is_empty() {
            return Err(
                Failure::bad_input(format!("no pool {name}; a new pool needs --provider")).with_field("--provider")
            );
        }

        let pull = Pull::choose(&client, existing.as_ref(), self.pull).await?;
        let pool = self.apply(existing.unwrap_or_default(), pull);
        let providers = pool.providers.clone();
        let response = client.write(&SetPoolRequest { pool: Some(pool) }).await?;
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

    /// Changes the settings that the flags name. The node replaces each empty setting by its default.
    fn apply(self, old: Pool, pull: Pull) -> Pool {
        let resets = self.resets;
        let mut labels = old.labels;
        labels.retain(|key, _| !(resets.no_label.contains(key) || (resets.new_privileges && key == NO_NEW_PRIVILEGES)));
        labels.extend(Pair::map(self.label));
        labels.extend(self.no_new_privileges.then(|| (NO_NEW_PRIVILEGES.to_owned(), "true".to_owned())));

        // `--fixed-size` packs jobs by the new size, unless the pool has other values than its defaults.
        let mut size = old.size.unwrap_or_default();
        let (default_slots, default_jobs) = default_packing(old.fixed_size, size.cpu_millis);
        let resets_slots = self.fixed_size && size.slots == default_slots;
        let resets_jobs = self.fixed_size && old.jobs_per_worker == Some(default_jobs);

        size.slots = choose(self.slots, resets_slots, size.slots);
        size.cpu_millis = self.cpu.map_or(size.cpu_millis, |cores| cores.0);
        size.memory_mb = self.memory.map_or(size.memory_mb, |size| size.0);
        size.storage_mb = choose(self.storage.map(|size| size.0), resets.no_storage, size.storage_mb);
        size.gpu = self.gpu.unwrap_or(size.gpu);

        // Send at least 1 ms, because 0 selects the default.
        let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX).max(1);
        let list = |given: Vec<String>| (!given.is_empty()).then_some(given);
        Pool {
            name: self.name,
            providers: list(self.providers).unwrap_or(old.providers),
            image: choose(self.image, resets.no_image, old.image),
            allowed_images: choose(list(self.allowed_images), resets.no_allow_image, old.allowed_images),
            size: Some(size),
            labels,
            max: self.max.unwrap_or(old.max),
            warm: self.warm.unwrap_or(old.warm),
            idle_ms: self.idle.map_or(old.idle_ms, |time| if time.is_zero() { 0 } else { ms(time) }),
            jobs_per_worker: choose(self.jobs_per_worker.map(Some), resets_jobs, old.jobs_per_worker),
            pull: pull.policy().into(),
            auto_pull: pull == Pull::Auto,
            start_within_ms: choose(self.start_within.map(ms), resets.no_start_within, old.start_within_ms),
            architecture: choose(self.architecture, resets.no_architecture, old.architecture),
            fixed_size: self.fixed_size || (old.fixed_size && !resets.no_fixed_size),
            on_request: self.on_request || (old.on_request && !resets.no_on_request),
            price: choose(self.price.map(Some), resets.no_price, old.price),
            startup_ms: None,
            team: choose(self.team, resets.no_team, old.team),
            max_age_ms: choose(self.max_age.map(ms), resets.no_max_age, old.max_age_ms),
        }
    }
}

/// The value that was given. Without one, the empty value if the setting is reset, or else the old value.
fn choose<T: Default>(given: Option<T>, is_reset: bool, old: T) -> T {
    given.unwrap_or(if is_reset { T::default() } else { old })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use hodei_api_types::pool::put_command;

    use super::*;

    const ALL: &str = "--provider a,b --image i --allow-image i --cpu 8 --memory 1G --gpu 1 --storage 9G --fixed-size \
        --price 2 --architecture arm64 --start-within 1h --team web --on-request --label x=1 --label y=2 --max 5 --warm 1 \
        --idle 5s --max-age 1d --jobs-per-worker 3 --slots 2 --no-new-privileges";

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    /// The pool after these commands, with the defaults that a node fills in.
    fn set(commands: &[&str]) -> Pool {
        commands.iter().fold(Pool::default(), |old, flags| {
            let words = ["set", "p"].into_iter().chain(flags.split_whitespace());
            let mut pool = Line::parse_from(words).args.apply(old, Pull::Auto);

            let stored = put_command(pool.clone());
            pool.size.get_or_insert_default().slots = stored.size.slots;
            Pool { jobs_per_worker: Some(stored.jobs_per_worker), ..pool }
        })
    }

    #[test]
    fn only_the_named_settings_change() {
        let changed = ALL.replace("--max 5", "--max 2").replace("y=2", "y=3");
        assert_eq!(set(&[ALL, "--max 2 --label y=3"]), set(&[&changed]));
    }

    #[test]
    fn each_setting_can_be_reset() {
        let resets = "--no-image --no-allow-image --no-storage --no-fixed-size --no-price --no-architecture --no-team \
            --no-start-within --no-on-request --no-label x --no-max-age --new-privileges --gpu 0 --warm 0";
        let rest = "--provider a,b --cpu 8 --memory 1G --label y=2 --max 5 --idle 5s --jobs-per-worker 3 --slots 2";
        assert_eq!(set(&[ALL, resets]), set(&[rest]));
    }

    #[test]
    fn a_fixed_size_packs_jobs_unless_the_pool_says_how() {
        let packing = |first| {
            let pool = set(&[first, "--fixed-size --cpu 8 --memory 1G"]);
            (pool.size.unwrap().slots, pool.jobs_per_worker.unwrap())
        };

        assert_eq!([packing(""), packing("--fixed-size --cpu 4 --memory 1G")], [(8, 0), (8, 0)]);
        assert_eq!(packing("--slots 2 --jobs-per-worker 5"), (2, 5));
    }
}
