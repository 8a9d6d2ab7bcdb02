//! Why a job waits, or why it runs where it does.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    attempt::{Attempt, Reason, Score},
    limit::Limit,
    spec::{Constraint, duration},
    worker::SetAside,
};
use crate::{
    reason::{blocker_text, restriction_text},
    text::{text, time},
    verdict::{pool_text, worker_text},
};

/// What the scheduler would do with a job now, and why.
#[derive(Debug, Serialize, ToSchema)]
pub struct Explanation {
    /// The job's id; null if the explanation is for an unsubmitted spec.
    pub job_id: Option<String>,
    /// `not_submitted`, `pending`, `scheduled`, `running` or `ended`.
    pub standing: String,
    /// The attempt that is scheduled or running.
    pub attempt: Option<Attempt>,
    /// Why the job ended.
    pub reason: Option<Reason>,
    /// When the job ended.
    pub ended_at: Option<String>,
    /// The number of jobs before it in the queue, counted up to 10,000; null if it is not in the queue.
    pub ahead: Option<u64>,
    /// Why the job waits; null if nothing blocks it. `blocker_text` describes the value. One of `backoff`, `no_worker`,
    /// `none_suits`, `too_small`, `draining`, `none_takes_jobs`, `set_aside`, `lacking`, `ends_soon`, `no_room`,
    /// `preempting`, `heartbeat`, `awaits_better`, `avoids`, `failed_quickly`, or:
    ///
    /// - `making`, `not_made`: a worker is being provisioned, or cannot be provisioned now.
    /// - `held`: a user has to start the job.
    /// - `needs`: its dependencies have not ended.
    /// - `tasks_run`: the array has reached its `max_parallel`.
    /// - `entries`: some of the array's entries have not arrived.
    /// - `limit`: a limit is reached.
    /// - `share`: other queues or users go first under fair share.
    /// - `secret_source`: the source of a secret is down.
    /// - `space`: it returns files, and its owner holds more than an equal share of the nearly full disks.
    /// - `cluster_full`: the nodes are short of memory.
    /// - `too_few_workers`: there are fewer suitable workers than its `machines`.
    /// - `recovery`: the cluster was restored, and earlier leases have not expired.
    /// - `barred`: the suitable workers are restricted to other jobs.
    /// - `checking`: a worker could not start the job, and the others are checking whether they can.
    /// - `declined`: no suitable worker can start the job.
    /// - `start_at`: its start time is in the future.
    pub blocker: Option<String>,
    /// A human-readable description of the blocker.
    pub blocker_text: String,
    /// Human-readable details about the blocker.
    pub note: Option<String>,
    /// Whether the job has waited so long that it goes before all shares, once older overdue jobs have started.
    pub overdue: bool,
    /// When `backoff` or `recovery` ends.
    pub backoff_until: Option<String>,
    /// The worker that the job would be assigned to now.
    pub chosen_worker_id: Option<String>,
    /// When the job is expected to start.
    pub start: Option<Start>,
    /// With a timeout of at most this, such as `35m`, the job would start now, on capacity that is reserved for a later
    /// time; null: no timeout would help.
    pub backfill_timeout: Option<String>,
    /// The median run time of the owner's last ten successes with this name, or with this command if the job has no
    /// name. For an array, it is that of one task. Null if it is unknown.
    pub estimated_duration_ms: Option<u64>,
    /// What the job, or all tasks of an array, would cost in that time; null if it is unknown.
    pub estimated_cost: Option<f64>,
    /// The verdict on each worker, for at most 1,000 workers.
    pub workers: Vec<Verdict>,
    /// The number of workers that are not in `workers`.
    pub workers_left_off: u64,
    /// The verdict on each pool.
    pub pools: Vec<PoolVerdict>,
    /// For `making`: the first worker that is being provisioned for jobs like this one.
    pub making: Option<PendingWorker>,
    /// For `needs`, how many jobs have to end; for `entries`, how many are missing.
    pub open: Option<u32>,
    /// The latest progress that the running job has written, or else that a user has set.
    pub progress: Option<String>,
    /// The limit that it waits for, for `limit`.
    pub limit: Option<Limit>,
    /// Whether the leader was reached. Only the leader knows the latest heartbeats of the workers.
    pub heard: bool,
}

