//! Pools in all their forms: the input of the HTTP API, the JSON output, the gRPC messages and the rows of the
//! core. A new field of a pool is added here, in `provider.proto`, in the core's `provider.rs` and in the commands
//! `pool set` and `pool get`.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{command::PutPool, more::More, provider, registry::Capacity};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::json::text;

/// For pools that do not say how many workers there may be, and how long these may be idle.
const MAX: u32 = 10;
const DEFAULT_IDLE_TIMEOUT_MS: u64 = 60_000;

/// What the workers look like that the cluster makes.
#[derive(Debug, Serialize, ToSchema)]
pub struct Pool {
    /// The pool's name.
    pub name: String,
    /// The providers that make its workers.
    pub providers: Vec<String>,
    /// The image of workers for jobs that name none.
    pub image: Option<String>,
    /// Images that jobs may name; empty: every image.
    pub allowed_images: Vec<String>,
    /// How many jobs a worker runs at once.
    pub slots: u32,
    /// Thousandths of a core, for jobs that do not say it; 0: the default.
    pub cpu_millis: u64,
    /// Memory in MiB, for jobs that do not say it; 0: the default.
    pub memory_mb: u64,
    /// Labels of the workers.
    pub labels: BTreeMap<String, String>,
    /// The most workers at once.
    pub max: u32,
    /// How many workers are kept ready.
    pub warm: u32,
    /// How long a worker may be idle, in milliseconds.
    pub idle_ms: i64,
    /// How many jobs a worker runs in its life; 0: no limit.
    pub jobs_per_worker: u32,
    /// When images are pulled: `missing`, `always` or `never`.
    pub pull: &'static str,
}

/// What the workers of a pool look like.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPool {
    /// The providers that make its workers.
    providers: Vec<String>,
    /// The image of workers for jobs that name none.
    image: Option<String>,
    /// Images that jobs may name, with `*`; empty: every image.
    #[serde(default)]
    allowed_images: Vec<String>,
    /// How many jobs a worker runs at once; 1 by default.
    slots: Option<u32>,
    /// Thousandths of a core, for jobs that do not say it; 0: the default.
    #[serde(default)]
    cpu_millis: u64,
    /// Memory in MiB, for jobs that do not say it; 0: the default.
    #[serde(default)]
    memory_mb: u64,
    /// Labels of the workers.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// The most workers at once; 0: ten.
    #[serde(default)]
    max: u32,
    /// How many workers are kept ready.
    #[serde(default)]
    warm: u32,
    /// How long a worker may be idle, in milliseconds; 0: a minute.
    #[serde(default)]
    idle_ms: i64,
    /// How many jobs a worker runs in its life; 0: no limit; 1 by default.
    jobs_per_worker: Option<u32>,
    /// When images are pulled; `missing` by default.
    pull: Option<Pull>,
}

/// When images are pulled.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Pull {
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
            Pull::Missing => Self::Missing,
            Pull::Always => Self::Always,
            Pull::Never => Self::Never,
        }
    }
}

impl NewPool {
    /// The message for a pool of this name.
    #[must_use]
    pub fn named(self, name: String) -> v1::Pool {
        let (slots, cpu_millis, memory_mb) = (self.slots.unwrap_or(1), self.cpu_millis, self.memory_mb);
        v1::Pool {
            name,
            providers: self.providers,
            image: self.image.unwrap_or_default(),
            allowed_images: self.allowed_images,
            size: Some(v1::Capacity { slots, cpu_millis, memory_mb, ..v1::Capacity::default() }),
            labels: self.labels,
            max: self.max,
            warm: self.warm,
            idle_ms: self.idle_ms,
            jobs_per_worker: Some(self.jobs_per_worker.unwrap_or(1)),
            pull: v1::PullPolicy::from(self.pull.unwrap_or(Pull::Missing)).into(),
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
                v1::PullPolicy::Unspecified | v1::PullPolicy::Missing => "missing",
                v1::PullPolicy::Always => "always",
                v1::PullPolicy::Never => "never",
            },
        }
    }
}

/// The command for a new or changed pool, with defaults filled in.
#[must_use]
pub fn put(pool: v1::Pool) -> PutPool {
    let pull = match pool.pull() {
        v1::PullPolicy::Unspecified | v1::PullPolicy::Missing => provider::Pull::Missing,
        v1::PullPolicy::Always => provider::Pull::Always,
        v1::PullPolicy::Never => provider::Pull::Never,
    };
    let v1::Capacity { slots, cpu_millis, memory_mb, storage_mb, gpu } = pool.size.unwrap_or_default();
    PutPool {
        name: pool.name,
        providers: pool.providers,
        image: Some(pool.image).filter(|image| !image.is_empty()),
        allowed_images: pool.allowed_images,
        size: Capacity { slots: slots.max(1), cpu_millis, memory_mb, storage_mb, gpu },
        labels: pool.labels,
        max: if pool.max == 0 { MAX } else { pool.max },
        warm: pool.warm,
        idle_ms: u64::try_from(pool.idle_ms).ok().filter(|ms| *ms > 0).unwrap_or(DEFAULT_IDLE_TIMEOUT_MS),
        jobs_per_worker: pool.jobs_per_worker.unwrap_or(1),
        pull,
        more: More::default(),
    }
}

/// The message for a pool of the state.
#[must_use]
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
    }
}
