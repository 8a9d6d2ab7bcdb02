//! Explains why a job waits, or why it runs where it does: what the scheduler would decide about the job now, and how
//! it judges each worker.
//!
//! The rules are those of [`crate::plan()`] (`fit`, `ranking`, `score`), applied to one job without changing anything.
//! A spec that is not submitted yet is explained as if it were submitted now. An explanation costs O(workers). The
//! leader also plans the jobs ahead, to find their reservations ([`backfill`]).
//!
//! A start time follows from the end of a backoff, from the job's reservation, or, if no other job is ahead, from the
//! timeouts of the attempts that hold the capacity. For a new worker, it follows from the pool's start-up time.

mod backfill;
pub mod backlog;
pub(crate) mod judge;
pub mod misfit;
mod pool_estimates;
mod protection;
pub mod waits;

use std::cmp::Reverse;

use hodei_state::{
    State,
    array::Array,
    footprint::{Footprint, MaxWorkerSize},
    ids::{AttemptRef, Caller, JobId, Millis, Now, WorkerId},
    index::queue::QueuePosition,
    job::{Attempt, Job, JobState, Reason},
    limit::BlockingLimit,
    price::Price,
    score::Choice,
    secret_link::Outage,
    service::Service,
    spec::JobSpec,
    start_time::DEFERRED,
    tenancy::Tenant,
};

use self::judge::Judge;
use crate::placement::{
    demand::{Demand, UnfitWorkers},
    memory::LeaderMemory,
    order::{is_behind_by_share, shares::Shares},
    planner::{Context, overdue_jobs, preemption::preempts_for},
    pools,
    verdict::{Blocker, PoolVerdict, WorkerVerdict},
};

/// The count at which [`Explanation::ahead`] is capped, to bound the cost of an explanation.
pub const MAX_AHEAD: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    Job(JobId),
    /// A spec that is not submitted.
    Spec {
        spec: &'a JobSpec,
        services: &'a [Service],
        /// The user who would submit the spec. `None` stands for an administrator.
        owner: Option<Caller>,
        team: Option<&'a str>,
        /// The team to charge if `team` is not set.
        charged_team: Option<&'a str>,
        /// The number of gang members, or 1 for any other job.
        machines: u32,
        is_exclusive: bool,
    },
}

impl Subject<'_> {
    /// The subject's demand, from the state alone. Returns `None` if the job does not exist.
    fn demand(self, state: &State) -> Option<Demand> {
        match self {
            Self::Job(id) => Demand::of(state, state.job(id)?),
            Self::Spec { spec, services, owner, team, charged_team, machines, is_exclusive } => Some(Demand {
                default_timeout_ms: None,
                spec: spec.clone(),
                services: services.to_vec(),
                anonymous: state.anonymous_pulls(owner, spec, services),
                footprint: Footprint { is_exclusive, ..Footprint::of(spec, None) },
                gpu_share: None,
                max_worker_size: MaxWorkerSize::default(),
                is_over_quota: false,
                tenant: Tenant::new(owner, team.map(str::to_owned), charged_team.map(str::to_owned)),
                machines: machines as usize,
                unfit: UnfitWorkers::default(),
            }),
        }
    }
}

