//! Reservations: capacity of a worker and places in limits that later jobs may not take from a waiting job.
//!
//! A plan makes a reservation when it reaches a job that has waited long enough ([`crate::leader::scheduler::blocked`]), so the
//! reservation binds only the jobs that the plan takes afterwards. The next plan decides anew. Therefore nothing is
//! reserved for a job that may not start, or against a job with a better fair share.
//!
//! A *firm* reservation holds from the beginning of each plan, until its job starts. A reservation becomes firm when
//! something was paid for it: attempts were preempted, or, with weights, capacity stayed idle. Otherwise the order of
//! the shares could change just before the job fits, again and again.
//!
//! An array that runs as many tasks as it may at once gives up nothing when a task ends, and could keep a later job waiting to its
//! last task. So a reservation *passes* such arrays of the same priority once only they are in its way, and then holds like a firm one.
//!
//! A gang keeps its place between rounds: it has a reservation while its round stops, in its backoff, and at once in the queue.
//!
//! A reservation never binds the holder of an earlier one, so two jobs never wait for each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{pipelines::claims, waiting::choose_workers};
use crate::leader::{memory::LeaderMemory, order::shares::Party};
use crate::model::{
    gang::Cause,
    ids::{JobId, Now, WorkerId},
    job::{Attempt, Job, JobState},
    limit::{Bound, FullLimit, Group, LimitKey, Measure},
    registry::{Capacity, Worker},
    spec::defaults::BACKOFF_MAX_MS,
};
use crate::state::{
    State,
    index::{
        position,
        queue::{Class, Order, class_of},
    },
};

/// Maximum number of reservations of one worker or limit, without those of preemption. It bounds the cost of a decision.
const MAX_PER_RESOURCE: usize = 32;

/// What decides which reservations bind a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rank {
    /// `None` for a spec that is not submitted.
    pub(crate) job: Option<JobId>,
    pub(crate) order: Order,
    /// `None` without weights.
    pub(crate) party: Option<Party>,
}

impl Rank {
    pub(crate) fn of(state: &State, job: &Job, order: Order) -> Self {
        let party = state.indexes.groups.has_weights().then(|| state.queue_and_user(job));
        Self { job: Some(job.id), order, party }
    }
}

/// What is reserved for one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) job: JobId,
    pub(crate) class: Class,
    pub(crate) rank: Rank,
    /// Of the job's own party, only the jobs after this place in the queue are bound.
    pub(crate) before: Order,
    /// None while the job waits for a limit; several only for a gang.
    pub(crate) workers: Vec<WorkerId>,
    /// What is reserved on each worker.
    pub(crate) needed: Capacity,
    /// What the job needs of each is reserved.
    pub(crate) limits: Vec<Bound>,
    pub(crate) is_firm: bool,
    /// The arrays that are bound although they are ahead in the queue.
    pub(crate) passes: BTreeSet<JobId>,
}

impl Reservation {
    /// The reservation of a job for which attempts are preempted. These still hold `releasing`, which is not free yet
    /// and needs no reservation.
    pub(crate) fn preempting(state: &State, job: &Job, worker: WorkerId, releasing: &Capacity) -> Option<Self> {
        let spec = state.spec(job.id)?;
        let order = state.order(job, &spec);
        Some(Self {
            job: job.id,
            class: class_of(&spec, job.owner, state.terms(job.id)),
            rank: Rank::of(state, job, order),
            before: order,
            workers: vec![worker],
            needed: Capacity::needed(&spec.resources).minus(releasing),
            limits: state.limits_on(job).collect(),
            is_firm: true,
            passes: BTreeSet::new(),
        })
    }

    /// The reservation of a gang whose round is stopping, and which is therefore not in the queue. It keeps the workers of the members
    /// that have ended, unless these had to leave.
    fn stopping(state: &State, gang: JobId) -> Option<Self> {
        state.array(gang).filter(|array| array.tasks.live > 0)?;
        state.round(gang).find(|attempt| attempt.taken_back.is_some())?;
        let left = state.round(gang).filter(|attempt| !attempt.is_live() && Cause::of(attempt) > Cause::Lost);
        let workers: Vec<_> = left.map(|attempt| attempt.worker).collect();
        let on_first = Self::preempting(state, state.job(gang)?, *workers.first()?, &Capacity::default())?;
        Some(Self { workers, limits: Vec::new(), ..on_first })
    }

