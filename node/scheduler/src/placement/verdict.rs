//! The results of explaining a pending job: a verdict on each worker, a verdict on each pool, and the blocker that
//! follows from them.

pub use hodei_state::tenancy::Restriction;
use hodei_state::{
    State,
    flapping::SetAside,
    ids::{JobId, Millis, WallTime},
    job::Job,
    provider::{Failure, ProviderError},
    registry::{Capacity, WorkerState},
    score::Score,
    spec::Constraint,
};

/// What keeps a pending job waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blocker {
    /// The job waits for the end of its backoff.
    Backoff {
        /// The end of the backoff.
        until: Millis,
    },
    NoWorker,
    /// There are workers, but none has the architecture or meets the constraints that the job asks for.
    NoneSuits,
    /// The workers that match in architecture and constraints are too small, even without other jobs.
    TooSmall,
    /// The workers on which the job would fit are being drained.
    Draining,
    /// The workers on which the job would fit take no jobs now.
    NoneTakesJobs,
    /// The workers on which the job would fit, and that could otherwise take jobs, are set aside.
    SetAside {
        /// When the first of these workers gets jobs again.
        until: Millis,
    },
    /// Other jobs hold the capacity of the workers on which the job would fit.
    NoCapacity,
    /// Attempts are being preempted for the job.
    Preempting,
    /// The job fits on a worker that must send a heartbeat first.
    Heartbeat,
    /// The job fits, but a better worker was asked for a heartbeat and has half a second to answer.
    AwaitsBetter,
    /// The job fits only on the worker on which it has just failed, and waits for another worker's heartbeat.
    Avoids,
    /// Earlier jobs with equal requirements take all free capacity. Only [`crate::backlog`] reports this.
    Behind,
    /// The workers on which the job would fit lack something that every job needs, such as disk space.
    Lacking,
    /// A worker is being provisioned for jobs like this one.
    Provisioning,
    /// No worker can be provisioned for the job now, because its pools are full or failing.
    CannotProvision,
    /// The job is held: it is not in the queue until a user starts it.
    Held,
    /// Upstream jobs have not finished.
    Dependencies {
        /// The number of unfinished upstream jobs.
        unfinished: u32,
    },
    /// The array has reached its limit of parallel tasks.
    MaxParallel,
    /// Some entries of the array have not been submitted yet.
    Entries {
        /// The number of missing entries.
        missing: u32,
    },
    /// A limit is exhausted, or its remainder is reserved for jobs ahead.
    Limit,
    /// Other queues or users have a smaller share of the workers, so their jobs go first.
    Share,
    /// The job's start time has not come yet.
    StartAt {
        at: WallTime,
    },
    /// The workers on which the job would fit have less lifetime left than the job's timeout.
    EndsSoon,
    /// The source of one of the job's secrets is down.
    SecretSource,
    /// The nodes have no memory for more attempts.
    ClusterFull,
    /// The workers that meet the job's constraints may not run the jobs of its owner or team.
    Restricted,
    /// A worker could not start the job, and the others are asked whether they can.
    Checking,
    /// The workers on which the job would fit lack the job's working directory, user account or program.
    Declined,
    /// Some workers could run a member of the gang, but fewer than it has members.
    TooFewWorkers,
    /// The cluster was recovered or restored, and the job may still be running under a lease from before that.
    Recovery {
        until: Millis,
    },
    /// The job, or tasks of its array, have failed quickly on the workers that could take it now.
    FailedQuickly,
    /// The job returns files, and its owner holds more than an equal share of the nodes' nearly full space.
    Space,
}

impl Blocker {
    /// The blocker of a job whose `not_before` is `until`: a recovery delay or a backoff.
    pub(crate) fn of_delay(state: &State, job: Option<&Job>, until: Millis) -> Self {
        let is_held_back = job.is_some_and(|job| state.recovery_delay_end(job).is_some());
        if is_held_back { Self::Recovery { until } } else { Self::Backoff { until } }
    }

    /// A number that identifies the variant, so that blockers can be grouped regardless of their fields.
    pub(crate) fn kind(self) -> u8 {
        match self {
            Self::Backoff { .. } => 0,
            Self::NoWorker => 1,
            Self::NoneSuits => 2,
            Self::TooSmall => 3,
            Self::Draining => 4,
            Self::NoneTakesJobs => 5,
            Self::SetAside { .. } => 6,
            Self::NoCapacity => 7,
            Self::Preempting => 8,
            Self::Heartbeat => 9,
            Self::Avoids => 10,
            Self::Behind => 11,
            Self::AwaitsBetter => 12,
            Self::Lacking => 13,
            Self::Provisioning => 14,
            Self::CannotProvision => 15,
            Self::Held => 16,
            Self::Dependencies { .. } => 17,
            Self::MaxParallel => 18,
            Self::Entries { .. } => 19,
            Self::Limit => 20,
            Self::Share => 21,
            Self::StartAt { .. } => 22,
            Self::EndsSoon => 23,
            Self::SecretSource => 24,
            Self::ClusterFull => 25,
            Self::Restricted => 26,
            Self::Checking => 27,
            Self::Declined => 28,
            Self::TooFewWorkers => 29,
            Self::Recovery { .. } => 30,
            Self::FailedQuickly => 31,
            Self::Space => 32,
        }
    }
}

