//! Decides which workers the cluster should create, and which it should release. It runs beside [`crate::plan()`],
//! which assigns jobs to the workers that exist.
//!
//! Jobs are never tied to workers. [`provision`] walks the queue in the scheduler's order ([`walk`]). Each job counts
//! on the free capacity of an existing or starting worker, or else orders a new worker, whose spare capacity later jobs
//! can use. A pool **serves** a job if it offers the job's image, if its workers would meet the job's demand
//! ([`super::pools::orders`]), and if one of its providers works ([`super::pools`]).
//!
//! The pools that serve a job are ranked by the job's preferences, then by the fewest unneeded GPUs, then by the
//! smallest size. If the best pool is full, the job uses the next.
//!
//! If all of these pools are full, one of them replaces a worker that only later jobs could use ([`full_pools`]).
//!
//! A starting worker is released if the walk has seen all waiting jobs and none needs it. A worker is also released
//! when it has run its maximum number of jobs, or has been idle for too long. A worker that is too old, or no longer
//! matches its pool or provider, is drained first.
//!
//! # Failures
//!
//! - If workers fail because of their image or services, the pool tries three times in a row. Then the jobs that were
//!   waiting at the first try fail, unless another pool can serve them.
//! - After a transient failure of a registry or an engine, only jobs with the same image wait for the retry.
//! - Any other failure puts the provider into backoff. Its jobs try other pools, or wait.
//!
//! An order also fails if its machine starts but can run no job ([`deadlines`]), or if machines repeatedly exit during
//! their first jobs.

mod available;
mod deadlines;
mod full_pools;
mod walk;

use std::{borrow::Cow, collections::BTreeSet};

use hodei_state::{
    State,
    command::{Command, OrderWorker},
    extensions::Extensions,
    ids::{Caller, JobId, Millis, Now, WorkerId},
    provider::{COST_CONTROL_LEVEL, Phase, Pool, ProvisionedWorker},
    providers::counted_pool_size,
    registry::Capacity,
    service::{AnonymousPulls, Containers, Service},
    tenancy::Tenancy,
};

use self::{available::AvailableWorker, deadlines::is_awaiting_connection, full_pools::FullPools};
use crate::placement::{
    memory::{LeaderMemory, WalkProgress},
    planner::{Plan, reserved::Reservations},
    pools::{expiry, new_workers::is_unused, prediction::predict_worker, unwanted, warm},
};

/// Maximum number of workers that one call orders.
const MAX_ORDERS: usize = 64;

/// What the leader should propose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provision {
    /// Workers to order. The leader adds an id and a token to each and proposes [`Command::OrderWorker`].
    pub orders: Vec<PlannedWorker>,
    /// Commands to propose as they are.
    pub commands: Vec<Command>,
    /// When to call [`provision`] again, unless something changes before.
    pub wake_at: Option<Millis>,
    /// Where the next call resumes, if this one has used up its work budget.
    pub(crate) progress: Option<WalkProgress>,
}

/// A worker to order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedWorker {
    pub pool: String,
    /// The number of the worker within the pool.
    pub number: u64,
    pub provider: String,
    /// The image that the worker's jobs request, or `None` for the pool's own image.
    pub image: Option<String>,
    pub services: Vec<Service>,
    pub anonymous: AnonymousPulls,
    /// What the worker offers to jobs.
    pub size: Capacity,
}

impl PlannedWorker {
    /// The command that orders the worker. `secret` is the hash of the secret with which its agent will enroll.
    pub fn into_command(self, worker: WorkerId, secret: [u8; 32]) -> Command {
        let Self { pool, number, provider, image, services, anonymous, size } = self;
        let mut extensions = Extensions::default();
        if !services.is_empty() {
            extensions = extensions.with(OrderWorker::SERVICES, &services);
        }
        if let Some(anonymous) = anonymous.non_empty() {
            extensions = extensions.with(OrderWorker::ANONYMOUS_PULLS, &anonymous);
        }
        Command::OrderWorker(Box::new(OrderWorker { worker, secret, pool, number, provider, image, size, extensions }))
    }
}

/// Decides which workers to order and to release. `plan` is the plan that the leader has just computed. Pass the result
/// to [`Liveness::record_provision`].
///
/// [`Liveness::record_provision`]: crate::Liveness::record_provision
#[must_use]
pub fn provision(state: &State, memory: &LeaderMemory, now: Now, plan: &Plan) -> Provision {
    if state.pools().next().is_none() && state.provisioned_workers().next().is_none() {
        return Provision::default();
    }

    let mut provisioner = Provisioner::new(state, memory, now, plan);
    provisioner.enforce_deadlines(memory, now);
    provisioner.serve_trials(memory);
    provisioner.serve_all(memory, now);
    provisioner.keep_warm();
    provisioner.release();
    provisioner.result
}