    fn has_passed(&self, rank: Rank) -> bool {
        rank.job.is_some_and(|job| self.passes.contains(&job))
    }

    pub(crate) fn resources(&self) -> impl Iterator<Item = Resource> {
        self.workers
            .iter()
            .copied()
            .map(Resource::Worker)
            .chain(self.limits.iter().map(|bound| Resource::Limit(bound.key)))
    }

    /// How much of a limit is reserved.
    fn amount(&self, limit: LimitKey) -> u64 {
        self.limits.iter().find(|bound| bound.key == limit).map_or(0, |bound| bound.needed)
    }

    /// A reservation of the last plan as it applies now; `None` if its job no longer waits for it.
    fn renewed(&self, state: &State, now: Now) -> Option<Self> {
        // A job whose backoff has just ended is not in the queue yet.
        let is_due = |job: &Job| {
            job.not_before.is_some_and(|at| at <= now.stamp && state.indexes.backoff.contains(&(at, position(job))))
        };
        let is_queued = state.indexes.queue.contains(self.class, self.rank.order);
        let job = state.job(self.job).filter(|job| is_queued || is_due(job))?;
        if !self.workers.is_empty() && state.full_limit(job).is_some() {
            return None;
        }
        let needed = Capacity::needed(&state.spec(job.id)?.resources);
        let mut renewed = Self { rank: Rank::of(state, job, self.rank.order), needed, ..self.clone() };
        // A plan reaches only the first job of a class that waits, so any other must not hold up those ahead.
        renewed.passes.retain(|_| state.indexes.queue.head(self.class) == Some(self.rank.order));
        Some(renewed)
    }
}

/// What can be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Worker(WorkerId),
    Limit(LimitKey),
}

/// All reservations, numbered in the order in which they were made.
#[derive(Debug, Default)]
pub(crate) struct Reserved {
    all: BTreeMap<usize, Reservation>,
    by_job: BTreeMap<JobId, usize>,
    by_resource: BTreeSet<(Resource, usize)>,
    /// The places that pipelines keep from the jobs behind them.
    claims: BTreeMap<Group, Order>,
}

impl Reserved {
    /// What is reserved now. `memory`: what the leader knows, if this node leads.
    pub(crate) fn new(state: &State, memory: Option<&LeaderMemory>, now: Now) -> Self {
        Self::renew(state, memory, now, memory.into_iter().flat_map(|memory| memory.reservations.iter()))
    }

    /// What is reserved when a plan begins: the firm reservations, and those of classes that the plan passes over. A job
    /// whose secret source is down keeps none.
    pub(crate) fn for_plan(state: &State, memory: &LeaderMemory, now: Now) -> Self {
        let holds = |one: &&Reservation| {
            (one.is_firm || !one.passes.is_empty() || memory.blocked.is_passed_over(one.class))
                && !memory.awaits_source(state, one.job)
        };
        Self::renew(state, Some(memory), now, memory.reservations.iter().filter(holds))
    }