/// When a job is expected to start.
#[derive(Debug, Serialize, ToSchema)]
pub struct Start {
    /// `now`, `after_backoff`, `by_timeouts` (once the timeouts of other jobs have freed capacity), `expected` (the job
    /// has a reservation, or waits for a new worker) or `unknown`.
    pub kind: String,
    /// The time, for `after_backoff`; the latest time, for `by_timeouts`; an estimate, for `expected`.
    pub at: Option<String>,
}

/// Whether a worker could run a job, and why not. Fields that do not apply to the verdict are null or empty.
#[derive(Debug, Serialize, ToSchema)]
pub struct Verdict {
    /// The worker.
    pub worker_id: String,
    /// The name of its machine.
    pub hostname: String,
    /// `fits`, `avoided` (the job has just failed there), `tasks_fail` (its array's tasks fail quickly there),
    /// `unheard`, `no_room`, `takes_none`, `set_aside`, `lacking`,
    /// `ends_soon`, `too_small`, `other_team`, `not_isolating`, `other_owner`, `on_request`, `over_limit`, `declines`,
    /// `architecture` or `constraint`.
    pub verdict: String,
    /// The verdict with its details, for people to read. Its wording may change.
    pub text: String,
    /// For `fits`, `avoided` and `unheard`: the worker's score for the job.
    pub score: Option<Score>,
    /// For `no_room` and `too_small`: the resources that the worker is short of.
    pub lacks: Vec<Shortage>,
    /// For `no_room`: some of the jobs that occupy the worker.
    pub held_by: Vec<String>,
    /// The names of the jobs in `held_by`, in the same order; an empty string for a job without a name.
    pub held_by_names: Vec<String>,
    /// For `no_room`: whether the worker has free capacity that is reserved for the jobs in `held_by`.
    pub reserved: bool,
    /// For `no_room`: the latest time by which timeouts will have freed enough capacity; null if that is not certain.
    pub free_by: Option<String>,
    /// For `takes_none`: the worker's state.
    pub state: Option<String>,
    /// For `constraint` and `architecture`: the constraint that the worker does not meet.
    pub constraint: Option<UnmetConstraint>,
    /// For `unheard`: milliseconds since the leader received the worker's last heartbeat; null: it has received none.
    pub heard_ms_ago: Option<u64>,
    /// For `unheard`: whether the job waits for this worker's next heartbeat.
    pub awaited: bool,
    /// For `set_aside`: why and until when the worker is set aside.
    pub set_aside: Option<SetAside>,
    /// For `lacking`: the resource that the worker's machine is short of.
    pub lacking: Option<String>,
    /// For `ends_soon`: when the worker shuts down and its jobs are requeued.
    pub ends_at: Option<String>,
}

view! {
    /// Whether a pool could provision a worker for a job, and why not.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct PoolVerdict from pool: &v1::PoolVerdict {
        /// The pool.
        pub pool: String,
        /// `serves`, `other_images`, `unsuitable`, `no_provider`, `full`, `trouble` (its engine fails) or
        /// `image_fails`.
        pub verdict: String,
        /// The verdict with its details, for people to read. Its wording may change.
        pub text: String = pool_text(pool, time),
        /// The provider that would provision the worker, or that is failing.
        pub provider: Option<String> = text(&pool.provider),
        /// The kind of failure, such as `unreachable` or `image_missing`.
        pub failure: Option<String> = text(&pool.failure),
        /// The engine's error message, or details about the verdict. For `serves`: the pool that is preferred to this
        /// one.
        pub message: Option<String> = text(&pool.message),
        /// When provisioning is retried.
        pub next_try_at: Option<String> = time(pool.next_try_at_ms),
    }
}