/// The verdict on one worker for one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerVerdict {
    /// The job fits.
    Fits(Score),
    /// The job fits, but has just failed on this worker. It gets the worker only if it fits on no other.
    Avoided(Score),
    /// The job fits, but the worker must send a heartbeat first.
    StaleHeartbeat {
        /// The age of its newest heartbeat in milliseconds, if any.
        age: Option<u64>,
        /// The worker's score, computed from its last known data.
        score: Score,
        /// Whether a job waits for this worker's heartbeat instead of going to a worker with a lower score.
        awaited: bool,
    },
    /// The job would fit, but other jobs hold the capacity.
    NoCapacity {
        /// The resources of which too little is free.
        lacks: Vec<Shortage>,
        /// Some of the jobs that hold the capacity.
        held_by: Vec<JobId>,
        /// Whether the jobs in `held_by` have only reserved the capacity, and do not run yet.
        is_reserved: bool,
        /// When enough capacity will be free, at the latest, because of timeouts.
        free_by: Option<Millis>,
    },
    /// The job would fit, but the worker takes no jobs.
    Unavailable(WorkerState),
    /// The job would fit, but the worker is set aside.
    SetAside(SetAside),
    /// The job would fit, but the worker lacks something that every job needs.
    Lacking {
        /// What the worker lacks, as a message for users.
        shortage: String,
    },
    /// The job would fit, but the worker has less lifetime left than the job's timeout.
    EndsSoon {
        /// When the worker evicts its jobs.
        at: Millis,
    },
    /// The worker may not run the jobs of this owner or team.
    Restricted(Restriction),
    /// The worker lacks the job's working directory, account or program.
    Declines,
    /// The job's array avoids the worker, because its tasks fail quickly there.
    TasksFail,
    /// The job can never fit: the worker offers too little.
    TooSmall(Vec<Shortage>),
    /// The worker has another architecture than the job needs.
    Architecture {
        /// What the job asks for.
        wanted: String,
        /// What the worker has.
        actual: String,
    },
    /// One of the job's constraints does not hold.
    Constraint {
        constraint: Constraint,
        /// The worker's value of the constraint's attribute.
        actual: Option<String>,
    },
}

/// A resource of which there is too little.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// `slots`, `cpu_millis`, `memory_mb`, `storage_mb` or `gpu`.
    pub resource: &'static str,
    /// How much the job needs.
    pub needed: u64,
    /// How much is available.
    pub available: u64,
}

/// The resources of which less is available than needed.
pub(crate) fn shortages(available: &Capacity, needed: &Capacity) -> Vec<Shortage> {
    let kinds = [
        ("slots", u64::from(needed.slots), u64::from(available.slots)),
        ("cpu_millis", needed.cpu_millis, available.cpu_millis),
        ("memory_mb", needed.memory_mb, available.memory_mb),
        ("storage_mb", needed.storage_mb, available.storage_mb),
        ("gpu", u64::from(needed.gpu), u64::from(available.gpu)),
    ];
    let short = kinds.into_iter().filter(|(_, needed, available)| needed > available);
    short.map(|(resource, needed, available)| Shortage { resource, needed, available }).collect()
}

/// What a pool could do for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolVerdict {
    /// The job names a pool that does not exist.
    Missing,
    /// The pool can provision a worker for the job.
    Serves {
        /// The provider that would create the worker.
        provider: String,
        /// What the worker would offer.
        size: Capacity,
        /// Whether to order only one worker as a trial, because recent ones have failed or did not fit.
        is_trial: bool,
    },
    /// The pool does not offer the job's image, or requires an image and the job names none.
    OtherImages,
    /// None of the pool's providers runs services.
    NoServices,
    /// The pool does not allow this image of a service.
    ServiceForbidden { image: String },
    /// The pool's workers would not meet the job's constraints or would be too small.
    Unsuitable,
    /// The pool's workers may not run the jobs of this owner or team.
    Restricted(Restriction),
    /// The pool's machines lack the job's working directory, account or program.
    Declines,
    /// The pool's machines are too small for the job.
    TooSmall(Vec<Shortage>),
    /// The pool's workers have a shorter lifetime than the job's timeout.
    EndsTooSoon {
        /// The longest timeout that fits.
        max_timeout_ms: u64,
    },
    /// The job would borrow beyond a quota, so the pool does not grow for it.
    OverQuota,
    /// None of the pool's providers is active.
    NoProvider,
    /// The pool has its maximum number of workers, and other jobs need them.
    Full {
        /// The pool's maximum number of workers.
        max: u32,
    },
    /// The pool's providers have failed and are in backoff. `provider` is the first to be retried.
    ProviderFails { provider: String, error: ProviderError },
    /// Workers fail to start because of the job's image or services.
    ImageFails {
        /// The kind of the newest failure.
        failure: Failure,
        /// The engine's error message.
        message: String,
        /// When to retry. `None` if the pool has given up: then the jobs that were queued before the first try fail.
        next_try: Option<Millis>,
        /// When the first of the failed workers was ordered.
        first_try: Millis,
    },
}
