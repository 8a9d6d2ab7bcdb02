//! Reservations: capacity of workers and places in limits that later jobs may not take from a waiting job. [`super::backfill`] decides
//! who has one. This module answers what they leave to another job.
//!
//! A plan makes a reservation after it has reached the job, so the reservation binds only the jobs that the plan takes afterwards. The
//! next plan decides anew. These are **carried** over instead, and hold from the beginning of each plan:
//!
//! - One that is **paid** for: attempts were preempted, or a gang keeps its place between rounds. Nobody overtakes it.
//! - A firm one under fair share. Otherwise the order of the shares could change just before the job fits, again and again.
//! - One that **passes** arrays. An array that runs as many tasks as it may gives up nothing when a task ends, and could keep a later
//!   job waiting to its last task. So a reservation binds such arrays of the same priority once only they are in its way.
//!
//! A reservation never binds the holder of an earlier one, so two jobs never wait for each other.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hodei_state::{
    State,
    footprint::Footprint,
    gang::Cause,
    ids::{JobId, Millis, Now, WorkerId},
    index::{
        position,
        queue::{Class, Order, class_of},
    },
    job::{Attempt, Job, JobState},
    limit::{Bound, FullLimit, Group, LimitKey, Measure},
    registry::{Capacity, Worker},
    spec::defaults::BACKOFF_MAX_MS,
};

use super::{
    Context,
    backfill::{
        estimates::{Estimates, RunTime},
        forecast::{Forecast, able_workers},
        timeline::Ends,
    },
    decisions::Decisions,
    pipelines::claims,
};
use crate::{memory::LeaderMemory, order::shares::Party};

/// Maximum number of reservations of one limit, without those of preemption. It bounds the cost of a decision.
const MAX_PER_LIMIT: usize = 32;

/// What decides which reservations bind a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rank {
    /// `None` for a spec that is not submitted.
    pub(crate) job: Option<JobId>,
    pub(crate) order: Order,
    /// `None` without weights.
    pub(crate) party: Option<Party>,
    pub(crate) run_time: RunTime,
}

impl Rank {
    /// The rank of a job whose run time is not known, so that it overtakes only where it may stay for ever.
    pub(crate) fn of(state: &State, job: &Job, order: Order) -> Self {
        let party = state.indexes().groups.has_weights().then(|| state.queue_and_user(job));
        Self { job: Some(job.id), order, party, run_time: RunTime::default() }
    }

    /// The rank of a job that would be submitted now.
    pub(crate) fn last_of(priority: i32) -> Self {
        Self { job: None, order: (Reverse(priority), u64::MAX, u32::MAX), party: None, run_time: RunTime::default() }
    }
}

/// What shows that a later job ends before the expected start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overtaking {
    /// The reservation is tentative.
    ByEstimate,
    ByTimeout,
    Never,
}

/// What is reserved for one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) job: JobId,
    pub(crate) class: Class,
    pub(crate) rank: Rank,
    /// What the job needs on each worker.
    pub(crate) footprint: Footprint,
    /// Its workers, each with what it withholds of the free capacity from jobs that run past the expected start. None while the job
    /// waits for a limit or a pool; several only for a gang.
    pub(crate) workers: BTreeMap<WorkerId, Capacity>,
    /// The workers among which these were chosen, in order.
    pub(crate) able: Arc<[WorkerId]>,
    /// Its limits, likewise with what it withholds.
    pub(crate) limits: Vec<(Bound, u64)>,
    pub(crate) expected_start: Option<Millis>,
    pub(crate) overtaking: Overtaking,
    pub(crate) is_paid: bool,
    /// Whether it also holds against jobs with a better share.
    pub(crate) outranks_shares: bool,
    /// The arrays that are bound although they are ahead in the queue.
    pub(crate) passes: BTreeSet<JobId>,
}

impl Reservation {
    /// A reservation of nothing yet.
    pub(crate) fn new(job: JobId, class: Class, rank: Rank, footprint: Footprint) -> Self {
        Self {
            job,
            class,
            rank,
            footprint,
            workers: BTreeMap::new(),
            able: Arc::default(),
            limits: Vec::new(),
            expected_start: None,
            overtaking: Overtaking::Never,
            is_paid: false,
            outranks_shares: false,
            passes: BTreeSet::new(),
        }
    }

