//! The rows of providers, pools and provisioned workers.
//!
//! A **provider** drives one engine, such as a Docker daemon. A **pool** defines the size, image and number of its
//! workers, and which providers may create them. A [`ProvisionedWorker`] is a worker that the cluster has ordered from
//! a provider. Its row exists before anything is created, so the engine never has a resource that the cluster does not
//! know of.
//!
//! ```text
//! Ordered → Pulling → Created → Started → Enrolled → Released → (gone: the row is deleted later)
//!     └─────────┴─────────┴────────┴──→ Failed ────────┘
//! ```
//!
//! All rows here are of feature level 2.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    format::extensions::{Extensions, RowExtensions, row_fields},
    model::{
        condition::matches,
        delivery::{Delivery, UnfitMachines},
        ids::{Caller, Millis, NodeId, WorkerId},
        price::Price,
        registry::Capacity,
        service::{AnonymousPulls, Containers, Service},
    },
};

/// From this feature level on, pools can have an architecture, a fixed size and a start deadline. The state also
/// records providers' status messages, and which machines they actually supply ([`Delivery`]).
pub const POOL_SHAPES_LEVEL: u32 = 4;
/// From this feature level on, unwanted workers are drained, and a machine that runs no job counts as a failed order.
pub const COST_CONTROL_LEVEL: u32 = 5;
/// From this feature level on, pools can have [`Pool::AUTO_PULL`], and attempts record their [`ResolvedImage`].
pub const IMAGES_LEVEL: u32 = 7;
/// The initial and the maximum backoff after an engine has failed.
pub const PROVIDER_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 300_000);
/// A worker's CPU if neither the job nor the pool specifies it.
const DEFAULT_CPU_MILLIS: u64 = 2_000;
/// A worker's memory if neither the job nor the pool specifies it.
const DEFAULT_MEMORY_MB: u64 = 4_096;
/// How many start-up times a pool keeps.
const STARTUP_SAMPLES: usize = 10;

/// The row key of a named object, such as a provider or a pool. Names are hashed, because keys have a fixed length.
pub fn name_key(name: &str) -> u128 {
    xxh3_128(name.as_bytes())
}

/// The settings and health of an engine that creates workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provider {
    /// 1 to 63 lower-case letters, digits and hyphens.
    pub name: String,
    /// `docker`, `kubernetes`, `process`, `firecracker` or `custom`.
    pub kind: String,
    /// Settings that depend on the kind.
    pub settings: BTreeMap<String, String>,
    /// The node on whose machine the engine runs. If `None`, every node can reach the engine, and the leader drives it.
    pub node: Option<NodeId>,
    /// Whether the provider may create workers.
    pub state: ProviderState,
    /// The newest failure of the engine itself. The next success clears it.
    pub error: Option<ProviderError>,
    pub added_at: Millis,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Provider {
    1, level 4, pub(crate) DELIVERIES: Vec<Delivery>;
    2, level 5, pub(crate) UNFIT_MACHINES: Vec<UnfitMachines>;
    /// The provider's executable has reported that it does not support images.
    3, level 5, pub(crate) NO_IMAGES: ();
    /// The provider's executable has reported that it can neither list nor stop its workers.
    4, level 5, pub(crate) NO_LIST: ();
});

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProviderState {
    /// The provider creates workers.
    #[default]
    Active,
    /// The provider creates no new workers. Existing ones keep running.
    Maintenance,
    /// The provider creates no new workers, and existing ones are released.
    Disabled,
}

/// A failure of an engine, with the resulting backoff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderError {
    pub failure: Failure,
    /// The engine's error message.
    pub message: String,
    /// The number of consecutive failures.
    pub consecutive_failures: u32,
    /// The time of the last failure.
    pub at: Millis,
    /// No worker is ordered from this provider before this time.
    pub next_try: Millis,
}