    fn renew<'a>(
        state: &State,
        memory: Option<&LeaderMemory>,
        now: Now,
        earlier: impl Iterator<Item = &'a Reservation>,
    ) -> Self {
        let mut reserved = Self { claims: claims(state), ..Self::default() };
        earlier.filter_map(|one| one.renewed(state, now)).for_each(|one| reserved.put(one));
        // The state knows of preemptions, so their reservations survive an election.
        let mut releasing: BTreeMap<(JobId, WorkerId), Capacity> = BTreeMap::new();
        for &(for_job, (worker, victim, _)) in &state.indexes.preempted {
            let holds = state.spec(victim).map_or_else(Capacity::default, |spec| Capacity::needed(&spec.resources));
            let sum = releasing.entry((for_job, worker)).or_default();
            *sum = sum.plus(&holds);
        }
        let may_start =
            |job: &&Job| job.state == JobState::Pending && state.hold(job).is_none() && state.full_limit(job).is_none();
        for ((job, worker), releasing) in releasing {
            let job = state.job(job).filter(may_start);
            if let Some(reservation) = job.and_then(|job| Reservation::preempting(state, job, worker, &releasing)) {
                reserved.put(reservation);
            }
        }
        for gang in state.indexes.paused_gangs.iter().copied() {
            if let Some(one) =
                Reservation::stopping(state, gang).or_else(|| reserved.in_backoff(state, memory?, now, gang))
            {
                reserved.put(one);
            }
        }
        reserved
    }

    /// The reservation of a gang in its backoff. Of a longer backoff than the default maximum, only the end keeps workers idle.
    /// A gang that was declined has none, because that may go on for ever. Nor has one that fails again sooner than its backoff lasts.
    fn in_backoff(&self, state: &State, memory: &LeaderMemory, now: Now, gang: JobId) -> Option<Reservation> {
        let job = state.job(gang)?;
        let until = job.not_before.filter(|at| now.stamp < *at && *at <= now.stamp.plus(BACKOFF_MAX_MS))?;
        let ended_at = state.round(gang).filter_map(|attempt| Some(attempt.end.as_ref()?.at)).max()?;
        let repaid_until =
            |attempt: &Attempt| state.as_timer(ended_at).plus(ended_at.0.saturating_sub(attempt.assigned_at.0));
        state.round(gang).find(|attempt| attempt.id.attempt == 1 || until <= repaid_until(attempt))?;
        let has_run = state.round(gang).all(|attempt| !attempt.is_live() && Cause::of(attempt) != Cause::Declined);
        if !has_run || state.hold(job).is_some() || state.full_limit(job).is_some() || memory.awaits_source(state, gang)
        {
            return None;
        }
        let demand = memory.demand(state, job)?;
        let rank = Rank::of(state, job, state.order(job, &demand.spec));
        let workers = choose_workers(state, memory, now, job, &demand, |worker| self.is_taken(worker.id, rank))?;
        let on_first = Reservation::preempting(state, job, *workers.first()?, &Capacity::default())?;
        Some(Reservation { workers, is_firm: rank.party.is_some(), ..on_first })
    }

    /// Adds a reservation. It replaces an earlier one of the same job, and keeps that one's number.
    pub(crate) fn put(&mut self, reservation: Reservation) {
        let next = self.all.last_key_value().map_or(0, |(last, _)| last + 1);
        let number = self.by_job.get(&reservation.job).copied().unwrap_or(next);
        self.release(reservation.job);
        self.by_job.insert(reservation.job, number);
        self.by_resource.extend(reservation.resources().map(|resource| (resource, number)));
        self.all.insert(number, reservation);
    }

    /// Adds a reservation that also binds the later jobs of its party that have one already.
    pub(crate) fn put_before_later_jobs(&mut self, reservation: Reservation) {
        let numbers = reservation.resources().flat_map(|it| self.by_resource.range((it, 0)..=(it, usize::MAX)));
        let numbers: BTreeSet<usize> = numbers.map(|(_, number)| *number).collect();
        let Rank { party, order, .. } = reservation.rank;
        let others = numbers.iter().filter_map(|number| self.all.get(number));
        let later: Vec<_> = others.filter(|one| one.rank.party == party && one.rank.order > order).cloned().collect();
        self.put(reservation);
        for one in later {
            self.release(one.job);
            self.put(one);
        }
    }

    pub(crate) fn release(&mut self, job: JobId) {
        let Some((number, reservation)) = self.by_job.remove(&job).and_then(|at| self.all.remove_entry(&at)) else {
            return;
        };
        for resource in reservation.resources() {
            self.by_resource.remove(&(resource, number));
        }
    }

    pub(crate) fn of(&self, job: JobId) -> Option<&Reservation> {
        self.all.get(self.by_job.get(&job)?)
    }

    /// Makes the reservations firm that keep a job from a resource.
    pub(crate) fn make_firm(&mut self, resource: Resource, rank: Rank) {
        for job in self.binding(resource, rank).map(|one| one.job).collect::<Vec<_>>() {
            if let Some(reservation) = self.by_job.get(&job).and_then(|number| self.all.get_mut(number)) {
                reservation.is_firm = true;
            }
        }
    }

    /// The capacity of a worker that a job must leave to others.
    pub(crate) fn on_worker(&self, worker: WorkerId, rank: Rank) -> Capacity {
        self.binding(Resource::Worker(worker), rank).fold(Capacity::default(), |sum, one| sum.plus(&one.needed))
    }

    /// The part of a worker's free capacity that a job may use.
    pub(crate) fn left(&self, worker: WorkerId, free: Capacity, rank: Rank) -> Capacity {
        free.minus(&self.on_worker(worker, rank))
    }

    /// The jobs for which capacity of a worker is reserved from a job.
    pub(crate) fn for_jobs(&self, worker: WorkerId, rank: Rank) -> impl Iterator<Item = JobId> {
        self.binding(Resource::Worker(worker), rank).map(|one| one.job)
    }

    /// How much of what is `free` of a limit a job may use.
    pub(crate) fn left_of(&self, limit: LimitKey, free: u64, rank: Rank) -> u64 {
        let free = free.saturating_sub(self.is_claimed(limit, rank).into());
        self.binding(Resource::Limit(limit), rank).fold(free, |free, one| free.saturating_sub(one.amount(limit)))
    }

    /// Whether a pipeline ahead of a job keeps a place in a limit.
    pub(crate) fn is_claimed(&self, (group, measure): LimitKey, rank: Rank) -> bool {
        measure == Measure::Jobs && self.claims.get(&group).is_some_and(|order| *order < rank.order)
    }

    /// How much of a limit is reserved for jobs before this place in the queue.
    pub(crate) fn before(&self, limit: LimitKey, order: Order) -> u64 {
        let numbers = self.by_resource.range((Resource::Limit(limit), 0)..=(Resource::Limit(limit), usize::MAX));
        let all = numbers.filter_map(|(_, number)| self.all.get(number));
        all.filter(|one| one.rank.order < order).map(|one| one.amount(limit)).sum()
    }

    /// The first limit that keeps a job from starting, because its places are taken or reserved.
    pub(crate) fn full_limit(&self, state: &State, job: &Job, order: Order) -> Option<FullLimit> {
        state.full_limit(job).or_else(|| {
            let rank = Rank::of(state, job, order);
            state.first_limit(job, |limit, free| self.left_of(limit, free, rank))
        })
    }

    /// Whether the empty worker would hold the job beside those for which it is reserved already.
    pub(crate) fn has_capacity(&self, worker: &Worker, needed: &Capacity, rank: Rank) -> bool {
        let ahead = || self.ahead(Resource::Worker(worker.id), rank);
        ahead().count() < MAX_PER_RESOURCE
            && worker.capacity.holds(&ahead().fold(*needed, |sum, one| sum.plus(&one.needed)))
    }

    /// Whether a limit would allow the job beside the jobs ahead for which it is reserved, if nothing ran.
    pub(crate) fn has_place(&self, Bound { key, most, needed }: Bound, rank: Rank) -> bool {
        let ahead = || self.ahead(Resource::Limit(key), rank);
        ahead().count() < MAX_PER_RESOURCE
            && ahead().fold(needed, |sum, one| sum.saturating_add(one.amount(key))) <= most
    }

    /// Whether anything is reserved on a worker for a job ahead.
    pub(crate) fn is_taken(&self, worker: WorkerId, rank: Rank) -> bool {
        self.ahead(Resource::Worker(worker), rank).next().is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// What the next plan has to know.
    pub(crate) fn into_list(self) -> Arc<[Reservation]> {
        self.all.into_values().collect()
    }

    /// The reservations of a resource for jobs that go before this one.
    fn ahead(&self, resource: Resource, rank: Rank) -> impl Iterator<Item = &Reservation> {
        let own = rank.job.and_then(|job| self.by_job.get(&job)).copied().unwrap_or(usize::MAX);
        let earlier = self.by_resource.range((resource, 0)..(resource, own)).filter_map(|(_, at)| self.all.get(at));
        earlier.filter(move |one| one.rank.party != rank.party || one.rank.order < rank.order || one.has_passed(rank))
    }

    /// Those of them that the job may not pass.
    fn binding(&self, resource: Resource, rank: Rank) -> impl Iterator<Item = &Reservation> {
        self.ahead(resource, rank)
            .filter(move |one| one.rank.party != rank.party || one.before < rank.order || one.has_passed(rank))
    }
}
