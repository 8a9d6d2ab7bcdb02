//! The rows with which the cluster provisions workers: providers, pools, and the workers that it wants.
//!
//! A **provider** is one engine, such as a Docker daemon, with its settings. A **pool** says what its workers look
//! like, how many there may be, and which providers may make them. A [`MadeWorker`] is a worker that the cluster wants
//! from a provider. Its row exists before anything is created, so nothing that an engine holds is ever without an
//! owner.
//!
//! ```text
//! Wanted → Pulling → Created → Started → Enrolled → Released → (gone: the row is deleted later)
//!    └─────────┴─────────┴────────┴──→ Failed ────────┘
//! ```
//!
//! All rows here are of feature level 2.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    delivery::{Delivery, UnfitMachines},
    ids::{Caller, Millis, NodeId, WorkerId},
    registry::Capacity,
};
use crate::format::more::{More, RowMore, row_fields};

/// The feature level from which pools have a shape and a start deadline, and the state keeps what providers say and deliver.
pub const POOL_SHAPES_LEVEL: u32 = 4;
/// The feature level from which unwanted workers drain, and machines that run no job are failed orders.
pub const COST_CONTROL_LEVEL: u32 = 5;
/// The first and the longest time that an engine is left alone after a failure.
pub(crate) const PROVIDER_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 300_000);
/// What a worker offers if neither the job nor the pool says it: two cores and 4 GiB.
const DEFAULT_SIZE: (u64, u64) = (2_000, 4_096);

/// The key of a provider's or pool's row: a hash of its name, because keys of rows have a fixed length.
#[must_use]
pub fn name_key(name: &str) -> u128 {
    xxh3_128(name.as_bytes())
}

/// An engine that makes workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provider {
    /// 1 to 63 lower-case letters, digits and hyphens.
    pub name: String,
    /// `docker`, `kubernetes`, `process`, `firecracker` or `custom`.
    pub kind: String,
    /// Settings that depend on the kind.
    pub settings: BTreeMap<String, String>,
    /// The node on whose machine the engine runs. `None`: any node can reach it, so the leader acts.
    pub node: Option<NodeId>,
    /// Whether it may make workers.
    pub state: ProviderState,
    /// The newest failure that concerns the engine itself, until something works again.
    pub trouble: Option<Trouble>,
    pub added_at: Millis,
    pub more: RowMore<Self>,
}

row_fields!(Provider {
    1, level 4, pub(crate) DELIVERIES: Vec<Delivery>;
    2, level 5, pub(crate) UNFIT_MACHINES: Vec<UnfitMachines>;
    /// Its executable has said that it runs no images.
    3, level 5, pub(crate) NO_IMAGES: ();
    /// Its executable has said that it can neither find nor stop its workers.
    4, level 5, pub(crate) NO_LIST: ();
});

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProviderState {
    /// It makes workers.
    #[default]
    Active,
    /// It makes no new workers. Those that it has made go on.
    Maintenance,
    /// It makes no workers, and those that it has made are released.
    Disabled,
}

/// Why an engine makes no workers now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    pub failure: Failure,
    /// The engine's own words.
    pub message: String,
    /// How often it has failed in a row.
    pub times: u32,
    /// When it last failed.
    pub at: Millis,
    /// No worker is wanted from this provider before this time.
    pub next_try: Millis,
}

/// The kinds of failures when a worker is made. New kinds go to the end and need a new feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Failure {
    /// The registry has no such image, or the engine does not have it and may not pull it.
    ImageMissing,
    /// The registry refuses to give the image.
    ImageDenied,
    /// The image is for another architecture.
    WrongArchitecture,
    /// The agent ended before the worker was ready.
    AgentFailed,
    Unreachable,
    /// The engine refuses the request.
    NotAllowed,
    /// A quota is used up.
    Quota,
    DiskFull,
    /// The engine has no GPU for the worker.
    NoGpu,
    /// The engine has no place for the worker.
    Unschedulable,
    /// The worker was not ready in time, or something else fails for the moment.
    StartTimeout,
    /// The engine refuses for another reason, or the provider's settings are of no use.
    Refused,
}

impl Failure {
    /// Whether the failure concerns only workers of this size and larger ones.
    #[must_use]
    pub fn is_of_size(self) -> bool {
        matches!(self, Self::Unschedulable | Self::NoGpu)
    }

