//! Decides which workers the cluster should create, and which it should release. It runs beside [`crate::plan()`], which
//! assigns jobs to the workers that exist.
//!
//! Jobs are never tied to workers. For each class of waiting jobs, in the order of the queue, the function subtracts
//! the free places on workers and the workers that are on their way, and wants workers for the rest. A pool serves a
//! class if it offers the job's image, if its workers would meet the job's demand, and if one of its providers
//! works. Jobs of later classes use the capacity that is left on the workers wanted for earlier ones.
//!
//! Of the pools that serve a class, it gets the one that it prefers, else the one with the fewest GPUs that it does not need, else the
//! smallest. What that pool cannot take goes to the next.
//!
//! A pool that has as many workers as it may have first releases those that no job needs, then preempts jobs of lower
//! priority.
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

mod ends;
mod orders;
pub mod pools;
pub(crate) mod prospect;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use self::{
    ends::{is_on_its_way, is_unused},
    pools::{expiry, next_try, ranked, unwanted, warm},
    prospect::{Prospect, prospect},
};
use super::{
    demand::{Demand, Purpose},
    explain::verdict::PoolVerdict,
    memory::LeaderMemory,
    scheduler::{Plan, limits::Planned, preemption::preempts_for, reserved::Reserved},
    start_checks::Unfit,
};
use crate::apply::MAX_REMOVALS;
use crate::command::Command;
use crate::format::more::More;
use crate::model::{
    fit,
    ids::{Caller, JobId, Millis, Now, WorkerId},
    job::Job,
    provider::{COST_CONTROL_LEVEL, MadeWorker, Phase, Pool, Provider},
    registry::{Capacity, Worker, WorkerState},
};
use crate::state::{
    State,
    index::queue::{Class, Order, class_of},
    providers::{counted, is_custom, size_of},
    tenancy::Tenancy,
};

/// Maximum number of classes that are looked at per call.
const MAX_CLASSES: usize = 1_000;
/// Maximum number of workers that are looked at per call, summed over all classes.
const MAX_PROBES: usize = 200_000;
/// Maximum number of attempts that one class preempts per call.
const MAX_PREEMPTIONS: usize = 16;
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
    pub(crate) go_on: Option<(Order, Class)>,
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
/// [`Liveness::provisioned`]: crate::Liveness::provisioned
#[must_use]
pub fn provision(state: &State, memory: &LeaderMemory, now: Now, plan: &Plan) -> Provision {
    if state.pools().next().is_none() && state.made_workers().next().is_none() {
        return Provision::default();
    }
    let mut provisioner = Provisioner::new(state, memory, now, plan);
    provisioner.time_out(memory, now);
    provisioner.serve_trials(memory);
    provisioner.serve_all(memory);
    provisioner.keep_warm();
    provisioner.release();
    provisioner.result
}

/// A worker that has, or will have, room for jobs.
struct AvailableWorker<'a> {
    worker: Cow<'a, Worker>,
    /// `None` if the cluster has not made it, or if this call wants it.
    made: Option<&'a MadeWorker>,
    /// `None` if it has enrolled by itself.
    pool: Option<&'a Pool>,
    /// The image that its jobs name.
    image: Option<String>,
    /// The size of its order.
    ordered: Capacity,
    tenancy: Tenancy,
    free: Capacity,
    /// How many more jobs it may run in its life.
    jobs_left: u64,
    /// The longest timeout that it will accept, if it does not exist yet.
    max_timeout_ms: Option<u64>,
}

impl<'a> AvailableWorker<'a> {
    fn new(worker: Cow<'a, Worker>, tenancy: Tenancy, pool: Option<&'a Pool>, made: Option<&'a MadeWorker>) -> Self {
        let image = made.and_then(|made| made.image.clone());
        let ordered = made.map(|made| made.size).unwrap_or_default();
        let jobs_left = made.map_or(u64::MAX, |made| jobs_left(made.jobs, made.assigned));
        Self { free: worker.free(), worker, made, pool, image, ordered, tenancy, jobs_left, max_timeout_ms: None }
    }

    fn expected(
        Prospect { worker, tenancy, max_timeout_ms }: Prospect,
        pool: &'a Pool,
        made: Option<&'a MadeWorker>,
    ) -> Self {
        Self { max_timeout_ms, ..Self::new(Cow::Owned(worker), tenancy, Some(pool), made) }
    }

