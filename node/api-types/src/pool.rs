//! Pools in all their forms: the input of the HTTP API, the JSON output, the gRPC messages and the rows of the
//! core. A new field of a pool is added here, in `provider.proto`, in the core's `provider.rs` and in the commands
//! `pool set` and `pool get`.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{
    architecture_name,
    command::PutPool,
    price::Price,
    provider::{self, PoolFields},
    registry::Capacity,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{price, text::text};

/// The default of a pool's maximum number of workers.
const DEFAULT_MAX_WORKERS: u32 = 10;
const DEFAULT_IDLE_TIMEOUT_MS: u64 = 60_000;

/// A pool: the size, image and number of the workers that the cluster provisions.
#[derive(Debug, Serialize, ToSchema)]
pub struct Pool {
    /// The pool's name.
    pub name: String,
    /// The providers that provision its workers.
    pub providers: Vec<String>,
    /// The default image, for jobs that do not specify one.
    pub image: Option<String>,
    /// The images that jobs may request; empty: any image.
    pub allowed_images: Vec<String>,
    /// How many jobs a worker runs at once.
    pub slots: u32,
    /// Thousandths of a core, for jobs that request no CPU; 0: the default.
    pub cpu_millis: u64,
    /// Memory in MiB, for jobs that request no memory; 0: the default.
    pub memory_mb: u64,
    /// Labels of the workers.
    pub labels: BTreeMap<String, String>,
    /// The maximum number of workers.
    pub max: u32,
    /// How many workers are kept ready.
    pub warm: u32,
    /// How long a worker may be idle, in milliseconds.
    pub idle_ms: i64,
    /// How many jobs a worker runs before it is deleted; 0: no limit.
    pub jobs_per_worker: u32,
    /// When images are pulled: `auto`, `missing`, `always` or `never`.
    pub pull: &'static str,
    /// GPUs of a worker.
    pub gpu: u32,
    /// Disk space of a worker in MiB; 0: the provider decides.
    pub storage_mb: u64,
    /// The architecture of the workers; null: the node's.
    pub architecture: Option<String>,
    /// Whether every worker has exactly this size, and jobs share it.
    pub fixed_size: bool,
    /// How long a worker may take to start, in milliseconds; 0: a day while it is queued, then five minutes.
    pub start_within_ms: i64,
    /// The team whose jobs its workers run; null: all jobs.
    pub team: Option<String>,
    /// The age at which a worker drains and is replaced, in milliseconds; 0: none.
    pub max_age_ms: i64,
    /// Whether the pool runs only jobs that request it by name.
    pub on_request: bool,
    /// What a worker of the pool's size costs per hour; null: no price.
    pub price: Option<f64>,
    /// The median time from order to enrollment of the last ten workers, in milliseconds; null: none has enrolled.
    pub startup_ms: Option<u64>,
}

/// The settings of a new or updated pool.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPool {
    /// The providers that provision its workers.
    providers: Vec<String>,
    /// The default image, for jobs that do not specify one.
    image: Option<String>,
    /// The images that jobs may request, with `*` as a wildcard; empty: any image.
    #[serde(default)]
    allowed_images: Vec<String>,
    /// How many jobs a worker runs at once; 1 by default, or one per core with `fixed_size`.
    slots: Option<u32>,
    /// Thousandths of a core, for jobs that request no CPU; 0: the default.
    #[serde(default)]
    cpu_millis: u64,
    /// Memory in MiB, for jobs that request no memory; 0: the default.
    #[serde(default)]
    memory_mb: u64,
    /// Labels of the workers.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// The maximum number of workers; 0: the default of 10.
    #[serde(default)]
    max: u32,
    /// How many workers are kept ready.
    #[serde(default)]
    warm: u32,
    /// How long a worker may be idle, in milliseconds; 0: a minute.
    #[serde(default)]
    idle_ms: i64,
    /// How many jobs a worker runs before it is deleted; 0: no limit. The default is 1, or 0 with `fixed_size`.
    jobs_per_worker: Option<u32>,
    /// When images are pulled; `missing` by default.
    pull: Option<Pull>,
    /// GPUs of a worker.
    #[serde(default)]
    gpu: u32,
    /// Disk space of a worker in MiB; 0: the provider decides.
    #[serde(default)]
    storage_mb: u64,
    /// The architecture of the workers of custom providers, such as `arm64`; the node's by default.
    architecture: Option<String>,
    /// Whether every worker has exactly this size, and jobs share it. Needs `cpu_millis` and `memory_mb`.
    #[serde(default)]
    fixed_size: bool,
    /// How long a worker may take to start, in milliseconds; 0: a day while it is queued, then five minutes.
    #[serde(default)]
    start_within_ms: i64,
    /// The team whose jobs its workers run; all jobs by default.
    team: Option<String>,
    /// The age at which a worker drains and is replaced, in milliseconds; 0: none.
    #[serde(default)]
    max_age_ms: i64,
    /// Whether the pool runs only jobs that request it by name.
    #[serde(default)]
    on_request: bool,
    /// What a worker of the pool's size costs per hour, without a currency. Jobs prefer cheaper pools.
    price: Option<f64>,
}