    /// A paid reservation. Attempts that are being preempted still hold `releasing`, which is not free yet and is not withheld.
    pub(crate) fn paid(state: &State, job: &Job, workers: &[WorkerId], releasing: &Capacity) -> Option<Self> {
        let spec = state.spec(job.id)?;
        let footprint = Footprint::of(&spec, state.terms(job.id));
        let rank = Rank::of(state, job, state.order(job, &spec));
        let withheld = |worker| state.needed_on(job.id, &spec, worker).minus(releasing);
        let workers: BTreeMap<_, _> = workers.iter().map(|worker| (*worker, withheld(*worker))).collect();
        Some(Self {
            able: workers.keys().copied().collect(),
            workers,
            limits: state.limits_on(job).map(|bound| (bound, bound.needed)).collect(),
            is_paid: true,
            outranks_shares: true,
            ..Self::new(job.id, class_of(&spec, job.owner, state.terms(job.id)), rank, footprint)
        })
    }

    /// The reservation of a gang whose round is stopping, and which is therefore not in the queue. It keeps the workers of the members
    /// that have ended, unless these had to leave.
    fn stopping(state: &State, gang: JobId) -> Option<Self> {
        state.array(gang).filter(|array| array.tasks.live > 0)?;
        state.round(gang).find(|attempt| attempt.taken_back.is_some())?;
        let left = state.round(gang).filter(|attempt| !attempt.is_live() && Cause::of(attempt) > Cause::Lost);
        let workers: Vec<_> = left.map(|attempt| attempt.worker).collect();
        let on_workers = Self::paid(state, state.job(gang)?, &workers, &Capacity::default())?;
        (!workers.is_empty()).then_some(Self { limits: Vec::new(), ..on_workers })
    }

    pub(crate) fn needed_on(&self, state: &State, worker: WorkerId) -> Capacity {
        self.footprint.on(&state.worker(worker).map(|worker| worker.capacity).unwrap_or_default())
    }

    fn goes_before(&self, rank: Rank) -> bool {
        self.rank.party != rank.party || self.rank.order < rank.order || self.has_passed(rank)
    }

    fn has_passed(&self, rank: Rank) -> bool {
        rank.job.is_some_and(|job| self.passes.contains(&job))
    }

    pub(crate) fn resources(&self) -> impl Iterator<Item = Resource> {
        let limits = self.limits.iter().map(|(bound, _)| Resource::Limit(bound.key));
        self.workers.keys().copied().map(Resource::Worker).chain(limits)
    }

    /// How much of a limit the job needs, and how much of that is withheld.
    fn amounts(&self, limit: LimitKey) -> (u64, u64) {
        let found = self.limits.iter().find(|(bound, _)| bound.key == limit);
        found.map_or((0, 0), |(bound, withheld)| (bound.needed, *withheld))
    }

    /// How long a job that overtakes may run.
    fn time_left_ms(&self, now: Millis) -> Option<u64> {
        self.expected_start.filter(|_| self.overtaking != Overtaking::Never)?.0.checked_sub(now.0)
    }

    /// Whether a job that starts now ends before the expected start.
    fn is_left_in_time(&self, run_time: RunTime, now: Millis) -> bool {
        let runs_ms = if self.overtaking == Overtaking::ByEstimate { run_time.estimate_ms } else { run_time.limit_ms };
        runs_ms.zip(self.time_left_ms(now)).is_some_and(|(runs_ms, left_ms)| runs_ms <= left_ms)
    }

    /// A reservation of the last plan as it applies now; `None` if its job no longer waits for it.
    fn renewed(&self, state: &State, now: Now) -> Option<Self> {
        // A job whose backoff has just ended is not in the queue yet.
        let is_due = |job: &Job| {
            job.not_before.is_some_and(|at| at <= now.stamp && state.indexes().backoff.contains(&(at, position(job))))
        };
        let is_queued = state.indexes().queue.contains(self.class, self.rank.order);
        let job = state.job(self.job).filter(|job| is_queued || is_due(job))?;
        if !self.workers.is_empty() && state.full_limit(job).is_some() {
            return None;
        }
        let mut renewed = Self { rank: Rank::of(state, job, self.rank.order), ..self.clone() };
        if self.is_paid {
            // The preempted attempts may have ended.
            renewed.workers.iter_mut().for_each(|(worker, withheld)| *withheld = self.needed_on(state, *worker));
        }
        // A plan reaches only the first job of a class that waits, so any other must not hold up those ahead.
        let is_reached = !is_queued || state.indexes().queue.head(self.class) == Some(self.rank.order);
        (is_reached || self.is_paid).then_some(renewed)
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
    estimates: Estimates,
    now: Millis,
}

impl Reserved {
    /// What is reserved now. `memory`: what the leader knows, if this node leads.
    pub(crate) fn new(state: &State, memory: Option<&LeaderMemory>, now: Now) -> Self {
        Self::renew(state, memory, now, memory.into_iter().flat_map(|memory| memory.reservations.iter()))
    }