/// The explanation of a job or a spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Whether the job waits, runs or has ended.
    pub standing: JobStanding,
    /// Number of jobs before it in the queue, at most [`MAX_AHEAD`]; `None` if it is not in the queue.
    pub ahead: Option<u64>,
    /// What keeps the job waiting; `None` if nothing does, or if the job is not pending.
    pub blocker: Option<Blocker>,
    /// Whether the job has waited so long that it goes before all shares, once older overdue jobs have started.
    pub is_overdue: bool,
    /// The worker that the job would be assigned to now.
    pub chosen: Option<WorkerId>,
    /// When the job is expected to be assigned; `None` if it is not pending.
    pub start: Option<StartEstimate>,
    /// The longest timeout with which the job would start now, because it would finish before reserved capacity is
    /// needed.
    pub backfill_timeout_ms: Option<u64>,
    /// The verdict on each worker, ordered by id. Workers that are terminated or removed are left out. Empty if the job
    /// is not pending.
    pub workers: Vec<(WorkerId, WorkerVerdict)>,
    /// What each pool could do for the job, ordered by name. Empty if the job is not pending.
    pub pools: Vec<(String, PoolVerdict)>,
    /// The pool that provisions, or would provision, a worker for the job.
    pub chosen_pool: Option<String>,
    /// The worker that is being provisioned for jobs like this one, if the job waits for it. Of several, this is the
    /// oldest order of the best pool.
    pub starting_worker: Option<WorkerId>,
    /// What an attempt pays where the job runs, or would run.
    pub price: Option<Price>,
    /// The latest progress message of a running job, or else the one that a user has reported.
    pub progress: Option<String>,
    /// The limit that the job waits for.
    pub limit: Option<BlockingLimit>,
    /// A job of lower priority in this job's way, which only its better share protects from preemption.
    pub protected: Option<JobId>,
    /// The secret source that the job waits for.
    pub outage: Option<Outage>,
    /// Whether the newest heartbeats of the workers were known. Only a leader knows them.
    pub has_heartbeats: bool,
}

/// Whether a job waits, runs or has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobStanding {
    NotSubmitted,
    /// The job waits.
    Pending,
    /// The job has a live attempt.
    Placed {
        attempt: AttemptRef,
        /// The worker that runs it.
        worker: WorkerId,
        /// When the process started, or when the attempt was assigned if the process does not run yet.
        since: Millis,
        /// Whether the process runs.
        running: bool,
        /// Why the scheduler chose this worker.
        choice: Choice,
    },
    Ended {
        /// The terminal state.
        state: JobState,
        reason: Reason,
        at: Millis,
    },
}

/// When a job is expected to be assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartEstimate {
    /// Now: in the scheduler's current or next plan.
    Now,
    /// When the backoff has ended.
    AfterBackoff(Millis),
    /// When the attempts that hold the capacity have timed out, at the latest, unless a job of higher priority comes.
    ByTimeouts(Millis),
    /// The expected start of the job's reservation, or of its new worker. It is an estimate, not a promise.
    Expected(Millis),
    Unknown,
}

/// Explains a job or a spec. `memory` contains what the leader knows from heartbeats, if this node is the leader.
/// Returns `None` if there is no such job.
pub fn explain(state: &State, memory: Option<&LeaderMemory>, now: Now, subject: Subject<'_>) -> Option<Explanation> {
    match subject {
        Subject::Spec { owner, .. } => Some(explain_pending(state, memory, now, None, owner, &subject.demand(state)?)),
        Subject::Job(id) => {
            let job = state.job(id)?;
            // A pending gang member has the same blocker as its gang.
            let gang = state.gang_of(id).filter(|_| job.state == JobState::Pending);
            let job = gang.and_then(|gang| state.job(gang)).unwrap_or(job);

            let mut explanation = match standing(state, job) {
                JobStanding::Pending => explain_pending(
                    state,
                    memory,
                    now,
                    Some(job),
                    Some(job.owner),
                    &demand_of(state, memory, now, job)?,
                ),
                standing => explain_not_pending(state, memory, standing),
            };
            if explanation.progress.is_none() {
                explanation.progress = state.reported_progress(id).map(str::to_owned);
            }
            Some(explanation)
        }
    }
}