/// Why a worker could not be provisioned. New variants go to the end and need a new feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Failure {
    /// The registry has no such image, or the engine does not have it and may not pull it.
    ImageMissing,
    /// The registry denies access to the image.
    ImageDenied,
    /// The image is for another architecture.
    WrongArchitecture,
    /// The agent exited before the worker was ready.
    AgentFailed,
    Unreachable,
    /// The engine denies permission.
    NotAllowed,
    /// A quota is used up.
    Quota,
    DiskFull,
    /// The engine has no GPU for the worker.
    NoGpu,
    /// The engine has no capacity for the worker.
    Unschedulable,
    /// The worker was not ready in time, or another transient failure occurred.
    StartTimeout,
    /// The engine rejects the request for another reason, or the provider's settings are invalid.
    Refused,
    /// A service has exited, or did not accept connections in time. Needs feature level 8.
    ServiceFailed,
}

impl Failure {
    /// Whether the failure is due to the ordered size, so that a smaller worker might still be created.
    pub fn is_size_related(self) -> bool {
        matches!(self, Self::Unschedulable | Self::NoGpu)
    }

    /// Whether the failure is due to the worker's [`Containers`], so that workers with other ones are not affected.
    pub fn is_image_related(self) -> bool {
        matches!(
            self,
            Self::ImageMissing | Self::ImageDenied | Self::WrongArchitecture | Self::AgentFailed | Self::ServiceFailed
        )
    }

    /// Whether the failure is transient, as with a slow registry, a quota or a full disk. Jobs with the same image then
    /// wait for the next try, and other jobs are not affected.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Quota | Self::DiskFull | Self::StartTimeout)
    }

    /// The name in the API and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::ImageMissing => "image_missing",
            Self::ImageDenied => "image_denied",
            Self::WrongArchitecture => "wrong_architecture",
            Self::AgentFailed => "agent_failed",
            Self::Unreachable => "unreachable",
            Self::NotAllowed => "not_allowed",
            Self::Quota => "quota",
            Self::DiskFull => "disk_full",
            Self::NoGpu => "no_gpu",
            Self::Unschedulable => "unschedulable",
            Self::StartTimeout => "start_timeout",
            Self::Refused => "refused",
            Self::ServiceFailed => "service_failed",
        }
    }
}

/// The extension fields of a pool as a command carries them. Unlike those of a row, their values may be malformed.
pub type PoolFields = Extensions<Pool>;

/// The size, image and number of the workers to provision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// 1 to 63 lower-case letters, digits and hyphens.
    pub name: String,
    /// The names of the providers that may create the pool's workers.
    pub providers: Vec<String>,
    /// The default image, for jobs that name none. If `None`, the pool has no containers for such jobs.
    pub image: Option<String>,
    /// Patterns of the images that jobs may name, with `*` as a wildcard. An empty list allows every image.
    pub allowed_images: Vec<String>,
    /// The default size of a worker, for resources that a job does not request. `slots` is its number of concurrent
    /// jobs.
    pub size: Capacity,
    pub labels: BTreeMap<String, String>,
    /// Maximum number of workers.
    pub max: u32,
    /// How many workers with the default image are kept ready.
    pub warm: u32,
    /// How long a worker may be idle, in milliseconds, before it is released.
    pub idle_ms: u64,
    /// How many jobs a worker runs in its life; 0: no limit.
    pub jobs_per_worker: u32,
    /// When images are pulled.
    pub pull: Pull,
    /// The number of the next worker. Each order increments it.
    pub next_number: u64,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Pool {
    /// The time allowed from ordering a worker until its agent enrolls. If unset, the timeouts of [`ProvisionedWorker`]
    /// apply.
    1, level 4, pub START_WITHIN: u64 => start_within_ms;
    /// The architecture of the pool's workers, as agents report it.
    2, level 4, pub ARCHITECTURE: String => architecture;
    3, level 4, pub FIXED_SIZE: bool;
    /// The pool's workers run only the jobs of this team.
    4, level 5, pub TEAM: String => team;
    /// The age, counted from its first session, at which a worker is drained and replaced.
    5, level 5, pub MAX_AGE: u64 => max_age_ms;
    /// The pool serves only jobs that name it.
    6, level 6, pub ON_REQUEST: ();
    /// The price of a worker of the pool's size.
    7, level 7, pub PRICE: Price => price;
    /// The milliseconds from order to enrollment of the newest workers, oldest first. Never set in a command.
    8, level 7, pub(crate) STARTUP_TIMES: Vec<u64> => startup_times;
    /// With [`Pull::Missing`]: `:latest` is pulled again for each worker. Earlier clients see only `missing`.
    9, level 7, pub AUTO_PULL: () => auto_pull;
});