view! {
    /// A worker that is being provisioned.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = Making)]
    pub struct PendingWorker from worker: &v1::MadeWorker {
        /// The worker.
        pub worker_id: String = worker.id.clone(),
        /// Its pool.
        pub pool: String,
        /// The provider that provisions it.
        pub provider: String,
        /// `wanted` (its provider has not answered yet), `pulling`, `created`, `started` or `enrolled`.
        pub phase: String,
        /// When the cluster ordered the worker.
        pub wanted_at: Option<String> = time(worker.wanted_at_ms),
        /// The engine's status message, such as `waits for a machine: Insufficient cpu`.
        pub message: Option<String> = text(&worker.message),
    }
}

view! {
    /// A resource that a worker is short of.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = Lack)]
    pub struct Shortage from lack: &v1::Lack {
        /// `slots`, `cpu_millis` (thousandths of a core), `memory_mb` (MiB), `storage_mb` (MiB) or `gpu`.
        pub what: String,
        /// How much the job needs.
        pub needed: u64,
        /// How much the worker has.
        pub there: u64,
    }
}

/// A constraint that a worker does not meet.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Unmet)]
pub struct UnmetConstraint {
    /// The constraint.
    #[serde(flatten)]
    pub constraint: Constraint,
    /// The worker's value of the attribute; null if it has none.
    pub actual: Option<String>,
}

impl From<&v1::GetSchedulingDecisionResponse> for Explanation {
    fn from(response: &v1::GetSchedulingDecisionResponse) -> Self {
        let start = || Start { kind: response.start.clone(), at: time(response.start_at_ms) };
        Self {
            job_id: text(&response.job_id),
            standing: response.standing.clone(),
            attempt: response.attempt.as_ref().map(Attempt::from),
            reason: response.reason.as_ref().map(Reason::from),
            ended_at: time(response.ended_at_ms),
            ahead: response.ahead,
            blocker: text(&response.blocker),
            blocker_text: restriction_text(response).unwrap_or_else(|| blocker_text(&response.blocker).to_owned()),
            open: Some(response.open).filter(|open| *open > 0),
            note: text(&response.note),
            progress: text(&response.progress),
            limit: response.limit.as_ref().map(Limit::from),
            overdue: response.overdue,
            backoff_until: time(response.backoff_until_ms),
            chosen_worker_id: text(&response.chosen_worker_id),
            start: (!response.start.is_empty()).then(start),
            backfill_timeout: duration(response.backfill_timeout_ms),
            workers: response.workers.iter().map(Verdict::from).collect(),
            estimated_duration_ms: response.estimated_duration_ms,
            estimated_cost: response.estimated_cost,
            workers_left_off: response.workers_left_off,
            pools: response.pools.iter().map(PoolVerdict::from).collect(),
            making: response.making.as_ref().map(PendingWorker::from),
            heard: response.heard,
        }
    }
}

impl From<&v1::WorkerVerdict> for Verdict {
    fn from(worker: &v1::WorkerVerdict) -> Self {
        let unmet =
            |constraint| UnmetConstraint { constraint: Constraint::from(constraint), actual: worker.actual.clone() };
        Self {
            worker_id: worker.worker_id.clone(),
            hostname: worker.hostname.clone(),
            verdict: worker.verdict.clone(),
            text: worker_text(worker, time),
            score: worker.score.as_ref().map(Score::from),
            lacks: worker.lacks.iter().map(Shortage::from).collect(),
            held_by: worker.held_by.clone(),
            held_by_names: worker.held_by_names.clone(),
            reserved: worker.reserved,
            free_by: time(worker.free_by_ms),
            state: text(&worker.state),
            constraint: worker.constraint.as_ref().map(unmet),
            heard_ms_ago: worker.heard_ms_ago,
            awaited: worker.awaited,
            set_aside: worker.set_aside.as_ref().map(SetAside::from),
            lacking: text(&worker.lacking),
            ends_at: time(worker.ends_at_ms),
        }
    }
}