/// Explains a job that runs or has ended.
fn explain_not_pending(state: &State, memory: Option<&LeaderMemory>, standing: JobStanding) -> Explanation {
    let progress = match standing {
        JobStanding::Placed { worker, attempt, .. } => memory.and_then(|memory| memory.progress(worker, attempt.job)),
        _ => None,
    };
    let price = match standing {
        JobStanding::Placed { attempt, running: true, .. } => {
            state.attempt(attempt.job, attempt.attempt).and_then(Attempt::price)
        }
        JobStanding::Placed { attempt, worker, .. } => state.price_on(attempt.job, worker),
        _ => None,
    };

    Explanation {
        standing,
        ahead: None,
        blocker: None,
        is_overdue: false,
        chosen: None,
        start: None,
        backfill_timeout_ms: None,
        workers: Vec::new(),
        pools: Vec::new(),
        chosen_pool: None,
        starting_worker: None,
        price,
        progress: progress.map(str::to_string),
        limit: None,
        protected: None,
        outage: None,
        has_heartbeats: memory.is_some(),
    }
}

pub(crate) fn demand_of(state: &State, memory: Option<&LeaderMemory>, now: Now, job: &Job) -> Option<Demand> {
    memory.map_or_else(|| Demand::of(state, job), |memory| Context { state, memory, now }.demand(job))
}

fn standing(state: &State, job: &Job) -> JobStanding {
    let live =
        state.attempt(job.id, job.attempt).into_iter().chain(state.round(job.id)).find(|attempt| attempt.is_live());
    match (&job.reason, live) {
        (Some(reason), _) => {
            let at = job.finished_at.unwrap_or_default();
            JobStanding::Ended { state: job.state, reason: (**reason).clone(), at }
        }
        (None, Some(attempt)) => JobStanding::Placed {
            attempt: attempt.id,
            worker: attempt.worker,
            since: attempt.started_at.unwrap_or(attempt.assigned_at),
            running: attempt.started_at.is_some(),
            choice: attempt.choice,
        },
        (None, None) => JobStanding::Pending,
    }
}

/// Explains a pending job, or an unsubmitted spec if `job` is `None`.
fn explain_pending(
    state: &State,
    memory: Option<&LeaderMemory>,
    now: Now,
    job: Option<&Job>,
    owner: Option<Caller>,
    demand: &Demand,
) -> Explanation {
    let spec = &demand.spec;
    let (reserved, precedence) = backfill::reservations(state, memory, now, job, owner, spec);
    let judge = Judge::new(state, memory, &reserved, now, job, demand).with_holders().with_precedence(precedence);
    let workers = judge.verdicts(state.known_workers());
    let ahead = job.is_none_or(|job| is_queued(state, job, now)).then(|| count_ahead(state, precedence.order));

    // Find the blocker. Causes that do not depend on workers come first.
    let pipeline_limit = job.and_then(|job| state.pipeline_limit(job));
    let waits_as_pipeline = pipeline_limit.is_some();
    let full_limit = pipeline_limit.or_else(|| reserved.blocking_limit_at(state, job?, precedence));
    let outage = memory.and_then(|memory| memory.outage(state, spec));
    let postponement = outage.as_ref().map(|_| Blocker::SecretSource).or_else(|| memory?.postponement(state, job?.id));
    let mut blocker = job_blocker(state, now, job, postponement, full_limit.is_some());
    if blocker.is_none() {
        blocker = apply_attempt_cap(judge.blocker(&workers), state, memory, ahead.unwrap_or_default());
    }
    let usage = memory.map(|memory| &memory.recent_usage);
    let is_overdue = job.is_some_and(|job| overdue_ids(state, memory, now).contains(&job.id));
    if blocker == Some(Blocker::NoCapacity)
        && !is_overdue
        && job.is_some_and(|job| is_behind_by_share(state, usage, now, job))
    {
        blocker = Some(Blocker::Share);
    }

    // Predict the start. A delayed job starts at the end of its delay, provided that a worker could take it.
    let mut start = match blocker {
        Some(Blocker::Backoff { until } | Blocker::Recovery { until }) if judge.blocker(&workers).is_none() => {
            StartEstimate::AfterBackoff(until)
        }
        Some(Blocker::StartAt { at }) if judge.blocker(&workers).is_none() => StartEstimate::AfterBackoff(Millis(at.0)),
        _ => backfill::expected_start(start_of(blocker, ahead, &workers, demand), blocker, &reserved, precedence),
    };
    if let (Some(Blocker::Limit), Some(job), Some(memory)) = (blocker, job, memory) {
        start = backfill::after_limit(start, Context { state, memory, now }, job, demand);
    }

    // If reservations may be in the way, find the timeout with which the job could backfill.
    let may_backfill =
        !waits_as_pipeline && matches!(blocker, Some(Blocker::NoCapacity | Blocker::Share | Blocker::Limit));
    let backfill_timeout_ms =
        if may_backfill { backfill::backfill_timeout_ms(state, &judge, &reserved, job, demand) } else { None };
    let protected = memory.filter(|_| may_backfill).and_then(|memory| {
        protection::protected_job(Context { state, memory, now }, precedence, demand, full_limit.as_ref())
    });

    let awaited = if blocker == Some(Blocker::Provisioning) { pools::awaited(state, demand, now.stamp) } else { None };
    let chosen_pool = pools::chosen(state, demand, now.stamp);
    let pool = chosen_pool.as_deref().and_then(|name| state.pool(name));
    let price = pool_estimates::price(state, demand, best_worker(&workers, demand), pool, now.stamp);
    if let (Some(Blocker::Provisioning), Some(pool), Some(ahead)) = (blocker, pool, ahead) {
        start = pool_estimates::start(pool, awaited, ahead, now.stamp).map_or(start, StartEstimate::Expected);
    }

    Explanation {
        standing: if job.is_some() { JobStanding::Pending } else { JobStanding::NotSubmitted },
        ahead,
        blocker,
        is_overdue,
        chosen: if blocker.is_none() { best_worker(&workers, demand) } else { None },
        start: Some(start),
        backfill_timeout_ms,
        workers,
        pools: pools::verdicts(state, demand, now.stamp),
        chosen_pool,
        starting_worker: awaited.map(|provisioned| provisioned.id),
        price,
        progress: None,
        limit: full_limit.filter(|_| blocker == Some(Blocker::Limit)),
        protected,
        outage: outage.filter(|_| blocker == Some(Blocker::SecretSource)),
        has_heartbeats: memory.is_some(),
    }
}

