//! What the leader knows of the workers from their heartbeats, and what it remembers from one decision to the next.
//! None of this is replicated, so a new leader starts with what it can derive from the state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hodei_state::{
    State,
    ids::{Caller, JobId, Mono, NodeId, SessionId, UserId, WorkerId},
    index::queue::JobClass,
    job::Job,
    provider::ProvisionedWorker,
    registry::{SessionRef, Worker},
    score::Usage,
    secret_link::{Outage, Outages, reference_key},
    spec::JobSpec,
};
use imbl::{OrdMap, OrdSet};

use crate::placement::{
    array_failures::ArrayFailures,
    demand::Demand,
    order::{overdue::Overdue, usage::RecentUsage},
    planner::{backfill::estimates::Estimates, blocked::BlockedClasses, reserved::Reservation, short_jobs::ShortJobs},
    start_checks::StartChecks,
    verdict::Blocker,
};

/// How long a job that could run elsewhere waits for a better worker's heartbeat. The limit applies both per worker and
/// per job, and bounds the delay that a dead worker causes.
const HEARTBEAT_REPLY_TIMEOUT_MS: u64 = 500;
/// How long a node may take to connect to the leader again.
const RECONNECT_TIMEOUT_MS: u64 = 30_000;
/// How long a worker is still expected to answer after its heartbeat has become too old to base a lease on.
const OTHER_WORKER_MARGIN_MS: u64 = 5_000;

/// The newest confirmed heartbeat of a worker's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LatestHeartbeat {
    pub(crate) session: SessionId,
    pub(crate) sequence: u64,
    pub(crate) received: Mono,
    /// The latest receipt of any heartbeat of the session. Heartbeats may arrive out of order.
    pub(crate) last_received: Mono,
    /// Resource usage of the machine, from the newest heartbeat that reported it.
    pub(crate) usage: Option<Usage>,
    /// What the machine lacks to run jobs, from the newest heartbeat.
    pub(crate) shortage: Option<Arc<str>>,
    /// How many attempts the agent can queue, from the newest heartbeat.
    pub(crate) queue_capacity: u32,
    /// The progress messages of running jobs, from the newest heartbeat.
    pub(crate) progress: Arc<BTreeMap<JobId, String>>,
}

/// The progress of provisioning's walk through the queue, if the walk spans several calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WalkProgress {
    /// The classes that earlier calls have handled.
    pub(crate) handled: OrdSet<JobClass>,
    pub(crate) claims: Claims,
}

/// The pools and busy workers that earlier jobs wait for, and that later jobs must leave alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    /// The full pools whose next new worker is meant for an earlier job.
    pub(crate) pools: BTreeSet<String>,
    /// The busy workers that an earlier job waits for, because no pool can order a worker for that job.
    pub(crate) workers: BTreeSet<WorkerId>,
}

/// What the workers have reported in this term. The scheduler uses it in addition to the state. A clone costs O(1).
#[derive(Clone, Debug)]
pub struct LeaderMemory {
    pub(crate) elected_at: Mono,
    pub(crate) heartbeats: OrdMap<WorkerId, LatestHeartbeat>,
    /// Workers that were asked for a heartbeat and have not answered, with the time of the first request.
    pub(crate) asked: OrdMap<WorkerId, (SessionId, Mono)>,
    /// Jobs that wait for a better worker's heartbeat, with the start of their wait.
    pub(crate) awaiting_better: OrdMap<JobId, Mono>,
    /// The short jobs that each worker has finished recently.
    pub(crate) short_jobs: OrdMap<WorkerId, ShortJobs>,
    /// When each node was last connected to the leader.
    pub(crate) nodes: OrdMap<NodeId, Mono>,
    /// The classes whose first job could not start in earlier plans.
    pub(crate) blocked: BlockedClasses,
    /// The reservations of the last plan, oldest first.
    pub(crate) reservations: Arc<[Reservation]>,
    /// How long the last jobs of each owner and each array ran.
    pub(crate) estimates: Estimates,
    /// What queues and users have used, for fair share.
    pub(crate) recent_usage: RecentUsage,
    /// The overdue job that went first in the last plan.
    pub(crate) overdue: Option<Overdue>,
    /// Where [`crate::provision()`] resumes, if its last call did not reach the end of the queue.
    pub(crate) provision_progress: Option<WalkProgress>,
    /// The secret sources that are down.
    pub(crate) outages: Arc<Outages>,
    /// The users for whose further files the nodes have no space.
    pub(crate) over_share: Arc<BTreeSet<UserId>>,
    /// The maximum number of live attempts while the nodes are short of memory.
    pub(crate) attempt_cap: Option<u64>,
    pub(crate) start_checks: Arc<StartChecks>,
    pub(crate) array_failures: ArrayFailures,
}