/// The worker to which a command assigns a job.
fn assignee(command: &Command) -> Option<WorkerId> {
    match command {
        Command::Assign { on, .. } | Command::AssignAhead { on, .. } | Command::StartTask { on, .. } => Some(on.worker),
        _ => None,
    }
}

/// The existing workers that have a free slot and may get jobs.
fn existing_workers<'a>(state: &'a State, memory: &LeaderMemory) -> Vec<AvailableWorker<'a>> {
    let mut available = Vec::new();
    for id in &state.indexes().available {
        let Some(worker) = state.worker(*id).filter(|_| !state.is_revoked(Caller::Agent(*id))) else { continue };
        let provisioned = state.provisioned_worker(*id);

        // A new machine that lacks something, such as disk space, counts as usable until it recovers or its order
        // fails. Otherwise the waiting jobs would keep ordering more machines.
        let is_usable = memory.shortage(worker.session_ref()).is_none()
            || provisioned.is_some_and(|provisioned| is_unused(state, provisioned));
        if !is_usable || provisioned.is_some_and(|provisioned| !provisioned.takes_jobs()) {
            continue;
        }

        // A machine that lacks GPUs counts with the GPUs that were ordered, so that its jobs order no further machine.
        let mut worker = Cow::Borrowed(worker);
        if let Some(provisioned) = provisioned
            && state.lacks_gpus(provisioned)
        {
            worker.to_mut().capacity.gpu = provisioned.size.gpu;
        }

        let tenancy = state.tenancy(&worker);
        let pool = provisioned.and_then(|provisioned| state.pool(&provisioned.pool));
        let mut existing = AvailableWorker::new(state, worker, tenancy, pool, provisioned);
        existing.shared_gpus.clone_from(state.indexes().shared_gpus.on(*id));
        available.push(existing);
    }
    available
}

/// The workers that are ordered but not connected yet, as they are predicted to be.
fn expected_workers(state: &State) -> impl Iterator<Item = AvailableWorker<'_>> {
    let starting = state
        .provisioned_workers()
        .filter(|provisioned| provisioned.gone_at.is_none() && is_awaiting_connection(state, provisioned));
    starting.filter_map(|provisioned| {
        let pool = state.pool(&provisioned.pool)?;
        let provider = state.provider(&provisioned.provider);
        let predicted = predict_worker(state, pool, provider, provisioned.id, provisioned.size, provisioned.ordered_at);
        Some(AvailableWorker::expected(state, predicted, pool, Some(provisioned)))
    })
}

/// The working state of one call of [`provision`].
struct Provisioner<'a> {
    state: &'a State,
    now: Millis,
    available: Vec<AvailableWorker<'a>>,
    /// Workers that a waiting job needs, or that are kept warm.
    needed: BTreeSet<WorkerId>,
    /// Workers that are [`unwanted`], or that are released to free a place in a full pool.
    released: BTreeSet<WorkerId>,
    full: FullPools<'a>,
    /// The capacity that is reserved for waiting jobs.
    reserved: Reservations,
    /// The jobs that the plan assigns, or for which it preempts.
    planned: BTreeSet<JobId>,
    /// The workers to which the plan assigns jobs. These assignments are not in the state yet.
    filled: BTreeSet<WorkerId>,
    /// Whether this call resumes the walk of the previous call.
    is_resumed: bool,
    /// Whether this call has seen all waiting jobs. Only then is it known which workers no job needs.
    saw_all: bool,
    probes: usize,
    result: Provision,
}

impl<'a> Provisioner<'a> {
    fn new(state: &'a State, memory: &'a LeaderMemory, now: Now, plan: &Plan) -> Self {
        let mut available = existing_workers(state, memory);
        available.extend(expected_workers(state));
        let released = unwanted(state, now.stamp);
        available.retain(|available| !released.contains(&available.worker.id));

        // Jobs take workers from the front of the list, and the workers left over are released. Put the machines that
        // have not started last, so that they are released first. The sort is stable, so the newest are at the very
        // end.
        let is_unstarted =
            |provisioned: &ProvisionedWorker| provisioned.is_starting() && provisioned.phase != Phase::Started;
        available.sort_by_key(|available| available.provisioned.is_some_and(is_unstarted));

        Self {
            state,
            now: now.stamp,
            available,
            needed: BTreeSet::new(),
            released,
            full: FullPools::new(memory.provision_progress.as_ref().map_or_default(|earlier| earlier.claims.clone())),
            reserved: Reservations::new(state, Some(memory), now),
            planned: plan.jobs().collect(),
            filled: plan.commands.iter().filter_map(assignee).collect(),
            is_resumed: memory.provision_progress.is_some(),
            saw_all: false,
            probes: 0,
            result: Provision::default(),
        }
    }