/// The overdue jobs. Only the leader knows them.
fn overdue_ids(state: &State, memory: Option<&LeaderMemory>, now: Now) -> Vec<JobId> {
    let Some(memory) = memory else { return Vec::new() };
    let shares = Shares::new(state, Some(&memory.recent_usage), now);
    let overdue = overdue_jobs(Context { state, memory, now }, shares.as_ref());
    overdue.iter().filter_map(|overdue| Some(state.queued_job(overdue.item.0)?.id)).collect()
}

/// Whether a pending job is in the queue: it is not delayed, not held, and has no unmet prerequisite.
fn is_queued(state: &State, job: &Job, now: Now) -> bool {
    job.not_before.is_none_or(|until| until <= now.stamp)
        && state.hold(job).is_none()
        && unmet_prerequisite(state, job.id).is_none()
}

/// The blocker that would keep a job waiting even if a worker were free.
fn job_blocker(
    state: &State,
    now: Now,
    job: Option<&Job>,
    postponement: Option<Blocker>,
    has_full_limit: bool,
) -> Option<Blocker> {
    let backoff = job.and_then(|job| job.not_before).filter(|until| *until > now.stamp);
    let prerequisite = job.and_then(|job| unmet_prerequisite(state, job.id));
    let start_at = job.filter(|job| job.attempt == 0).and_then(|job| state.job_options(job.id)?.start_at);

    match backoff {
        _ if job.is_some_and(|job| state.hold(job).is_some()) => Some(Blocker::Held),
        _ if job.is_some_and(|job| state.pipeline_limit(job).is_some()) => Some(Blocker::Limit),
        _ if prerequisite.is_some() => prerequisite,
        _ if postponement.is_some() && (backoff.is_none() || start_at.is_none()) => postponement,
        Some(until) => match start_at {
            Some(at) if until == DEFERRED || until.0 == at.0 => Some(Blocker::StartAt { at }),
            _ => Some(Blocker::of_delay(state, job, until)),
        },
        None if has_full_limit && job.is_some_and(|job| preempts_for(state, job.id)) => Some(Blocker::Preempting),
        None => has_full_limit.then_some(Blocker::Limit),
    }
}