/// When an engine pulls an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    /// Only if the engine does not have the image.
    #[default]
    Missing,
    /// Each time a worker is created.
    Always,
    Never,
}

/// The exact image from which an engine has created a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedImage {
    /// The digest in the registry or, if the image has none, its id on the engine.
    pub digest: String,
    /// Why the image could not be pulled again, if the engine's earlier copy was used.
    pub pull_error: Option<String>,
}

/// A worker that the cluster provisions. The row exists from the order until some time after the worker is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionedWorker {
    /// The engine knows the worker as `hodei-worker-<id>`.
    pub id: WorkerId,
    pub pool: String,
    pub provider: String,
    /// The image that the worker's jobs name. If `None`, the worker runs jobs that name none, in the default image.
    pub image: Option<String>,
    /// The ordered capacity.
    pub size: Capacity,
    /// How many jobs the worker may run in its life; 0 means unlimited. A drain lowers this to `assigned`.
    pub max_jobs: u32,
    /// How many jobs have been assigned to the worker.
    pub assigned: u32,
    pub phase: Phase,
    /// The engine's own id of the worker.
    pub engine_id: Option<String>,
    pub ordered_at: Millis,
    /// When the worker last made progress in starting, or ran a job.
    pub active_at: Millis,
    /// When the provider finished deleting the worker. The row is deleted [`Self::RETENTION_MS`] later. If the row is
    /// then still needed as evidence that its image fails, this time is reset to keep the row longer.
    pub gone_at: Option<Millis>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(ProvisionedWorker {
    /// The engine's status message for a starting worker. Also a field of [`crate::command::Command::WorkerProgress`].
    1, level 4, pub MESSAGE: String;
    /// The pool's team at the time of the order.
    2, level 5, pub TEAM: String => team;
    /// The owner of the worker's jobs, if all of them belong to the same user.
    3, level 5, pub(crate) SOLE_USER: Option<Caller> => sole_user;
    /// A job has started a process on the worker.
    4, level 5, pub(crate) HAS_RUN: ();
    /// If the provider cannot list its workers: the time by which this worker is certain to be gone.
    5, level 5, pub GONE_BY: Millis => gone_by;
    /// The milliseconds until [`Self::GONE_BY`]. Set only in [`crate::command::Command::WorkerProgress`], never in a
    /// row.
    6, level 5, pub ENDS_IN: u64;
    /// The pool has changed since the order, and would now order a different kind of worker.
    7, level 5, pub OUTDATED: ();
    /// A job has finished on the worker, or has run there for a long time.
    8, level 5, pub(crate) HAS_WORKED: ();
    /// Also a field of [`crate::command::Command::WorkerProgress`].
    9, level 7, pub RESOLVED_IMAGE: ResolvedImage => resolved_image;
    10, level 9, pub ANONYMOUS_PULLS: AnonymousPulls => anonymous_pulls;
});

/// The lifecycle of a provisioned worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Nothing was created yet.
    Ordered,
    /// The engine pulls the image.
    Pulling,
    /// The engine has created the worker. The machine of a custom provider is queued or boots.
    Created,
    /// The worker's agent was started.
    Started,
    /// The agent has enrolled. From now on, [`crate::registry::Worker`] tracks the worker's state.
    Enrolled,
    /// The worker could not be created, or exited before it was released.
    Failed {
        failure: Failure,
        /// The engine's error message.
        message: String,
    },
    /// The worker gets no more jobs, and its provider removes it.
    Released,
}

impl ProvisionedWorker {
    /// How long the row of a deleted worker is kept, so that users can see what happened: ten minutes.
    pub const RETENTION_MS: u64 = 600_000;
    /// How long a worker may take from one step to the next before it counts as failed: five minutes.
    pub const STEP_TIMEOUT_MS: u64 = 300_000;
    /// How long the machine of a custom provider may be queued or boot, unless its pool says otherwise: a day.
    pub const QUEUE_TIMEOUT_MS: u64 = 86_400_000;

    /// The engine's last status message, while the worker is starting.
    pub fn message(&self) -> Option<String> {
        self.extensions.stored(Self::MESSAGE).filter(|_| self.is_starting())
    }