    /// Its pool, if it does not exist yet.
    fn ordered_from(&self) -> Option<&'a Pool> {
        self.pool.filter(|_| self.worker.state == WorkerState::Creating)
    }

    fn purpose(&self) -> Purpose<'_> {
        self.pool.map(|pool| Purpose::of_order(pool, self.image.as_deref(), self.ordered)).unwrap_or_default()
    }

    fn suits(&self, state: &State, demand: &Demand, now: Millis) -> bool {
        demand.suits(&self.worker, &self.purpose(), &self.tenancy, now)
            && !demand.unfit.has(self.worker.id)
            && demand.spec.timeout_ms.zip(self.max_timeout_ms).is_none_or(|(timeout, max)| timeout <= max)
            && !self.is_ruled_out(state, demand, now)
    }

    fn is_ruled_out(&self, state: &State, demand: &Demand, now: Millis) -> bool {
        let Some(pool) = self.ordered_from() else { return false };
        let provider = self.worker.provider.as_ref().and_then(|name| state.provider(name));
        let ordered_at = self.made.map_or(now, |made| made.wanted_at);
        provider.is_some_and(|provider| orders::is_ruled_out(state, pool, provider, self.ordered, demand, ordered_at))
    }

    /// Takes places for at most so many jobs. Returns how many.
    fn take(&mut self, demand: &Demand, jobs: u64) -> u64 {
        let needed = &demand.needed();
        self.tenancy.serve(&demand.tenant);
        let places = self.free.times(needed).min(self.jobs_left).min(jobs);
        for _ in 0..places {
            self.free = self.free.minus(needed);
        }
        self.jobs_left -= places;
        places
    }
}

/// How many more jobs a worker may run. A `limit` of 0 is none.
fn jobs_left(limit: u32, assigned: u32) -> u64 {
    if limit == 0 { u64::MAX } else { limit.saturating_sub(assigned).into() }
}