/// When images are pulled.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Pull {
    /// As `missing`, but Docker pulls `:latest` again before each worker.
    Auto,
    /// If the engine does not have the image.
    Missing,
    /// Before each worker.
    Always,
    /// Never.
    Never,
}

impl From<Pull> for v1::PullPolicy {
    fn from(pull: Pull) -> Self {
        match pull {
            Pull::Auto | Pull::Missing => Self::Missing,
            Pull::Always => Self::Always,
            Pull::Never => Self::Never,
        }
    }
}

impl NewPool {
    /// Converts the settings to the protobuf message of the pool `name`.
    pub fn into_proto(self, name: String) -> v1::Pool {
        let Self { cpu_millis, memory_mb, storage_mb, gpu, .. } = self;
        v1::Pool {
            name,
            providers: self.providers,
            image: self.image.unwrap_or_default(),
            allowed_images: self.allowed_images,
            size: Some(v1::Capacity { slots: self.slots.unwrap_or_default(), cpu_millis, memory_mb, storage_mb, gpu }),
            labels: self.labels,
            max: self.max,
            warm: self.warm,
            idle_ms: self.idle_ms,
            jobs_per_worker: self.jobs_per_worker,
            pull: v1::PullPolicy::from(self.pull.unwrap_or(Pull::Missing)).into(),
            auto_pull: matches!(self.pull, Some(Pull::Auto)),
            start_within_ms: self.start_within_ms,
            architecture: self.architecture.unwrap_or_default(),
            fixed_size: self.fixed_size,
            team: self.team.unwrap_or_default(),
            max_age_ms: self.max_age_ms,
            on_request: self.on_request,
            price: self.price,
            startup_ms: None,
        }
    }
}

impl From<&v1::Pool> for Pool {
    fn from(pool: &v1::Pool) -> Self {
        let size = pool.size.unwrap_or_default();
        Self {
            name: pool.name.clone(),
            providers: pool.providers.clone(),
            image: text(&pool.image),
            allowed_images: pool.allowed_images.clone(),
            slots: size.slots,
            cpu_millis: size.cpu_millis,
            memory_mb: size.memory_mb,
            labels: pool.labels.clone(),
            max: pool.max,
            warm: pool.warm,
            idle_ms: pool.idle_ms,
            jobs_per_worker: pool.jobs_per_worker(),
            pull: match pool.pull() {
                _ if pool.auto_pull => "auto",
                v1::PullPolicy::Unspecified | v1::PullPolicy::Missing => "missing",
                v1::PullPolicy::Always => "always",
                v1::PullPolicy::Never => "never",
            },
            gpu: size.gpu,
            storage_mb: size.storage_mb,
            architecture: text(&pool.architecture),
            fixed_size: pool.fixed_size,
            start_within_ms: pool.start_within_ms,
            team: text(&pool.team),
            max_age_ms: pool.max_age_ms,
            on_request: pool.on_request,
            price: pool.price,
            startup_ms: pool.startup_ms,
        }
    }
}

/// The defaults of a pool's `slots` and `jobs_per_worker`.
pub fn default_packing(has_fixed_size: bool, cpu_millis: u64) -> (u32, u32) {
    let cores = u32::try_from(cpu_millis / 1_000).unwrap_or(u32::MAX).clamp(1, provider::Pool::MAX_SLOTS);
    if has_fixed_size { (cores, 0) } else { (1, 1) }
}