    /// Whether the failure concerns only workers of this image.
    #[must_use]
    pub fn is_of_image(self) -> bool {
        matches!(self, Self::ImageMissing | Self::ImageDenied | Self::WrongArchitecture | Self::AgentFailed)
    }

    /// Whether something fails for the moment: a registry, a limit, the disk. Then jobs with this image wait for the
    /// next try, and others go on.
    #[must_use]
    pub fn is_passing(self) -> bool {
        matches!(self, Self::Quota | Self::DiskFull | Self::StartTimeout)
    }

    /// The name that people and programs see.
    #[must_use]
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
        }
    }
}

/// Fields of pools that were added after the release, as the command has them.
pub type PoolFields = More<Pool>;

/// What the workers of a pool look like, and how many there may be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// 1 to 63 lower-case letters, digits and hyphens.
    pub name: String,
    /// The providers that may make its workers, by name.
    pub providers: Vec<String>,
    /// The image of workers for jobs that name none. `None`: the pool has no such workers.
    pub image: Option<String>,
    /// Images that jobs may name. `*` stands for any text. Empty: every image.
    pub allowed_images: Vec<String>,
    /// The size of a worker, for what a job does not say itself. `slots` is how many jobs it runs at once.
    pub size: Capacity,
    pub labels: BTreeMap<String, String>,
    /// The most workers at once.
    pub max: u32,
    /// How many workers of the pool's own image are kept ready.
    pub warm: u32,
    /// How long a worker may be idle, in milliseconds, before it is released.
    pub idle_ms: u64,
    /// How many jobs a worker runs in its life; 0: no limit.
    pub jobs_per_worker: u32,
    /// When images are pulled.
    pub pull: Pull,
    /// The number of the next worker. It grows with each worker that is wanted.
    pub next: u64,
    pub more: RowMore<Self>,
}

row_fields!(Pool {
    /// How long a created worker may take from its order until its agent enrols. `None`: the defaults of [`MadeWorker`].
    1, level 4, pub START_WITHIN: u64 => start_within_ms;
    /// The architecture of its workers, as agents report it.
    2, level 4, pub ARCHITECTURE: String => architecture;
    3, level 4, pub FIXED_SIZE: bool;
    /// Its workers run only the jobs of this team.
    4, level 5, pub TEAM: String => team;
    /// How long after its first session a worker drains and is replaced.
    5, level 5, pub MAX_AGE: u64 => max_age_ms;
    /// It serves only jobs that name it.
    6, level 6, pub ON_REQUEST: ();
});

/// When an engine pulls an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    /// If the engine does not have it.
    #[default]
    Missing,
    /// Before each worker.
    Always,
    Never,
}

/// A worker that the cluster wants from a provider, from the decision to make it until it is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MadeWorker {
    /// Its id. The engine knows the worker as `hodei-worker-<id>`.
    pub id: WorkerId,
    pub pool: String,
    /// The provider that makes it.
    pub provider: String,
    /// The image that the worker's jobs name. `None`: it runs jobs that name none, in the pool's own image.
    pub image: Option<String>,
    /// What the worker offers to jobs.
    pub size: Capacity,
    /// How many jobs it may run in its life; 0: no limit. A drain lowers it to `assigned`.
    pub jobs: u32,
    /// How many jobs it was assigned.
    pub assigned: u32,
    /// How far it has come.
    pub phase: Phase,
    /// The engine's own id of the worker.
    pub engine_id: Option<String>,
    pub wanted_at: Millis,
    /// When it was last doing something: making progress, or running a job.
    pub active_at: Millis,
    /// When its provider had removed everything of it. The row's retention starts then, and again while its failure counts.
    pub gone_at: Option<Millis>,
    pub more: RowMore<Self>,
}