/// Returns [`Blocker::ClusterFull`] if the job would get a worker, but the nodes lack the memory to start it after the
/// jobs `ahead`. Otherwise returns `blocker`.
pub(crate) fn apply_attempt_cap(
    blocker: Option<Blocker>,
    state: &State,
    memory: Option<&LeaderMemory>,
    ahead: u64,
) -> Option<Blocker> {
    let is_capped = memory.is_some_and(|memory| memory.attempts_left(state) <= ahead);
    if is_capped && matches!(blocker, None | Some(Blocker::Provisioning)) {
        Some(Blocker::ClusterFull)
    } else {
        blocker
    }
}

/// What a job must wait for before it enters the queue: dependencies, missing entries, or its array's running tasks.
pub(crate) fn unmet_prerequisite(state: &State, job: JobId) -> Option<Blocker> {
    state.job_options(job).filter(|options| options.blockers > 0)?;
    let open = state.open_dependencies(job);
    let missing = state.array(job).map_or(0, Array::missing_entries);
    Some(match (open, missing) {
        (0, 0) if state.array(job).is_some_and(Array::has_only_held_tasks) => Blocker::Held,
        (0, 0) => Blocker::MaxParallel,
        (0, missing) => Blocker::Entries { missing },
        (open, _) => Blocker::Dependencies { unfinished: open },
    })
}

/// When a job in the queue is expected to be assigned.
pub(crate) fn start_of(
    blocker: Option<Blocker>,
    ahead: Option<u64>,
    workers: &[(WorkerId, WorkerVerdict)],
    demand: &Demand,
) -> StartEstimate {
    match blocker {
        None | Some(Blocker::AwaitsBetter) => StartEstimate::Now,
        Some(Blocker::NoCapacity | Blocker::Preempting) if ahead == Some(0) && demand.machines == 1 => {
            earliest_fit(workers).map_or(StartEstimate::Unknown, StartEstimate::ByTimeouts)
        }
        _ => StartEstimate::Unknown,
    }
}

/// The number of jobs before a queue position, at most [`MAX_AHEAD`].
fn count_ahead(state: &State, order: QueuePosition) -> u64 {
    let mut walk = state.indexes().queue.walk();
    let mut count = 0;
    while let Some(item) = walk.next().filter(|(item, _)| *item < order && count < MAX_AHEAD) {
        walk.continue_class(item);
        count += 1;
    }
    count
}

/// The worker with the best score, and among equal scores the first. The worker that the job avoids is chosen only if
/// there is no other.
fn best_worker(workers: &[(WorkerId, WorkerVerdict)], demand: &Demand) -> Option<WorkerId> {
    let score = |verdict: &WorkerVerdict| match verdict {
        WorkerVerdict::Fits(score) => Some((true, score.total())),
        WorkerVerdict::Avoided(score) => Some((false, score.total())),
        _ => None,
    };
    let allowed = workers.iter().filter(|(worker, _)| !demand.unfit.has(*worker));
    let scored = allowed.filter_map(|(worker, verdict)| Some((score(verdict)?, Reverse(*worker))));
    scored.max().map(|(_, Reverse(worker))| worker)
}

fn earliest_fit(workers: &[(WorkerId, WorkerVerdict)]) -> Option<Millis> {
    let fit_times = workers.iter().filter_map(|(_, verdict)| match verdict {
        WorkerVerdict::NoCapacity { free_by, .. } => *free_by,
        _ => None,
    });
    fit_times.min()
}