    /// What is reserved when a plan begins: the carried reservations, and those of classes that the plan passes over. A job
    /// whose secret source is down keeps none.
    pub(crate) fn for_plan(Context { state, memory, now }: Context<'_>) -> Self {
        let holds = |one: &&Reservation| {
            (one.outranks_shares || !one.passes.is_empty() || memory.blocked.is_passed_over(one.class))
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
        let estimates = memory.map(|memory| memory.estimates.clone()).unwrap_or_default();
        let mut reserved = Self { claims: claims(state), estimates, now: now.stamp, ..Self::default() };
        earlier.filter_map(|one| one.renewed(state, now)).for_each(|one| reserved.put(one));
        // The state knows of preemptions, so their reservations survive an election.
        let mut releasing: BTreeMap<(JobId, WorkerId), Capacity> = BTreeMap::new();
        for &(for_job, (worker, victim, _)) in &state.indexes().preempted {
            let holds =
                state.spec(victim).map_or_else(Capacity::default, |spec| state.needed_on(victim, &spec, worker));
            let sum = releasing.entry((for_job, worker)).or_default();
            *sum = sum.plus(&holds);
        }
        let may_start =
            |job: &&Job| job.state == JobState::Pending && state.hold(job).is_none() && state.full_limit(job).is_none();
        for ((job, worker), releasing) in releasing {
            let job = state.job(job).filter(may_start);
            if let Some(reservation) = job.and_then(|job| Reservation::paid(state, job, &[worker], &releasing)) {
                reserved.put(reservation);
            }
        }
        for gang in state.indexes().paused_gangs.iter().copied() {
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
        let cx = Context { state, memory, now };
        let earliest = |workers| {
            Forecast::new(cx, &demand, workers, None, &Decisions::default()).earliest(Ends::Expected, Ends::Expected)
        };
        let is_untaken = |worker: WorkerId| self.ahead(Resource::Worker(worker), rank).next().is_none();
        let untaken = able_workers(cx, &demand).filter(|worker| is_untaken(worker.id)).collect();
        let (_, workers) = earliest(untaken).or_else(|| earliest(able_workers(cx, &demand).collect()))?;
        let paid = Reservation::paid(state, job, &workers, &Capacity::default())?;
        Some(Reservation { outranks_shares: rank.party.is_some(), ..paid })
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

    /// Adds a reservation that also binds the later jobs of its party that have one already. Only a paid one binds those that are paid.
    pub(crate) fn put_before_later_jobs(&mut self, reservation: Reservation) {
        let numbers = reservation.resources().flat_map(|it| self.by_resource.range((it, 0)..=(it, usize::MAX)));
        let numbers: BTreeSet<usize> = numbers.map(|(_, number)| *number).collect();
        let Rank { party, order, .. } = reservation.rank;
        let others = numbers.iter().filter_map(|number| self.all.get(number));
        let later = others.filter(|one| one.rank.party == party && one.rank.order > order);
        let yields = |one: &&Reservation| reservation.is_paid || !(one.is_paid || one.has_passed(reservation.rank));
        let later: Vec<_> = later.filter(yields).cloned().collect();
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

    pub(crate) fn all(&self) -> impl Iterator<Item = &Reservation> {
        self.all.values()
    }

    /// The rank of a job, with its run time if a reservation could depend on that.
    pub(crate) fn rank(&self, state: &State, job: &Job, order: Order) -> Rank {
        let spec = (!self.is_empty()).then(|| state.spec(job.id)).flatten();
        let run_time = spec.map(|spec| self.estimates.of(state, job, &spec)).unwrap_or_default();
        Rank { run_time, ..Rank::of(state, job, order) }
    }

    /// The capacity of a worker that a job must leave to others if it preempts. Their forecasts may count on the same attempts.
    pub(crate) fn on_worker(&self, worker: &Worker, rank: Rank) -> Capacity {
        self.ahead(Resource::Worker(worker.id), rank).fold(Capacity::default(), |sum, one| {
            sum.plus(one.workers.get(&worker.id).filter(|_| one.is_paid).unwrap_or(&one.footprint.on(&worker.capacity)))
        })
    }

    /// The part of a worker's free capacity that a job may use.
    pub(crate) fn left(&self, worker: WorkerId, free: Capacity, rank: Rank) -> Capacity {
        let withheld = self.binding(Resource::Worker(worker), rank).filter_map(|one| one.workers.get(&worker));
        withheld.fold(free, |free, withheld| free.minus(withheld))
    }

    /// The jobs for which capacity of a worker is reserved from a job.
    pub(crate) fn for_jobs(&self, worker: WorkerId, rank: Rank) -> impl Iterator<Item = JobId> {
        self.binding(Resource::Worker(worker), rank).map(|one| one.job)
    }

    /// How much of what is `free` of a limit a job may use. Beside a reservation, it must have room for the most that it may take.
    pub(crate) fn left_of(&self, Bound { key, needed, takes, .. }: Bound, free: u64, rank: Rank) -> u64 {
        let free = free.saturating_sub(self.is_claimed(key, rank).into());
        let withheld =
            self.binding(Resource::Limit(key), rank).map(|one| one.amounts(key).1).reduce(u64::saturating_add);
        withheld.map_or(free, |withheld| free.saturating_sub(withheld).saturating_sub(takes - needed))
    }

    /// For each reservation ahead of a job, how long the job may run to overtake it.
    pub(crate) fn times_left_ms(&self, rank: Rank) -> impl Iterator<Item = u64> {
        self.all_ahead(rank).filter_map(|one| one.time_left_ms(self.now))
    }

    /// Whether a pipeline ahead of a job keeps a place in a limit.
    pub(crate) fn is_claimed(&self, (group, measure): LimitKey, rank: Rank) -> bool {
        measure == Measure::Jobs && self.claims.get(&group).is_some_and(|order| *order < rank.order)
    }

    /// How much of a limit is reserved for jobs before this place in the queue.
    pub(crate) fn before(&self, limit: LimitKey, order: Order) -> u64 {
        let numbers = self.by_resource.range((Resource::Limit(limit), 0)..=(Resource::Limit(limit), usize::MAX));
        let all = numbers.filter_map(|(_, number)| self.all.get(number));
        all.filter(|one| one.rank.order < order).map(|one| one.amounts(limit).0).sum()
    }

    /// The first limit that keeps a job from starting, because its places are taken or reserved.
    pub(crate) fn full_limit(&self, state: &State, job: &Job, order: Order) -> Option<FullLimit> {
        self.full_limit_at(state, job, self.rank(state, job, order))
    }

    pub(crate) fn full_limit_at(&self, state: &State, job: &Job, rank: Rank) -> Option<FullLimit> {
        state.full_limit(job).or_else(|| state.first_limit(job, |bound, free| self.left_of(bound, free, rank)))
    }

    /// Whether a limit would allow the job beside the jobs ahead for which it is reserved, if nothing ran.
    pub(crate) fn has_place(&self, Bound { key, most, needed, .. }: Bound, rank: Rank) -> bool {
        let ahead = || self.ahead(Resource::Limit(key), rank);
        ahead().count() < MAX_PER_LIMIT
            && ahead().fold(needed, |sum, one| sum.saturating_add(one.amounts(key).0)) <= most
    }

    /// Whether anything of a limit is reserved for a job ahead.
    pub(crate) fn has_any(&self, limit: LimitKey, rank: Rank) -> bool {
        self.ahead(Resource::Limit(limit), rank).next().is_some()
    }

    /// Whether a job ahead collects this resource of a limit, and does not yet wait for workers.
    pub(crate) fn is_awaited(&self, limit: LimitKey, rank: Rank) -> bool {
        let collects = |one: &Reservation| one.workers.is_empty() && one.expected_start.is_some();
        limit.1 != Measure::Jobs && self.ahead(Resource::Limit(limit), rank).any(collects)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// What the next plan has to know.
    pub(crate) fn into_list(self) -> Arc<[Reservation]> {
        self.all.into_values().collect()
    }

    /// Reservations from this number on do not bind a job.
    fn own_number(&self, rank: Rank) -> usize {
        rank.job.and_then(|job| self.by_job.get(&job)).copied().unwrap_or(usize::MAX)
    }

    /// The reservations of jobs that go before this one.
    pub(crate) fn all_ahead(&self, rank: Rank) -> impl Iterator<Item = &Reservation> {
        self.all.range(..self.own_number(rank)).map(|(_, one)| one).filter(move |one| one.goes_before(rank))
    }

    /// Those of them that have a resource.
    fn ahead(&self, resource: Resource, rank: Rank) -> impl Iterator<Item = &Reservation> {
        let earlier = self.by_resource.range((resource, 0)..(resource, self.own_number(rank)));
        earlier.filter_map(|(_, number)| self.all.get(number)).filter(move |one| one.goes_before(rank))
    }

    /// Those of them that the job would delay.
    fn binding(&self, resource: Resource, rank: Rank) -> impl Iterator<Item = &Reservation> {
        let keeps_order = matches!(resource, Resource::Limit((_, Measure::Jobs)));
        self.ahead(resource, rank).filter(move |one| keeps_order || !one.is_left_in_time(rank.run_time, self.now))
    }
}