    /// Returns the row with its status message replaced.
    pub(crate) fn with_message(&self, message: Option<&String>) -> Self {
        let mut provisioned = self.clone();
        provisioned.extensions.remove(Self::MESSAGE);
        provisioned.with(Self::MESSAGE, message)
    }

    /// Whether the worker is still being provisioned.
    pub fn is_starting(&self) -> bool {
        matches!(self.phase, Phase::Ordered | Phase::Pulling | Phase::Created | Phase::Started)
    }

    /// Whether the worker has failed or was released, so that the provider must delete it.
    pub fn is_retired(&self) -> bool {
        matches!(self.phase, Phase::Failed { .. } | Phase::Released)
    }

    /// Whether the worker may be given another job.
    pub fn takes_jobs(&self) -> bool {
        !self.is_retired() && (self.max_jobs == 0 || self.assigned < self.max_jobs)
    }
}

impl Provider {
    /// Whether an external executable creates the workers. They may take hours to start, and may differ from the order.
    pub fn is_custom(&self) -> bool {
        self.kind == "custom"
    }

    /// Whether each of its workers is a container or a machine of its own.
    pub(crate) fn is_dedicated(&self) -> bool {
        matches!(self.kind.as_str(), "docker" | "kubernetes" | "firecracker")
            || self.settings.get("dedicated").is_some_and(|value| value == "true")
    }

    /// Whether the provider can create workers from images.
    pub fn has_images(&self) -> bool {
        self.kind != "process" && !self.extensions.has(Self::NO_IMAGES)
    }

    /// Whether the provider can list and stop its workers. Otherwise the leader decides when they count as gone.
    pub fn can_list(&self) -> bool {
        !self.extensions.has(Self::NO_LIST)
    }

    /// Returns the row with the capabilities that the provider's executable has reported.
    pub(crate) fn with_capabilities(mut self, has_images: bool, can_list: bool) -> Self {
        for (field, is_able) in [(Self::NO_IMAGES, has_images), (Self::NO_LIST, can_list)] {
            self.extensions.remove(field);
            self = self.with(field, (!is_able).then_some(&()));
        }
        self
    }

    /// Whether every worker of this provider requires an image.
    pub fn needs_image(&self) -> bool {
        !matches!(self.kind.as_str(), "process" | "firecracker" | "custom")
    }

    /// Whether this failure means that the engine is full, so that an order may succeed once other workers are gone. A
    /// quota failure from Docker does not count: Docker has no quotas, so the cause is an image registry's rate limit.
    pub fn is_capacity_failure(&self, failure: Failure) -> bool {
        failure.is_size_related()
            || failure == Failure::DiskFull
            || (failure == Failure::Quota && self.kind != "docker")
    }

    /// Whether the provider's workers can have services, which need a network that no other worker shares.
    pub fn runs_services(&self) -> bool {
        let is_shared = |network: &String| network == "host" || network.starts_with("container:");
        self.kind == "kubernetes" || (self.kind == "docker" && !self.settings.get("network").is_some_and(is_shared))
    }

    /// Whether this provider can create the pool's workers with these containers.
    pub fn serves(&self, pool: &Pool, Containers { image, services, .. }: Containers<'_>) -> bool {
        let serves_image = match image {
            Some(_) => self.has_images() && pool.allows_image(image),
            None => !self.needs_image() || pool.allows_image(image),
        };
        serves_image && (services.is_empty() || (self.runs_services() && pool.forbidden_service(services).is_none()))
    }
}

impl Pool {
    /// The label that names the pool of a worker.
    pub const LABEL: &str = "hodei.pool";
    /// Maximum number of concurrent jobs on a worker.
    pub const MAX_SLOTS: u32 = 1_000;
    /// The disk space per slot that a worker is assumed to have if its order specifies none. A job's uploads count as a
    /// request for disk space, so without this assumption even a small upload would order a worker with an explicit
    /// disk size.
    pub const ASSUMED_STORAGE_MB: u64 = 1_024;
    /// The longest [`Self::start_within_ms`]: 30 days.
    pub const MAX_START_WITHIN_MS: u64 = 30 * 86_400_000;
    /// The allowed range of [`Self::max_age_ms`]. The minimum leaves a worker time to get its first job.
    pub const MAX_AGE_RANGE_MS: (u64, u64) = (10_000, 366 * 86_400_000);