struct Provisioner<'a> {
    state: &'a State,
    now: Millis,
    available: Vec<AvailableWorker<'a>>,
    /// Workers that a waiting job needs, or that are kept warm.
    needed: BTreeSet<WorkerId>,
    /// Workers that are [`unwanted`], or that are released to make room for others.
    released: BTreeSet<WorkerId>,
    /// What is kept free for other jobs.
    reserved: Reserved,
    /// The jobs that the plan assigns, or for which it makes room.
    planned: BTreeSet<JobId>,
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
        for id in &state.indexes.available {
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
            reserved: Reserved::new(state, Some(memory), now),
            planned: plan.jobs().collect(),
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

    /// Finds one further machine for each kind of job that only one worker has declined.
    fn serve_trials(&mut self, memory: &LeaderMemory) {
        let state = self.state;
        for job in memory.start_checks.trials(state) {
            let Some(demand) = memory.demand(state, job) else { continue };
            let item = (state.order(job, &demand.spec), class_of(&demand.spec, job.owner, state.terms(job.id)));
            self.serve(job, &demand, item, 1);
        }
    }

    /// Serves the waiting jobs in the order of the queue. Begins where the last call ended, if that did not come to the end.
    fn serve_all(&mut self, memory: &LeaderMemory) {
        let queue = &self.state.indexes.queue;
        let mut heads = queue.heads_from(memory.go_on);
        let mut waiting: Vec<_> = heads.by_ref().take(MAX_CLASSES).collect();
        let mut next = heads.next();
        let ended = self.state.backoff_ended(self.now);
        waiting.extend(ended.into_iter().filter(|item| next.is_none_or(|next| *item < next)));
        waiting.sort_unstable();
        let (mut planned, mut attempts_left) = (Planned::default(), memory.attempts_left(self.state));
        for item in waiting {
            if self.result.wants.len() >= MAX_WANTS {
                // The next call sees these workers, and begins at the head of the queue.
                return;
            }
            if self.probes >= MAX_PROBES {
                next = Some(item);
                break;
            }
            let (order, class) = item;
            let jobs = if queue.head(class) == Some(order) { queue.size(class).0 } else { 1 };
            let Some(job) = self.state.queued_job(order) else { continue };
            if self.reserved.full_limit(self.state, job, order).is_some() || memory.awaits_source(self.state, job.id) {
                continue;
            }
            let tasks = self.state.array(job.id);
            let jobs = jobs + tasks.map_or(0, |array| u64::from(array.startable().saturating_sub(1)));
            let jobs = jobs.saturating_sub(memory.start_checks.in_doubt(class));
            // What a limit or the nodes' memory holds back needs no worker.
            let jobs = u32::try_from(jobs.min(attempts_left)).unwrap_or(u32::MAX).min(planned.room(self.state, job));
            attempts_left -= u64::from(jobs);
            planned.add(self.state, job, jobs);
            if let Some(mut demand) = memory.demand(self.state, job).filter(|_| jobs > 0) {
                if demand.unfit.is_in_doubt {
                    demand.unfit = Unfit::default();
                }
                self.serve(job, &demand, item, jobs.into());
            }
        }
        self.result.go_on = next;
        self.saw_all = !self.goes_on && next.is_none();
        if next.is_some() {
            self.wake(self.now);
        }
    }

    /// Finds room for so many jobs of one class, and wants workers for the rest.
    fn serve(&mut self, job: &Job, demand: &Demand, (order, class): (Order, Class), mut left: u64) {
        let needed = demand.needed();
        let rank = self.reserved.rank(self.state, job, order);
        self.probes += self.available.len();
        for index in self.best_first(demand) {
            if left == 0 {
                return;
            }
            let available = &mut self.available[index];
            let free = self.reserved.left(available.worker.id, available.free, rank);
            if available.jobs_left > 0 && free.holds(&needed) && available.suits(self.state, demand, self.now) {
                left -= available.take(demand, free.times(&needed).min(left));
                self.needed.insert(available.worker.id);
            }
        }
        if left > 0 {
            self.want(demand, class, left);
        }
    }

    /// The indexes of the available workers that have capacity for a job: those that exist, then the orders by the rank of their
    /// pools. Otherwise a small job could count on the large machine of a later job, which would then order another.
    fn best_first(&self, demand: &Demand) -> Vec<usize> {
        let needed = demand.needed();
        let mut indexes: Vec<_> =
            (0..self.available.len()).filter(|index| self.available[*index].free.holds(&needed)).collect();
        let mut ranks = BTreeMap::new();
        indexes.sort_by_cached_key(|index| {
            let available = &self.available[*index];
            let pool = available.ordered_from()?;
            let provider = available.worker.provider.as_deref();
            let rank = || pools::rank(self.state, pool, provider, demand, self.now);
            Some(*ranks.entry((&pool.name, provider)).or_insert_with(rank))
        });
        indexes
    }

    fn want(&mut self, demand: &Demand, class: Class, mut left: u64) {
        let mut given_up = None;
        let mut is_served = false;
        let (state, now) = (self.state, self.now);
        for (pool, verdict) in ranked(state, demand, now) {
            if left == 0 {
                return;
            }
            let (provider, size, is_try) = match verdict {
                PoolVerdict::Serves { provider, size, one: true } if self.is_trying(pool, &provider, size) => continue,
                PoolVerdict::Serves { provider, size, one } => {
                    // One worker shows whether the next ones would be of use.
                    left = if one { 1 } else { left };
                    (provider, size, one)
                }
                PoolVerdict::ImageFails { next_try: None, failure, message, first } => {
                    given_up = Some((first, format!("{}: {message}", failure.name())));
                    continue;
                }
                PoolVerdict::ImageFails { next_try: Some(at), .. } => {
                    self.wake(at);
                    return;
                }
                PoolVerdict::Trouble { trouble, .. } => {
                    self.wake(trouble.next_try);
                    continue;
                }
                PoolVerdict::Unsuitable | PoolVerdict::TooSmall(_) | PoolVerdict::EndsTooSoon { .. } => {
                    next_try(state, pool, demand, now).into_iter().for_each(|at| self.wake(at));
                    continue;
                }
                PoolVerdict::Missing
                | PoolVerdict::OtherImages
                | PoolVerdict::Barred(_)
                | PoolVerdict::Declines
                | PoolVerdict::NoProvider
                | PoolVerdict::Full { .. } => continue,
            };
            let image = || fit::image(&demand.spec).map(str::to_string);
            let new_worker = || AvailableWorker {
                image: image(),
                ordered: size,
                jobs_left: jobs_left(pool.jobs_per_worker, 0),
                ..AvailableWorker::expected(
                    prospect(state, pool, state.provider(&provider), WorkerId(0), size, now),
                    pool,
                    None,
                )
            };
            while left > 0 && self.result.wants.len() < MAX_WANTS && self.may_grow(pool, &provider) {
                self.add(pool, &provider, image(), size);
                let mut worker = new_worker();
                left -= worker.take(demand, left);
                self.available.push(worker);
            }
            if left > 0 && !self.may_grow(pool, &provider) {
                let per_worker = new_worker().take(demand, left).max(1);
                self.make_room(pool, &provider, demand.spec.priority, class, left.div_ceil(per_worker), is_try);
            }
            is_served = true;
        }
        if let Some((first, message)) = given_up.filter(|_| !is_served) {
            self.give_up(class, first, message);
        }
    }

    /// Releases workers of a full pool that no job before this class needs. If there are not enough of them, preempts
    /// jobs of lower priority. The pool makes new workers once the old ones are gone.
    fn make_room(&mut self, pool: &Pool, provider: &str, priority: i32, class: Class, missing: u64, is_try: bool) {
        let state = self.state;
        let there = || counted(state, pool, provider);
        let is_idle = |made: &MadeWorker| state.live_attempts(made.id).next().is_none();
        let leaving =
            there().filter(|made| made.is_over() || (self.released.contains(&made.id) && is_idle(made))).count();
        let mut missing = usize::try_from(missing).unwrap_or(usize::MAX).saturating_sub(leaving);
        for made in there().filter(|made| !made.is_over()) {
            if missing == 0 {
                return;
            }
            // Jobs before this call's first one may need what is on its way. A try is not worth a machine's place in its queue.
            let unknown = (self.goes_on || (is_try && is_custom(state, made))) && is_on_its_way(state, made);
            let needed = self.needed.contains(&made.id) || self.released.contains(&made.id) || unknown;
            if !needed && is_idle(made) {
                self.released.insert(made.id);
                self.available.retain(|available| available.worker.id != made.id);
                missing -= 1;
            }
        }
        let in_pool = |worker| state.made_worker(worker).is_some_and(|made| made.pool == pool.name && !made.is_over());
        let cheaper = state.indexes.victims.iter().take_while(|(its, _)| *its < priority);
        let victims = cheaper.filter_map(|&(_, (worker, job, attempt))| {
            let may = state.may_be_preempted(state.job(job)?, &state.spec(job)?);
            let attempt = state.attempt(job, attempt).filter(|_| may && in_pool(worker))?;
            Some(attempt.id)
        });
        let jobs = state.indexes.queue.of_class(class).filter_map(|order| state.queued_job(order));
        // Each of the first jobs preempts one, and no other while that one ends.
        let jobs = jobs.take(missing.min(MAX_PREEMPTIONS));
        let pairs = jobs.filter(|job| !preempts_for(state, job.id) && !self.planned.contains(&job.id)).zip(victims);
        let preempt = pairs.map(|(job, attempt)| Command::Preempt { attempt, for_job: job.id });
        self.result.commands.extend(preempt);
    }

    /// Fails the jobs of a class that were already waiting at the first try.
    fn give_up(&mut self, class: Class, first: Millis, message: String) {
        let mut jobs: Vec<JobId> = Vec::new();
        for order in self.state.indexes.queue.of_class(class).take(MAX_REMOVALS) {
            let job = self.state.queued_job(order).filter(|job| self.state.queued_at(job) <= first);
            jobs.extend(job.map(|job| job.id));
        }
        if !jobs.is_empty() {
            self.result.commands.push(Command::FailJobs { jobs, message, more: More::default() });
        }
    }

    fn keep_warm(&mut self) {
        for pool in self.state.pools().filter(|pool| pool.warm > 0) {
            let is_own = |made: &MadeWorker| made.pool == pool.name && made.image.is_none();
            let own = self.available.iter().filter(|available| available.made.is_some_and(is_own));
            let own = own
                .filter(|available| available.purpose().shortfall(&available.worker, &Capacity::default()).is_none());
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

    /// Whether this call has ordered such a machine from a custom provider already. It is the try for all classes of jobs.
    fn is_trying(&self, pool: &Pool, provider: &str, size: Capacity) -> bool {
        self.state.provider(provider).is_some_and(Provider::is_custom)
            && self
                .result
                .wants
                .iter()
                .any(|want| want.pool == pool.name && want.provider == provider && want.size == size)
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