row_fields!(MadeWorker {
    /// What the worker waits for, in the engine's own words. Also a field of [`crate::command::Command::WorkerStep`].
    1, level 4, pub MESSAGE: String;
    /// The team of its pool when it was ordered.
    2, level 5, pub(crate) TEAM: String => team;
    /// The user who owns all jobs that it was assigned, if one does.
    3, level 5, pub(crate) SOLE_USER: Option<Caller> => sole_user;
    /// A job has had a process on it.
    4, level 5, pub(crate) HAS_RUN: ();
    /// When a worker that its provider cannot list is certainly gone.
    5, level 5, pub(crate) GONE_BY: Millis => gone_by;
    /// Only a field of [`crate::command::Command::WorkerStep`]: the milliseconds until [`Self::GONE_BY`].
    6, level 5, pub ENDS_IN: u64;
    /// Its pool was changed since its order, and would order another kind of worker.
    7, level 5, pub(crate) OUTDATED: ();
    /// A job has finished on it, or has run for long.
    8, level 5, pub(crate) HAS_WORKED: ();
});

/// How far a wanted worker has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Nothing was created yet.
    Wanted,
    /// The engine pulls the image.
    Pulling,
    /// The engine has created the worker. The machine of a custom provider is queued or boots.
    Created,
    /// The worker's agent was started.
    Started,
    /// The agent has enrolled. From now on, the worker's own row says how it is.
    Enrolled,
    /// The worker could not be made, or ended before it was released.
    Failed {
        failure: Failure,
        /// The engine's own words.
        message: String,
    },
    /// The worker gets no more jobs, and its provider removes it.
    Released,
}

impl MadeWorker {
    /// How long the row of a worker that is gone is kept, so that people can see what happened: ten minutes.
    pub const RETENTION_MS: u64 = 600_000;
    /// How long a worker may take from one step to the next before it counts as failed: five minutes.
    pub const STEP_TIMEOUT_MS: u64 = 300_000;
    /// How long the machine of a custom provider may be queued or boot, unless its pool says otherwise: a day.
    pub const QUEUE_TIMEOUT_MS: u64 = 86_400_000;

    /// What the engine last said that the worker waits for.
    #[must_use]
    pub fn message(&self) -> Option<String> {
        self.more.stored(Self::MESSAGE).filter(|_| self.is_coming())
    }

    /// The row with this message in place of the last one.
    pub(crate) fn with_message(&self, message: Option<&String>) -> Self {
        let mut made = self.clone();
        made.more.remove(Self::MESSAGE);
        made.with(Self::MESSAGE, message)
    }

    /// Whether the worker is being made and will take jobs.
    #[must_use]
    pub fn is_coming(&self) -> bool {
        matches!(self.phase, Phase::Wanted | Phase::Pulling | Phase::Created | Phase::Started)
    }

    /// Whether the provider must remove what the engine has of this worker.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Failed { .. } | Phase::Released)
    }

    /// Whether the worker may be given another job.
    #[must_use]
    pub fn takes_jobs(&self) -> bool {
        !self.is_over() && (self.jobs == 0 || self.assigned < self.jobs)
    }
}

impl Provider {
    /// Whether an executable makes its workers. They may take hours to start, and differ from what was ordered.
    #[must_use]
    pub fn is_custom(&self) -> bool {
        self.kind == "custom"
    }

    /// Whether each of its workers is a container or a machine of its own.
    pub(crate) fn is_dedicated(&self) -> bool {
        matches!(self.kind.as_str(), "docker" | "kubernetes" | "firecracker")
            || self.settings.get("dedicated").is_some_and(|value| value == "true")
    }

    /// Whether its workers are made from images. Processes of a machine are not.
    #[must_use]
    pub fn has_images(&self) -> bool {
        self.kind != "process" && !self.more.has(Self::NO_IMAGES)
    }

    /// Whether it can find and stop its workers. Otherwise the leader decides when they are gone.
    #[must_use]
    pub fn can_list(&self) -> bool {
        !self.more.has(Self::NO_LIST)
    }

    /// The row with what its executable has said of itself.
    pub(crate) fn described(mut self, has_images: bool, can_list: bool) -> Self {
        for (field, is_able) in [(Self::NO_IMAGES, has_images), (Self::NO_LIST, can_list)] {
            self.more.remove(field);
            self = self.with(field, (!is_able).then_some(&()));
        }
        self
    }

    /// Whether it can make no worker without an image.
    #[must_use]
    pub fn needs_image(&self) -> bool {
        !matches!(self.kind.as_str(), "process" | "firecracker" | "custom")
    }

