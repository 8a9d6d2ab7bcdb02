//! Decides which workers the cluster should create, and which it should release. It runs beside [`hodei_scheduler::plan()`], which
//! assigns jobs to the workers that exist.
//!
//! Jobs are never tied to workers. The function walks the queue in the scheduler's order (`walk`). Each job counts on a free place of a
//! worker that exists or is on its way, or else orders a worker. Later jobs use the capacity that is left on it. A pool serves a job if it
//! offers the job's image, if its workers would meet the job's demand (`orders`), and if one of its providers works (`pools`).
//!
//! Of the pools that serve a job, it gets the one that it prefers, else the one with the fewest GPUs that it does not need, else the
//! smallest. What that pool cannot take goes to the next.
//!
//! If all of them are full, the job takes the place of a worker that only later jobs could use (`full_pools`).
//!
//! A worker that is on its way, but that no job needs any more, is released once all waiting jobs were looked at. So is
//! a worker that has run all the jobs that it may, or that was idle for too long. A worker that is too old, or that a changed pool
//! or provider does not want, gets no more jobs and is released after its last one.
//!
//! # Failures
//!
//! If workers of an image fail because of the image, three tries are made within a minute. Then the jobs that waited
//! for the first try fail, unless another pool can serve them. If a registry or an engine fails for the moment, only
//! jobs with this image wait for the next try. Other failures concern the provider: it is left alone for a while, other
//! pools are tried, and the jobs wait. A machine that starts and then can run no job is a failed order too (`ends`).
//! So is one that ends under its first jobs, if that happens again and again.

mod available;
mod ends;
mod full_pools;
mod orders;
pub mod pools;
pub(crate) mod prospect;
mod walk;

use std::{borrow::Cow, collections::BTreeSet};

pub(crate) use self::walk::Progress;
use self::{
    available::AvailableWorker,
    ends::{is_on_its_way, is_unused},
    full_pools::FullPools,
    pools::{expiry, unwanted, warm},
    prospect::prospect,
};
use crate::{
    memory::LeaderMemory,
    planner::{Plan, reserved::Reserved},
};
use hodei_state::command::Command;
use hodei_state::more::More;
use hodei_state::{State, providers::size_of, tenancy::Tenancy};
use hodei_state::{
    ids::{Caller, JobId, Millis, Now, WorkerId},
    provider::{COST_CONTROL_LEVEL, MadeWorker, Phase, Pool},
    registry::Capacity,
};

/// Maximum number of workers that are wanted per call.
const MAX_WANTS: usize = 64;

/// What the leader should propose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provision {
    /// Workers to make. The leader adds an id and a token to each and proposes [`Command::WantWorker`].
    pub wants: Vec<Want>,
    /// Commands to propose as they are.
    pub commands: Vec<Command>,
    /// When to call [`provision`] again, unless something changes before.
    pub wake_at: Option<Millis>,
    /// Where the next call goes on, if this one has looked at too much.
    pub(crate) go_on: Option<Progress>,
}

/// A worker to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    pub pool: String,
    /// The number of the worker within the pool.
    pub number: u64,
    pub provider: String,
    /// The image that its jobs name; `None`: the pool's own image.
    pub image: Option<String>,
    /// What the worker offers to jobs.
    pub size: Capacity,
}

/// Decides which workers to make and to release. `memory` contains what the leader knows from heartbeats, and `plan` is
/// what it has just decided. Pass the result to [`Liveness::provisioned`].
///
/// [`Liveness::provisioned`]: hodei_scheduler::Liveness::provisioned
#[must_use]
pub fn provision(state: &State, memory: &LeaderMemory, now: Now, plan: &Plan) -> Provision {
    if state.pools().next().is_none() && state.made_workers().next().is_none() {
        return Provision::default();
    }
    let mut provisioner = Provisioner::new(state, memory, now, plan);
    provisioner.time_out(memory, now);
    provisioner.serve_trials(memory);
    provisioner.serve_all(memory, now);
    provisioner.keep_warm();
    provisioner.release();
    provisioner.result
}

/// The worker that gets a job by this command.
fn assignee(command: &Command) -> Option<WorkerId> {
    match command {
        Command::Assign { on, .. } | Command::AssignAhead { on, .. } | Command::StartTask { on, .. } => Some(on.worker),
        _ => None,
    }
}

struct Provisioner<'a> {
    state: &'a State,
    now: Millis,
    available: Vec<AvailableWorker<'a>>,
    /// Workers that a waiting job needs, or that are kept warm.
    needed: BTreeSet<WorkerId>,
    /// Workers that are [`unwanted`], or that are released to make room for others.
    released: BTreeSet<WorkerId>,
    full: FullPools<'a>,
    /// What is kept free for other jobs.
    reserved: Reserved,
    /// The jobs that the plan assigns, or for which it makes room.
    planned: BTreeSet<JobId>,
    /// The workers to which the plan assigns jobs. The state does not show these yet.
    filled: BTreeSet<WorkerId>,
    /// Whether this call goes on where the last one ended.
    goes_on: bool,
    /// Whether all waiting jobs were looked at. Only then is it known which workers no job needs.
    saw_all: bool,
    probes: usize,
    result: Provision,
}