/// The command for a new or changed pool, with defaults filled in.
pub fn put_command(pool: v1::Pool) -> PutPool {
    let pull = match pool.pull() {
        v1::PullPolicy::Unspecified | v1::PullPolicy::Missing => provider::Pull::Missing,
        v1::PullPolicy::Always => provider::Pull::Always,
        v1::PullPolicy::Never => provider::Pull::Never,
    };

    let v1::Capacity { slots, cpu_millis, memory_mb, storage_mb, gpu } = pool.size.unwrap_or_default();
    let (default_slots, default_jobs) = default_packing(pool.fixed_size, cpu_millis);

    PutPool {
        extensions: extension_fields(&pool),
        name: pool.name,
        providers: pool.providers,
        image: Some(pool.image).filter(|image| !image.is_empty()),
        allowed_images: pool.allowed_images,
        size: Capacity {
            slots: if slots == 0 { default_slots } else { slots },
            cpu_millis,
            memory_mb,
            storage_mb,
            gpu,
        },
        labels: pool.labels,
        max: if pool.max == 0 { DEFAULT_MAX_WORKERS } else { pool.max },
        warm: pool.warm,
        idle_ms: u64::try_from(pool.idle_ms).ok().filter(|ms| *ms > 0).unwrap_or(DEFAULT_IDLE_TIMEOUT_MS),
        jobs_per_worker: pool.jobs_per_worker.unwrap_or(default_jobs),
        pull,
    }
}

/// The pool's settings that later releases have added. They need a higher feature level, so unset ones are omitted: a
/// pool that uses none of them can be created before an upgrade is finalized.
fn extension_fields(pool: &v1::Pool) -> PoolFields {
    let mut fields = PoolFields::default();
    if pool.start_within_ms != 0 {
        // A negative duration becomes 0, which the core rejects.
        fields = fields.with(provider::Pool::START_WITHIN, &u64::try_from(pool.start_within_ms).unwrap_or_default());
    }
    if !pool.architecture.is_empty() {
        fields = fields.with(provider::Pool::ARCHITECTURE, &architecture_name(&pool.architecture).to_owned());
    }
    if pool.fixed_size {
        fields = fields.with(provider::Pool::FIXED_SIZE, &true);
    }
    if !pool.team.is_empty() {
        fields = fields.with(provider::Pool::TEAM, &pool.team);
    }
    if pool.max_age_ms != 0 {
        fields = fields.with(provider::Pool::MAX_AGE, &u64::try_from(pool.max_age_ms).unwrap_or_default());
    }
    if pool.auto_pull {
        fields = fields.with(provider::Pool::AUTO_PULL, &());
    }
    if pool.on_request {
        fields = fields.with(provider::Pool::ON_REQUEST, &());
    }
    if let Some(decimal) = pool.price {
        // An invalid price becomes one that the core rejects.
        fields = fields.with(provider::Pool::PRICE, &price::from_decimal(decimal).unwrap_or(Price(u64::MAX)));
    }
    fields
}

/// Converts a stored pool to its protobuf message.
pub fn message(pool: &provider::Pool) -> v1::Pool {
    let pull = match pool.pull {
        provider::Pull::Missing => v1::PullPolicy::Missing,
        provider::Pull::Always => v1::PullPolicy::Always,
        provider::Pull::Never => v1::PullPolicy::Never,
    };
    v1::Pool {
        name: pool.name.clone(),
        providers: pool.providers.clone(),
        image: pool.image.clone().unwrap_or_default(),
        allowed_images: pool.allowed_images.clone(),
        size: Some(crate::convert::to_proto::capacity(&pool.size)),
        labels: pool.labels.clone(),
        max: pool.max,
        warm: pool.warm,
        idle_ms: i64::try_from(pool.idle_ms).unwrap_or(i64::MAX),
        jobs_per_worker: Some(pool.jobs_per_worker),
        pull: pull.into(),
        auto_pull: pool.auto_pull().is_some(),
        start_within_ms: pool.start_within_ms().map_or(0, |ms| i64::try_from(ms).unwrap_or(i64::MAX)),
        architecture: pool.architecture().unwrap_or_default(),
        fixed_size: pool.has_fixed_size(),
        team: pool.team().unwrap_or_default(),
        on_request: pool.is_on_request(),
        price: pool.price().map(price::to_decimal),
        startup_ms: pool.startup_ms(),
        max_age_ms: pool.max_age_ms().map_or(0, |ms| i64::try_from(ms).unwrap_or(i64::MAX)),
    }
}