impl LeaderMemory {
    /// What a leader knows when its term begins.
    pub(crate) fn elected(state: &State, now: Mono) -> Self {
        Self {
            elected_at: now,
            heartbeats: OrdMap::new(),
            asked: OrdMap::new(),
            awaiting_better: OrdMap::new(),
            short_jobs: OrdMap::new(),
            nodes: OrdMap::new(),
            blocked: BlockedClasses::default(),
            reservations: Arc::default(),
            estimates: Estimates::from_history(state),
            recent_usage: RecentUsage::default(),
            overdue: None,
            provision_progress: None,
            outages: Arc::default(),
            over_share: Arc::default(),
            attempt_cap: None,
            start_checks: Arc::default(),
            array_failures: ArrayFailures::from_history(state),
        }
    }

    /// A job's demand. Its field `unfit` lists the workers that are known to be unable to start the job.
    pub(crate) fn demand(&self, state: &State, job: &Job) -> Option<Demand> {
        let mut demand = Demand::of(state, job)?;
        if !self.start_checks.is_idle(state) {
            // If a worker has declined a member of a gang, that member's start check applies to the whole gang.
            let declined = state.gang_members(job.id).find(|member| state.declined(member.id).is_some());
            demand.unfit = self.start_checks.unfit(state, declined.unwrap_or(job), &demand.spec);
        }
        self.array_failures.exclude(state, job.id, &mut demand.unfit);
        Some(demand)
    }

    /// The workers that cannot start a job which other workers can start, each with an example of such a job.
    pub fn defects(&self) -> BTreeMap<WorkerId, JobId> {
        self.start_checks.defects()
    }

    /// The sequence number and the age in milliseconds of a session's newest confirmed heartbeat. The lease of a newly
    /// assigned attempt counts from this heartbeat.
    pub fn heartbeat(&self, on: SessionRef, now: Mono) -> Option<(u64, u64)> {
        let latest = self.latest(on)?;
        Some((latest.sequence, now.0.saturating_sub(latest.received.0)))
    }

    /// Milliseconds since the last confirmed heartbeat of a session, or since the election if there was none.
    pub fn silence_ms(&self, on: SessionRef, now: Mono) -> u64 {
        self.heartbeat(on, now).map_or(now.0.saturating_sub(self.elected_at.0), |(_, age)| age)
    }

    /// Resource usage of a session's machine when it was last reported.
    pub fn usage(&self, on: SessionRef) -> Option<Usage> {
        self.latest(on)?.usage
    }

    /// What a session's machine lacks, such as disk space, as a message for users. Such a worker gets no jobs.
    pub fn shortage(&self, on: SessionRef) -> Option<&str> {
        self.latest(on)?.shortage.as_deref()
    }

    /// The latest progress message of a job that runs on a worker.
    pub fn progress(&self, worker: WorkerId, job: JobId) -> Option<&str> {
        self.heartbeats.get(&worker)?.progress.get(&job).map(String::as_str)
    }

    /// How many attempts the worker's agent can queue in addition to those that it runs.
    pub(crate) fn queue_capacity(&self, worker: &Worker) -> u32 {
        self.latest(worker.session_ref()).map_or(0, |latest| latest.queue_capacity)
    }

    /// How many more attempts the nodes have memory for.
    pub(crate) fn attempts_left(&self, state: &State) -> u64 {
        self.attempt_cap.map_or(u64::MAX, |cap| cap.saturating_sub(state.counts().live_attempts))
    }

    /// Whether a node was connected to the leader within [`RECONNECT_TIMEOUT_MS`].
    pub(crate) fn is_connected(&self, node: NodeId, now: Mono) -> bool {
        let last = self.nodes.get(&node).copied().unwrap_or(self.elected_at);
        now < last.plus(RECONNECT_TIMEOUT_MS)
    }

    /// The short jobs that each worker has finished recently.
    pub(crate) fn short_jobs(&self) -> impl Iterator<Item = (&WorkerId, &ShortJobs)> {
        self.short_jobs.iter()
    }