impl<'a> Provisioner<'a> {
    fn new(state: &'a State, memory: &'a LeaderMemory, now: Now, plan: &Plan) -> Self {
        let mut available = Vec::new();
        for id in &state.indexes().available {
            let Some(worker) = state.worker(*id).filter(|_| !state.is_revoked(Caller::Agent(*id))) else { continue };
            let made = state.made_worker(*id);
            // A new machine that lacks something, or any that lacks GPUs, keeps its jobs from ordering others, until it recovers or fails.
            let is_of_use =
                memory.lacks(worker.session_ref()).is_none() || made.is_some_and(|made| is_unused(state, made));
            if is_of_use && made.is_none_or(MadeWorker::takes_jobs) {
                let mut worker = Cow::Borrowed(worker);
                if let Some(made) = made.filter(|made| state.lacks_gpus(made)) {
                    worker.to_mut().capacity.gpu = made.size.gpu;
                }
                let tenancy = state.tenancy(&worker);
                let pool = made.and_then(|made| state.pool(&made.pool));
                available.push(AvailableWorker::new(worker, tenancy, pool, made));
            }
        }
        for made in state.made_workers().filter(|made| made.gone_at.is_none()) {
            if let (true, Some(pool)) = (is_on_its_way(state, made), state.pool(&made.pool)) {
                let prospect =
                    prospect(state, pool, state.provider(&made.provider), made.id, made.size, made.wanted_at);
                available.push(AvailableWorker::expected(prospect, pool, Some(made)));
            }
        }
        let released = unwanted(state, now.stamp);
        available.retain(|one| !released.contains(&one.worker.id));
        // The last ones are released first: those that have not started, and among them the newest.
        available.sort_by_key(|one| one.made.is_some_and(|made| made.is_coming() && made.phase != Phase::Started));
        let (needed, result) = Default::default();
        Self {
            state,
            now: now.stamp,
            available,
            needed,
            released,
            full: FullPools::new(memory.go_on.as_ref().map(|earlier| earlier.claims.clone()).unwrap_or_default()),
            reserved: Reserved::new(state, Some(memory), now),
            planned: plan.jobs().collect(),
            filled: plan.commands.iter().filter_map(assignee).collect(),
            goes_on: memory.go_on.is_some(),
            saw_all: false,
            probes: 0,
            result,
        }
    }

    /// Fails the orders whose deadline has passed, and ends the workers that no provider watches.
    fn time_out(&mut self, memory: &LeaderMemory, now: Now) {
        let state = self.state;
        for made in state.made_workers().filter(|made| made.gone_at.is_none()) {
            for (due, commands) in
                [ends::disappearance(state, made), ends::failure(state, memory, made, now)].into_iter().flatten()
            {
                if due <= self.now {
                    self.result.commands.extend(commands);
                    break;
                }
                self.wake(due);
            }
        }
    }

    fn keep_warm(&mut self) {
        for pool in self.state.pools().filter(|pool| pool.warm > 0) {
            let is_own = |made: &MadeWorker| made.pool == pool.name && made.image.is_none();
            let own = self.available.iter().filter(|available| available.made.is_some_and(is_own));
            let own = own
                .filter(|available| available.purpose().shortfall(&available.worker, &Capacity::default()).is_none());
            let own = own.filter(|available| !self.released.contains(&available.worker.id));
            let own = own.filter(|available| !matches!(available.tenancy, Tenancy::Used(_)));
            let idle = own.map(|available| available.worker.id).filter(|id| !self.needed.contains(id));
            let idle: Vec<_> = idle.take(pool.warm as usize).collect();
            let mut there = u32::try_from(idle.len()).unwrap_or(u32::MAX);
            self.needed.extend(idle);
            let Some((provider, size)) = warm(self.state, pool, self.now) else { continue };
            while there < pool.warm && self.result.wants.len() < MAX_WANTS && self.may_grow(pool, &provider) {
                self.add(pool, &provider, None, size);
                there += 1;
            }
        }
    }

    /// Releases workers that no job needs, drains unwanted ones, and tells when the next one is due.
    fn release(&mut self) {
        let mut wake = None;
        for made in self.state.made_workers().filter(|made| !made.is_over()) {
            let is_busy = self.state.live_attempts(made.id).next().is_some();
            // The plan may give it a job before this command is applied.
            if self.released.contains(&made.id) && made.takes_jobs() && self.state.feature_level() >= COST_CONTROL_LEVEL
            {
                let more = More::default().with(Command::DRAIN, &());
                self.result.commands.push(Command::ReleaseWorker { worker: made.id, more });
                continue;
            }
            wake = wake.into_iter().chain(expiry(self.state, made).filter(|at| *at > self.now)).min();
            if self.needed.contains(&made.id) || is_busy {
                continue;
            }
            if !self.saw_all && is_on_its_way(self.state, made) && !self.released.contains(&made.id) {
                continue;
            }
            let pool = self.state.pool(&made.pool);
            let is_due = pool.is_none() || !made.takes_jobs() || made.is_coming() || self.released.contains(&made.id);
            let idle_until = made.active_at.plus(pool.map_or(0, |pool| pool.idle_ms));
            if is_due || idle_until <= self.now {
                self.result.commands.push(Command::ReleaseWorker { worker: made.id, more: More::default() });
            } else {
                wake = wake.into_iter().chain([idle_until]).min();
            }
        }
        wake.into_iter().for_each(|at| self.wake(at));
    }

    /// Whether the pool may have another worker from this provider.
    fn may_grow(&self, pool: &Pool, provider: &str) -> bool {
        size_of(self.state, pool, provider) + self.wanted(pool) < pool.max as usize
    }

    /// How many workers this call has wanted for the pool.
    fn wanted(&self, pool: &Pool) -> usize {
        self.result.wants.iter().filter(|want| want.pool == pool.name).count()
    }

    fn add(&mut self, pool: &Pool, provider: &str, image: Option<String>, size: Capacity) {
        let number = pool.next + self.wanted(pool) as u64;
        self.result.wants.push(Want { pool: pool.name.clone(), number, provider: provider.to_string(), image, size });
    }

    fn wake(&mut self, at: Millis) {
        self.result.wake_at = self.result.wake_at.into_iter().chain([at]).min();
    }
}