    /// Whether each worker is a machine of exactly [`Self::size`], whatever its jobs ask for.
    pub fn has_fixed_size(&self) -> bool {
        self.extensions.stored(Self::FIXED_SIZE).unwrap_or_default()
    }

    /// Whether the pool orders workers for, and runs, only jobs that name it.
    pub fn is_on_request(&self) -> bool {
        self.extensions.has(Self::ON_REQUEST)
    }

    /// The median time from order to enrollment of the newest workers; `None` until one has enrolled.
    pub fn startup_ms(&self) -> Option<u64> {
        let mut times = self.startup_times()?;
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    pub(crate) fn with_startup_time(self, ms: u64) -> Self {
        let mut times = self.startup_times().unwrap_or_default();
        times.push(ms);
        times.drain(..times.len().saturating_sub(STARTUP_SAMPLES));
        self.with(Self::STARTUP_TIMES, &times)
    }

    /// Whether the pool allows `image`. For `None`, whether it has a default image.
    fn allows_image(&self, image: Option<&str>) -> bool {
        match image {
            None => self.image.is_some(),
            Some(image) => {
                self.allowed_images.is_empty() || self.allowed_images.iter().any(|pattern| matches(image, pattern))
            }
        }
    }

    /// The first service whose image the pool does not allow.
    pub fn forbidden_service<'a>(&self, services: &'a [Service]) -> Option<&'a Service> {
        services.iter().find(|service| !self.allows_image(Some(&service.image)))
    }

    /// How many jobs a worker with these services runs in its life; 0: no limit. No job sees another job's database.
    pub fn max_jobs_with(&self, services: &[Service]) -> u32 {
        if services.is_empty() { self.jobs_per_worker } else { 1 }
    }

    /// The worker size that a job needs in this pool: the job's request, with the pool's size for unspecified
    /// resources. The pool orders this size, and its workers accept the job only if they have this much CPU and memory.
    pub fn size_for(&self, needed: &Capacity) -> Capacity {
        // A request for disk space never shrinks the pool's disk, because the job shares the disk with other jobs.
        let storage_mb = match self.size.storage_mb {
            0 if needed.storage_mb < Self::ASSUMED_STORAGE_MB => 0,
            pool_mb if pool_mb > 0 && self.has_fixed_size() => pool_mb,
            pool_mb => needed.storage_mb.max(pool_mb),
        };
        if self.has_fixed_size() {
            return Capacity { storage_mb, ..self.size };
        }

        with_default_size(Capacity {
            slots: self.size.slots,
            cpu_millis: nonzero_or(needed.cpu_millis, self.size.cpu_millis),
            memory_mb: nonzero_or(needed.memory_mb, self.size.memory_mb),
            storage_mb,
            gpu: needed.gpu.max(self.size.gpu),
        })
    }
}

/// Fills in defaults for the slots, CPU and memory of a worker size if they are zero.
pub fn with_default_size(size: Capacity) -> Capacity {
    Capacity {
        slots: size.slots.max(1),
        cpu_millis: nonzero_or(size.cpu_millis, DEFAULT_CPU_MILLIS),
        memory_mb: nonzero_or(size.memory_mb, DEFAULT_MEMORY_MB),
        ..size
    }
}

fn nonzero_or(amount: u64, default: u64) -> u64 {
    if amount > 0 { amount } else { default }
}

/// An engine's backoff after this many consecutive failures. It doubles from one second up to five minutes.
pub fn backoff_ms(failures: u32) -> u64 {
    let (initial_ms, max_ms) = PROVIDER_BACKOFF_RANGE_MS;
    let doublings = failures.saturating_sub(1).min(20);
    initial_ms.saturating_mul(1 << doublings).min(max_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_fit_whole_names() {
        let cases = [
            ("debian:12", "debian:12", true),
            ("debian:12", "debian:12-slim", false),
            ("debian:*", "debian:12-slim", true),
            ("*", "anything/at/all", true),
            ("registry.example/*:1.*", "registry.example/team/tool:1.4", true),
            ("registry.example/*:1.*", "registry.example/team/tool:2.4", false),
            ("a*a", "a", false),
        ];
        for (pattern, image, fits) in cases {
            assert_eq!(matches(image, pattern), fits, "{pattern} {image}");
        }
    }
}