    /// The deadline until which a job that could run elsewhere waits for this session's heartbeat. It counts from the
    /// request for the heartbeat, or from now if there was none yet.
    ///
    /// Returns `None` once the deadline has passed. Then no job waits for the session until it sends a heartbeat again.
    pub(crate) fn awaited_until(&self, on: SessionRef, now: Mono) -> Option<Mono> {
        let since = self.asked.get(&on.worker).filter(|(session, _)| *session == on.session).map(|(_, since)| *since);
        Some(since.unwrap_or(now).plus(HEARTBEAT_REPLY_TIMEOUT_MS)).filter(|until| now < *until)
    }

    /// Whether a worker may get jobs, apart from its capacity.
    pub(crate) fn may_take_jobs(&self, state: &State, worker: &Worker) -> bool {
        worker.takes_jobs()
            && !state.is_revoked(Caller::Agent(worker.id))
            && self.shortage(worker.session_ref()).is_none()
            && state.provisioned_worker(worker.id).is_none_or(ProvisionedWorker::takes_jobs)
    }

    /// Whether a worker has been silent so briefly that it will probably answer a request for a heartbeat.
    pub(crate) fn may_answer(&self, worker: &Worker, spec: &JobSpec, now: Mono) -> bool {
        let limit = (spec.lost_after_ms / 3).saturating_add(OTHER_WORKER_MARGIN_MS);
        self.silence_ms(worker.session_ref(), now) <= limit
    }

    /// The deadline until which a job may wait for better workers, or `None` if it has passed.
    pub(crate) fn may_await_better_until(&self, job: JobId, now: Mono) -> Option<Mono> {
        let since = self.awaiting_better.get(&job).copied();
        Some(since.unwrap_or(now).plus(HEARTBEAT_REPLY_TIMEOUT_MS)).filter(|until| now < *until)
    }

    pub(crate) fn latest(&self, on: SessionRef) -> Option<&LatestHeartbeat> {
        self.heartbeats.get(&on.worker).filter(|latest| latest.session == on.session)
    }

    pub(crate) fn latest_mut(&mut self, on: SessionRef) -> Option<&mut LatestHeartbeat> {
        self.heartbeats.get_mut(&on.worker).filter(|latest| latest.session == on.session)
    }

    /// Records a heartbeat. A heartbeat that arrives after a newer one of the same session updates only
    /// `last_received`.
    pub(crate) fn record_heartbeat(&mut self, on: SessionRef, sequence: u64, received: Mono) {
        self.asked.remove(&on.worker);

        match self.latest_mut(on) {
            None => {
                let latest = LatestHeartbeat {
                    session: on.session,
                    sequence,
                    received,
                    last_received: received,
                    usage: None,
                    shortage: None,
                    queue_capacity: 0,
                    progress: Arc::default(),
                };
                self.heartbeats.insert(on.worker, latest);
            }
            Some(latest) => {
                latest.last_received = latest.last_received.max(received);
                if sequence > latest.sequence {
                    latest.sequence = sequence;
                    latest.received = received;
                }
            }
        }
    }

    /// The first secret of a spec whose source is down.
    pub(crate) fn outage(&self, state: &State, spec: &JobSpec) -> Option<Outage> {
        spec.extras.iter().flat_map(|extras| &extras.secrets).find_map(|named| {
            let link = state.secret_link(state.secret_named(&named.name)?.id)?;
            let of_reference = || self.outages.get(&reference_key(&link.source, &link.reference));
            let error = self.outages.get(&link.source).or_else(of_reference)?.clone();
            Some(Outage { secret: named.name.clone(), source: link.source.clone(), error })
        })
    }

    /// Why a job must not start, whatever the workers could do. Decodes the job's spec only during an outage.
    pub(crate) fn postponement(&self, state: &State, job: JobId) -> Option<Blocker> {
        if !self.outages.is_empty() && state.spec(job).is_some_and(|spec| self.outage(state, &spec).is_some()) {
            return Some(Blocker::SecretSource);
        }

        let is_over_share = || state.job(job)?.owner.user().map(|user| self.over_share.contains(&user));
        (!self.over_share.is_empty() && is_over_share()? && state.returns_files(job)).then_some(Blocker::Space)
    }

    pub(crate) fn is_postponed(&self, state: &State, job: JobId) -> bool {
        self.postponement(state, job).is_some()
    }
}