    /// Fails the orders whose deadline has passed, and marks workers as gone if their provider cannot report that.
    fn enforce_deadlines(&mut self, memory: &LeaderMemory, now: Now) {
        let state = self.state;
        for provisioned in state.provisioned_workers().filter(|provisioned| provisioned.gone_at.is_none()) {
            let deadlines =
                [deadlines::disappearance(state, provisioned), deadlines::failure(state, memory, provisioned, now)];
            for (due, commands) in deadlines.into_iter().flatten() {
                if due <= self.now {
                    self.result.commands.extend(commands);
                    break;
                }
                self.wake(due);
            }
        }
    }

    /// Keeps as many spare workers as each pool's `warm` setting asks for, and orders those that are missing.
    fn keep_warm(&mut self) {
        for pool in self.state.pools().filter(|pool| pool.warm > 0) {
            let spare = self.available.iter().filter(|available| self.can_stay_warm(available, pool));
            let idle: Vec<_> = spare.map(|available| available.worker.id).take(pool.warm as usize).collect();
            let mut warm_count = u32::try_from(idle.len()).unwrap_or(u32::MAX);
            self.needed.extend(idle);

            let Some((provider, size)) = warm(self.state, pool, self.now) else { continue };
            while warm_count < pool.warm && self.result.orders.len() < MAX_ORDERS && self.may_grow(pool, &provider) {
                self.add_order(pool, &provider, Containers::default(), size);
                warm_count += 1;
            }
        }
    }

    /// Whether a worker counts as a warm worker of the pool: no waiting job needs it, and any user's default job could
    /// run on it.
    fn can_stay_warm(&self, available: &AvailableWorker<'_>, pool: &Pool) -> bool {
        available.provisioned.is_some_and(|provisioned| provisioned.pool == pool.name)
            && available.containers() == Containers::default()
            && available.purpose().shortfall(&available.worker, &Capacity::default()).is_none()
            && !self.released.contains(&available.worker.id)
            && !matches!(available.tenancy, Tenancy::Used(_))
            && !self.needed.contains(&available.worker.id)
    }

    /// Releases the workers that no job needs, drains the unwanted ones, and schedules a call for the next release.
    fn release(&mut self) {
        for provisioned in self.state.provisioned_workers().filter(|provisioned| !provisioned.is_retired()) {
            // Drain an unwanted worker even if it is idle: the plan may give it a job before this command is applied.
            let is_unwanted = self.released.contains(&provisioned.id);
            if is_unwanted && provisioned.takes_jobs() && self.state.feature_level() >= COST_CONTROL_LEVEL {
                let extensions = Extensions::default().with(Command::DRAIN, &());
                self.result.commands.push(Command::ReleaseWorker { worker: provisioned.id, extensions });
                continue;
            }

            if let Some(at) = expiry(self.state, provisioned).filter(|at| *at > self.now) {
                self.wake(at);
            }

            let is_busy = self.state.live_attempts(provisioned.id).next().is_some();
            if self.needed.contains(&provisioned.id) || is_busy {
                continue;
            }
            // If only part of the queue was examined, keep a starting worker: one of the other jobs may need it.
            if !self.saw_all && is_awaiting_connection(self.state, provisioned) && !is_unwanted {
                continue;
            }

            // No job needs the worker. A usable worker stays for its pool's idle timeout, and any other is released
            // now. So is one with services, whose health nothing checks after their start.
            let pool = self.state.pool(&provisioned.pool);
            let has_idle_services = self.saw_all && !self.state.worker_services(provisioned.id).is_empty();
            let is_due = pool.is_none()
                || has_idle_services
                || !provisioned.takes_jobs()
                || provisioned.is_starting()
                || is_unwanted;
            let idle_until = provisioned.active_at.plus(pool.map_or(0, |pool| pool.idle_ms));
            if is_due || idle_until <= self.now {
                self.result
                    .commands
                    .push(Command::ReleaseWorker { worker: provisioned.id, extensions: Extensions::default() });
            } else {
                self.wake(idle_until);
            }
        }
    }

    /// Whether the pool may have another worker from this provider.
    fn may_grow(&self, pool: &Pool, provider: &str) -> bool {
        counted_pool_size(self.state, pool, provider) + self.ordered_count(pool) < pool.max as usize
    }

    /// How many workers this call has ordered for the pool.
    fn ordered_count(&self, pool: &Pool) -> usize {
        self.result.orders.iter().filter(|order| order.pool == pool.name).count()
    }

    fn add_order(&mut self, pool: &Pool, provider: &str, containers: Containers<'_>, size: Capacity) {
        let number = pool.next_number + self.ordered_count(pool) as u64;
        self.result.orders.push(PlannedWorker {
            pool: pool.name.clone(),
            number,
            provider: provider.to_string(),
            image: containers.image.map(str::to_owned),
            services: containers.services.to_vec(),
            anonymous: containers.anonymous,
            size,
        });
    }

    fn wake(&mut self, at: Millis) {
        self.result.wake_at = self.result.wake_at.into_iter().chain([at]).min();
    }
}