    /// Whether this failure means that the provider's other workers take all the room. Docker has no quotas: it is a
    /// registry that has had enough of the engine.
    pub(crate) fn lacked_room(&self, failure: Failure) -> bool {
        failure.is_of_size() || failure == Failure::DiskFull || (failure == Failure::Quota && self.kind != "docker")
    }

    /// Whether this provider can make workers of the pool for jobs with this image, or without one.
    #[must_use]
    pub fn serves(&self, pool: &Pool, image: Option<&str>) -> bool {
        match image {
            Some(_) => self.has_images() && pool.offers(image),
            None => !self.needs_image() || pool.offers(image),
        }
    }
}

impl Pool {
    /// The label that names the pool of a worker.
    pub const LABEL: &str = "hodei.pool";
    /// The most jobs that a worker runs at once.
    pub const MAX_SLOTS: u32 = 1_000;
    /// The disk space for each slot that a worker is assumed to have if its order names none. The files that a job sends count as
    /// storage, and must not change every order.
    pub(crate) const ASSUMED_STORAGE_MB: u64 = 1_024;
    /// The longest [`Self::start_within_ms`]: 30 days.
    pub const MAX_START_WITHIN_MS: u64 = 30 * 86_400_000;
    /// The shortest and the longest [`Self::max_age_ms`]. A worker needs time to get its first job.
    pub const MAX_AGE_RANGE_MS: (u64, u64) = (10_000, 366 * 86_400_000);

    /// Whether each worker is a machine of exactly [`Self::size`], whatever its jobs ask for.
    #[must_use]
    pub fn has_fixed_size(&self) -> bool {
        self.more.stored(Self::FIXED_SIZE).unwrap_or_default()
    }

    /// Whether it orders workers only for jobs that name it, and its workers run no others.
    #[must_use]
    pub fn is_on_request(&self) -> bool {
        self.more.has(Self::ON_REQUEST)
    }

    /// Whether the pool has containers for jobs with this image, or without one.
    fn offers(&self, image: Option<&str>) -> bool {
        match image {
            None => self.image.is_some(),
            Some(image) => {
                self.allowed_images.is_empty() || self.allowed_images.iter().any(|pattern| matches(pattern, image))
            }
        }
    }

    /// What a job needs in this pool: what it asks for, and the pool's size for what it does not say. The pool orders this, and
    /// its workers take the job only if they have its cores and memory. A job that asks for storage gets no smaller disk than others,
    /// and shares it with them.
    #[must_use]
    pub fn size_for(&self, needed: &Capacity) -> Capacity {
        let storage_mb = match self.size.storage_mb {
            0 if needed.storage_mb < Self::ASSUMED_STORAGE_MB => 0,
            own if own > 0 && self.has_fixed_size() => own,
            own => needed.storage_mb.max(own),
        };
        if self.has_fixed_size() {
            return Capacity { storage_mb, ..self.size };
        }
        let or = |asked: u64, own: u64| if asked > 0 { asked } else { own };
        with_default(Capacity {
            slots: self.size.slots,
            cpu_millis: or(needed.cpu_millis, self.size.cpu_millis),
            memory_mb: or(needed.memory_mb, self.size.memory_mb),
            storage_mb,
            gpu: needed.gpu.max(self.size.gpu),
        })
    }
}

/// A worker's size, with the default for what is zero.
#[must_use]
pub fn with_default(size: Capacity) -> Capacity {
    let or = |own: u64, default: u64| if own > 0 { own } else { default };
    Capacity {
        slots: size.slots.max(1),
        cpu_millis: or(size.cpu_millis, DEFAULT_SIZE.0),
        memory_mb: or(size.memory_mb, DEFAULT_SIZE.1),
        ..size
    }
}

/// Whether a text fits a pattern in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut parts = parts.peekable();
    if parts.peek().is_none() {
        return rest.is_empty();
    }
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            return rest.ends_with(part);
        }
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    true
}

/// How long an engine is left alone after so many failures in a row: a second, then twice as long each time, up to five
/// minutes.
pub(crate) fn backoff_ms(times: u32) -> u64 {
    PROVIDER_BACKOFF_RANGE_MS.0.saturating_mul(1 << times.saturating_sub(1).min(20)).min(PROVIDER_BACKOFF_RANGE_MS.1)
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
            assert_eq!(matches(pattern, image), fits, "{pattern} {image}");
        }
    }
}
