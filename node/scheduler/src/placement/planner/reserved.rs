//! Reservations: capacity of workers and limits that is kept for a waiting job. A reservation **binds** the jobs that
//! may not take this capacity. [`super::backfill`] decides which jobs get a reservation, and this module computes what
//! is left for other jobs.
//!
//! A plan creates a reservation when it reaches the job, so the reservation binds only the jobs that the plan visits
//! afterwards. The next plan decides again. Three kinds are **carried over** instead, and apply from the start of the
//! next plan:
//!
//! - A **guaranteed** reservation: attempts were preempted for the job, or a gang keeps its workers between rounds. No
//!   job may backfill on it.
//! - A firm reservation under fair share. Otherwise the order of the shares could change each time just before the job
//!   fits.
//! - A reservation that binds earlier **capped arrays**. An array at its `--max-parallel` replaces each finished task
//!   at once, and could block a later job until its last task. So once only such arrays of the same priority are in the
//!   way, the reservation binds them too.
//!
//! A reservation of workers does not bind the fillers that its job can preempt, unless it is guaranteed or its job is
//! about to start. Forecasts treat such fillers as if they ended now.
//!
//! A job that waits beside free GPUs also has reservations against earlier jobs without GPUs ([`super::idle_gpus`]).
//!
//! A reservation never binds a job with an earlier reservation, so two jobs never wait for each other.
//!
//! Backfill, preemption and gangs share this one kind of reservation. Placement, provisioning and explanations all ask
//! this module, so they agree.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hodei_state::{
    State,
    footprint::Footprint,
    gang::RoundCause,
    ids::{JobId, Millis, Now, WorkerId},
    index::{
        position,
        queue::{JobClass, QueuePosition, class_of},
    },
    job::{Attempt, Job},
    limit::{BlockingLimit, Group, LimitBound, LimitKey, Measure},
    registry::{Capacity, Worker},
    spec::defaults::BACKOFF_MAX_MS,
};

use super::{
    Context,
    backfill::{
        estimates::{Estimates, RunTime},
        forecast::{Forecast, eligible_workers},
        timeline::Ends,
    },
    decisions::Decisions,
    idle_gpus::IdleGpus,
    pipelines::claims,
    preemption::{
        holdings::Holdings,
        preempts_for,
        rule::gives_way,
        stopping::reserve_for_preemptions,
        tasks::{has_tasks, needed_by_tasks},
    },
};
use crate::placement::{demand::Demand, memory::LeaderMemory, order::shares::ShareKey};

/// Maximum number of reservations on one limit, not counting those from preemption. It bounds the cost of a decision.
const MAX_PER_LIMIT: usize = 32;

/// The properties of a job that decide which reservations of other jobs it must respect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Precedence {
    /// `None` for a spec that is not submitted.
    pub(crate) job: Option<JobId>,
    pub(crate) order: QueuePosition,
    /// `None` unless fair share is enabled.
    pub(crate) share_key: Option<ShareKey>,
    pub(crate) is_filler: bool,
    /// Whether the job's next attempt would borrow.
    pub(crate) is_borrowing: bool,
    pub(crate) run_time: RunTime,
    /// Whether the job must leave idle GPUs to later jobs. Only [`Reservations::with_demand`] sets it.
    pub(crate) yields_to_gpu_jobs: bool,
}

impl Precedence {
    /// A job's precedence, with its run time left unknown. Such a job is never assumed to end before a reservation
    /// starts.
    pub(crate) fn of(state: &State, job: &Job, order: QueuePosition) -> Self {
        let is_filler = state.is_filler_at(job, order);
        let share_key = state.indexes().groups.has_weights().then(|| ShareKey::new(state, state.payer(job), is_filler));
        let is_borrowing = is_filler && !state.lenders_for(job).is_empty();
        Self {
            job: Some(job.id),
            order,
            share_key,
            is_filler,
            is_borrowing,
            run_time: RunTime::default(),
            yields_to_gpu_jobs: false,
        }
    }

    pub(crate) fn priority(self) -> i32 {
        let (Reverse(priority), ..) = self.order;
        priority
    }

    /// Whether this job is a filler that the other job could preempt at any time.
    fn gives_way_to(self, other: Self) -> bool {
        self.is_filler && gives_way(self.priority(), self.is_borrowing, other)
    }

    /// Whether this job waits behind the other one, however the shares change.
    pub(super) fn is_always_behind(self, other: Self) -> bool {
        if self.share_key == other.share_key { self.order > other.order } else { self.is_filler && !other.is_filler }
    }

    /// The precedence of a job that is submitted now, behind all jobs of its priority.
    pub(crate) fn last_with_priority(priority: i32) -> Self {
        Self {
            job: None,
            order: (Reverse(priority), u64::MAX, u32::MAX),
            share_key: None,
            is_filler: false,
            is_borrowing: false,
            run_time: RunTime::default(),
            yields_to_gpu_jobs: false,
        }
    }
}

/// How a later job must show that it finishes before a reservation's expected start, in order to backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overtaking {
    /// The later job's estimated run time suffices. Such a reservation is called tentative.
    ByEstimate,
    /// Only the later job's timeout counts. Such a reservation is called firm.
    ByTimeout,
    Never,
}

/// What is reserved for one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) job: JobId,
    pub(crate) class: JobClass,
    pub(crate) precedence: Precedence,
    /// What the job, or each task, needs on a worker.
    pub(crate) footprint: Footprint,
    /// The worker of each task for which an array has preempted. Otherwise empty.
    pub(crate) tasks: Vec<WorkerId>,
    /// The reserved workers, each with the free capacity that is withheld from jobs that would run past the expected
    /// start. Empty while the job waits for a limit or a pool. A gang or `tasks` may have several.
    pub(crate) workers: BTreeMap<WorkerId, Capacity>,
    /// The capacity that running attempts will release on each reserved worker by the expected start.
    pub(crate) expected_release: BTreeMap<WorkerId, Capacity>,
    /// Whether the fillers that the job can preempt may use the reserved workers.
    pub(crate) admits_fillers: bool,
    /// All workers from which `workers` were chosen, sorted by id.
    pub(crate) eligible: Arc<[WorkerId]>,
    /// The reserved limits, each with the amount that is withheld from later jobs.
    pub(crate) limits: Vec<(LimitBound, u64)>,
    pub(crate) expected_start: Option<Millis>,
    pub(crate) overtaking: Overtaking,
    pub(crate) is_guaranteed: bool,
    /// Whether even the jobs that go first by fair share must respect the reservation.
    pub(crate) outranks_shares: bool,
    /// The arrays at their `--max-parallel` that must respect the reservation although they are ahead in the queue.
    pub(crate) bound_arrays: BTreeSet<JobId>,
}

impl Reservation {
    /// Creates a reservation without workers or limits.
    pub(crate) fn new(job: JobId, class: JobClass, precedence: Precedence, footprint: Footprint) -> Self {
        Self {
            job,
            class,
            precedence,
            footprint,
            tasks: Vec::new(),
            workers: BTreeMap::new(),
            expected_release: BTreeMap::new(),
            admits_fillers: false,
            eligible: Arc::default(),
            limits: Vec::new(),
            expected_start: None,
            overtaking: Overtaking::Never,
            is_guaranteed: false,
            outranks_shares: false,
            bound_arrays: BTreeSet::new(),
        }
    }

    /// Creates a reservation on which no job may backfill. `releasing` is what preempted attempts still hold.
    /// The job will get that, so only the rest of its needs is withheld from what is free now. For an array, `workers`
    /// lists the worker of each task.
    pub(crate) fn guaranteed(state: &State, job: &Job, workers: &[WorkerId], releasing: &Holdings) -> Option<Self> {
        let spec = state.spec(job.id)?;
        let footprint = Footprint::of(&spec, state.job_options(job.id));
        let precedence = Precedence::of(state, job, state.queue_position(job, &spec));

        let tasks = if has_tasks(state, job.id) { workers.to_vec() } else { Vec::new() };
        let starts = tasks.len().max(1) as u64;
        let for_all_starts = |bound: LimitBound| LimitBound {
            needed: bound.needed.saturating_mul(starts),
            max_used: bound.max_used.saturating_mul(starts),
            ..bound
        };

        let withheld = |worker: WorkerId| {
            let each = state.footprint_on(job.id, &spec, worker);
            needed_by_tasks(&tasks, worker, &each).max_each(&each).minus(&releasing.on_worker(worker))
        };
        let workers: BTreeMap<_, _> = workers.iter().map(|worker| (*worker, withheld(*worker))).collect();

        Some(Self {
            eligible: workers.keys().copied().collect(),
            workers,
            tasks,
            limits: state
                .limits_on(job)
                .map(for_all_starts)
                .map(|bound| (bound, bound.needed.saturating_sub(releasing.of_limit(bound.key))))
                .collect(),
            is_guaranteed: true,
            outranks_shares: true,
            ..Self::new(job.id, class_of(job, &spec, state.job_options(job.id)), precedence, footprint)
        })
    }

    /// The reservation of a gang whose round is stopping, and which is therefore not in the queue. It keeps the workers
    /// of the members that have already ended, except members that were declined, evicted or lost.
    fn stopping(state: &State, gang: JobId) -> Option<Self> {
        let is_stopping =
            state.array(gang)?.tasks.live > 0 && state.round(gang).any(|attempt| attempt.eviction.is_some());
        if !is_stopping {
            return None;
        }

        let ended =
            state.round(gang).filter(|attempt| !attempt.is_live() && RoundCause::of(attempt) > RoundCause::Lost);
        let workers: Vec<_> = ended.map(|attempt| attempt.worker).collect();

        let on_workers = Self::guaranteed(state, state.job(gang)?, &workers, &Holdings::default())?;
        (!workers.is_empty()).then_some(Self { limits: Vec::new(), ..on_workers })
    }

    pub(crate) fn needed_on(&self, state: &State, worker: WorkerId) -> Capacity {
        self.needed_of_worker(worker, &state.worker(worker).map_or_default(|worker| worker.capacity))
    }

    fn needed_of_worker(&self, worker: WorkerId, capacity: &Capacity) -> Capacity {
        let each = self.footprint.on(capacity);
        needed_by_tasks(&self.tasks, worker, &each).max_each(&each)
    }

    /// What remains reserved for an array's other tasks once one has started on a worker. `None` if there are none.
    pub(crate) fn after_start(&self, state: &State, started_on: WorkerId) -> Option<Self> {
        let count = self.tasks.len();
        if count < 2 {
            return None;
        }

        let mut rest = self.clone();
        let index = self.tasks.iter().position(|worker| *worker == started_on).unwrap_or(count - 1);
        let worker = rest.tasks.remove(index);
        let withheld = rest.workers.remove(&worker)?;
        if rest.tasks.contains(&worker) {
            let each = self.footprint.on(&state.worker(worker)?.capacity);
            rest.workers.insert(worker, withheld.minus(&each));
        }
        rest.eligible = rest.workers.keys().copied().collect();

        for (bound, withheld) in &mut rest.limits {
            let each = bound.needed / count as u64;
            bound.needed -= each;
            bound.max_used -= bound.max_used / count as u64;
            *withheld = withheld.saturating_sub(each);
        }
        Some(rest)
    }

    /// Whether this reservation comes before a job. Under fair share, it comes before the jobs of other queues and
    /// users, but a filler's only before fillers. Otherwise the queue positions decide, unless the job is one of
    /// `bound_arrays`.
    fn goes_before(&self, precedence: Precedence) -> bool {
        let is_ahead = !self.precedence.is_always_behind(precedence) && !self.precedence.gives_way_to(precedence);
        is_ahead || self.binds_array(precedence) || self.has_reclaimed_from(precedence)
    }

    /// Whether the reservation is guaranteed against a filler. A borrower may be ahead in the queue of the job that has
    /// preempted it, and must not take the capacity back.
    fn has_reclaimed_from(&self, precedence: Precedence) -> bool {
        self.is_guaranteed && precedence.gives_way_to(self.precedence)
    }

    /// Whether a job may use a reserved resource, because it would not delay the reserving job.
    fn admits(&self, resource: Resource, precedence: Precedence, now: Millis) -> bool {
        match resource {
            // A limit on the number of jobs allows no backfill, so even a short job must respect its reservations.
            Resource::Limit((_, Measure::Jobs)) => false,
            Resource::Worker(_) if self.admits_fillers && precedence.gives_way_to(self.precedence) => true,
            _ => self.finishes_in_time(precedence, now),
        }
    }

    fn binds_array(&self, precedence: Precedence) -> bool {
        precedence.job.is_some_and(|job| self.bound_arrays.contains(&job))
    }

    pub(crate) fn resources(&self) -> impl Iterator<Item = Resource> {
        let limits = self.limits.iter().map(|(bound, _)| Resource::Limit(bound.key));
        self.workers.keys().copied().map(Resource::Worker).chain(limits)
    }

    /// How much of a limit the job needs.
    fn needed_of(&self, limit: LimitKey) -> u64 {
        self.limits.iter().find(|(bound, _)| bound.key == limit).map_or(0, |(bound, _)| bound.needed)
    }

    /// How much of a limit is withheld from later jobs.
    fn withheld_of(&self, limit: LimitKey) -> u64 {
        self.limits.iter().find(|(bound, _)| bound.key == limit).map_or(0, |(_, withheld)| *withheld)
    }

    /// How long a backfilled job may run, or `None` if no job may backfill.
    fn time_left_ms(&self, now: Millis) -> Option<u64> {
        self.expected_start.filter(|_| self.overtaking != Overtaking::Never)?.0.checked_sub(now.0)
    }

    /// Whether a job that starts now ends before the expected start.
    fn finishes_in_time(&self, Precedence { order, is_filler, run_time, .. }: Precedence, now: Millis) -> bool {
        // A wrong estimate must not delay a job of higher priority. A filler cannot, because it can be preempted.
        let (Reverse(priority), ..) = order;
        let (Reverse(reserving_priority), ..) = self.precedence.order;
        let trusts_estimate =
            self.overtaking == Overtaking::ByEstimate && (is_filler || priority >= reserving_priority);

        let runs_ms = if trusts_estimate { run_time.estimate_ms } else { run_time.limit_ms };
        runs_ms.zip(self.time_left_ms(now)).is_some_and(|(runs_ms, left_ms)| runs_ms <= left_ms)
    }

    /// Updates a reservation of the last plan to the current state. Returns `None` if its job can no longer use it.
    fn renewed(&self, state: &State, now: Now) -> Option<Self> {
        // The job must still be queued. A job whose backoff has just ended counts too, although it is not queued yet.
        let is_due = |job: &Job| {
            job.not_before.is_some_and(|at| at <= now.stamp && state.indexes().backoff.contains(&(at, position(job))))
        };
        let is_queued = state.indexes().queue.contains(self.class, self.precedence.order);
        let job = state.job(self.job).filter(|job| is_queued || is_due(job))?;
        if !self.workers.is_empty() && state.blocking_limit_of(job).is_some() && !preempts_for(state, job.id) {
            return None;
        }

        let mut renewed = Self { precedence: Precedence::of(state, job, self.precedence.order), ..self.clone() };
        if self.is_guaranteed {
            // The preempted attempts may have ended, so withhold everything that the job needs.
            for (worker, withheld) in &mut renewed.workers {
                *withheld = self.needed_on(state, *worker);
            }
            for (bound, withheld) in &mut renewed.limits {
                *withheld = bound.needed;
            }
        }

        // A plan visits only the first job of a blocked class. So drop the reservation of any other job of the class:
        // that job could not use it, and would only block others.
        let is_reached = !is_queued || state.indexes().queue.head(self.class) == Some(self.precedence.order);
        (is_reached || self.is_guaranteed).then_some(renewed)
    }
}

/// What can be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Worker(WorkerId),
    Limit(LimitKey),
}

/// All reservations, numbered in the order of their creation.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    all: BTreeMap<usize, Reservation>,
    by_job: BTreeMap<JobId, usize>,
    by_resource: BTreeSet<(Resource, usize)>,
    /// The limits in which a pipeline claims a slot, with the pipeline's queue position.
    claims: BTreeMap<Group, QueuePosition>,
    idle_gpus: IdleGpus,
    estimates: Estimates,
    now: Millis,
}

impl Reservations {
    /// The current reservations. Only the leader has `memory`; a follower gets those that follow from the state.
    pub(crate) fn new(state: &State, memory: Option<&LeaderMemory>, now: Now) -> Self {
        let Some(memory) = memory else { return Self::renew(state, None, now, std::iter::empty()) };
        let cx = Context { state, memory, now };
        Self { idle_gpus: IdleGpus::reserve(cx), ..Self::of_last_plan(cx) }
    }

    pub(super) fn of_last_plan(Context { state, memory, now }: Context<'_>) -> Self {
        Self::renew(state, Some(memory), now, memory.reservations.iter())
    }

    /// The reservations that a plan inherits: those that even jobs ahead must respect, and those of the classes that
    /// the plan will skip. A postponed job loses its reservation.
    pub(crate) fn for_plan(cx @ Context { state, memory, now }: Context<'_>) -> Self {
        let is_kept = |reservation: &&Reservation| {
            let is_carried_over = reservation.outranks_shares || !reservation.bound_arrays.is_empty();
            (is_carried_over || memory.blocked.is_passed_over(reservation.class))
                && !memory.is_postponed(state, reservation.job)
        };
        let inherited = Self::renew(state, Some(memory), now, memory.reservations.iter().filter(is_kept));
        Self { idle_gpus: IdleGpus::reserve(cx), ..inherited }
    }

    /// Combines the `earlier` reservations that are still valid with the guaranteed ones that follow from the state.
    fn renew<'a>(
        state: &State,
        memory: Option<&LeaderMemory>,
        now: Now,
        earlier: impl Iterator<Item = &'a Reservation>,
    ) -> Self {
        let estimates = memory.map_or_default(|memory| memory.estimates.clone());
        let mut reserved = Self { claims: claims(state), estimates, now: now.stamp, ..Self::default() };
        for reservation in earlier.filter_map(|reservation| reservation.renewed(state, now)) {
            reserved.put(reservation);
        }

        reserve_for_preemptions(&mut reserved, state, now.stamp);
        for &gang in &state.indexes().paused_gangs {
            let reservation =
                Reservation::stopping(state, gang).or_else(|| reserved.in_backoff(state, memory?, now, gang));
            if let Some(reservation) = reservation {
                reserved.put(reservation);
            }
        }
        reserved
    }

    /// Reserves workers for a gang that is in backoff before its next round (its next attempt as a whole). Returns
    /// `None` if the gang does not justify idle workers, or could not start anyway.
    fn in_backoff(&self, state: &State, memory: &LeaderMemory, now: Now, gang: JobId) -> Option<Reservation> {
        let job = state.job(gang)?;
        if !justifies_idle_workers(state, job, now.stamp) {
            return None;
        }

        // Reserve nothing if a worker could not start the gang, which may recur forever, or if the gang is also blocked
        // by a hold or a limit, or is postponed.
        let has_run =
            state.round(gang).all(|attempt| !attempt.is_live() && RoundCause::of(attempt) != RoundCause::Declined);
        let is_blocked =
            || state.hold(job).is_some() || state.blocking_limit_of(job).is_some() || memory.is_postponed(state, gang);
        if !has_run || is_blocked() {
            return None;
        }

        let demand = memory.demand(state, job)?;
        let precedence = Precedence::of(state, job, state.queue_position(job, &demand.spec));
        let cx = Context { state, memory, now };
        let earliest = |workers| {
            Forecast::new(cx, &demand, workers, None, None, &Decisions::default())
                .earliest(Ends::Expected, Ends::Expected)
        };

        // Take the workers that become free first, preferring those that no job ahead has reserved.
        let is_unreserved = |worker: WorkerId| self.ahead(Resource::Worker(worker), precedence).next().is_none();
        let unreserved = eligible_workers(cx, &demand).filter(|worker| is_unreserved(worker.id)).collect();
        let (_, workers) = earliest(unreserved).or_else(|| earliest(eligible_workers(cx, &demand).collect()))?;
        let guaranteed = Reservation::guaranteed(state, job, &workers, &Holdings::default())?;
        Some(Reservation { outranks_shares: precedence.share_key.is_some(), ..guaranteed })
    }

    /// Adds a reservation. If the job already has one, the new reservation replaces it under the same number.
    pub(crate) fn put(&mut self, reservation: Reservation) {
        let next = self.all.last_key_value().map_or(0, |(last, _)| last + 1);
        let number = self.by_job.get(&reservation.job).copied().unwrap_or(next);
        self.release(reservation.job);
        self.by_job.insert(reservation.job, number);
        self.by_resource.extend(reservation.resources().map(|resource| (resource, number)));
        self.all.insert(number, reservation);
    }

    /// Adds a reservation ahead of the overlapping reservations of jobs that always wait behind its job.
    ///
    /// Unless the new reservation is guaranteed, it stays behind guaranteed ones, and behind those that list its job in
    /// `bound_arrays`.
    pub(crate) fn put_before_later_jobs(&mut self, reservation: Reservation) {
        let numbers =
            reservation.resources().flat_map(|resource| self.by_resource.range((resource, 0)..=(resource, usize::MAX)));
        let numbers: BTreeSet<usize> = numbers.map(|(_, number)| *number).collect();
        let others = numbers.iter().filter_map(|number| self.all.get(number));
        let later = others.filter(|other| {
            other.precedence.is_always_behind(reservation.precedence)
                || reservation.has_reclaimed_from(other.precedence)
        });
        let must_yield = |other: &&Reservation| {
            reservation.is_guaranteed || !(other.is_guaranteed || other.binds_array(reservation.precedence))
        };
        let later: Vec<_> = later.filter(must_yield).cloned().collect();

        self.put(reservation);
        // Move the later jobs' reservations behind the new one, by removing and adding them again.
        for other in later {
            self.release(other.job);
            self.put(other);
        }
    }

    pub(crate) fn release(&mut self, job: JobId) {
        let Some(number) = self.by_job.remove(&job) else { return };
        let Some(reservation) = self.all.remove(&number) else { return };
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

    /// A job's precedence. Its run time is estimated only if there are reservations, because that decodes the spec.
    pub(crate) fn precedence(&self, state: &State, job: &Job, order: QueuePosition) -> Precedence {
        let spec = (!self.is_empty()).then(|| state.spec(job.id)).flatten();
        let run_time = spec.map_or_default(|spec| self.estimates.of(state, job, &spec));
        Precedence { run_time, ..Precedence::of(state, job, order) }
    }

    /// Adds to a job's precedence whether it must leave idle GPUs to later jobs. It keeps what it has preempted for.
    pub(crate) fn with_demand(&self, state: &State, precedence: Precedence, demand: &Demand) -> Precedence {
        let has_guarantee = || precedence.job.and_then(|job| self.of(job)).is_some_and(|own| own.is_guaranteed);
        let yields_to_gpu_jobs = self.idle_gpus.has_alternative(state, demand, self.now) && !has_guarantee();
        Precedence { yields_to_gpu_jobs, ..precedence }
    }

    /// The workers that are reserved against a job because their GPUs are idle.
    pub(crate) fn left_to_gpu_jobs(
        &self,
        state: &State,
        precedence: Precedence,
        demand: &Demand,
    ) -> impl Iterator<Item = WorkerId> {
        let reservations = self.idle_gpus.all_against(self.with_demand(state, precedence, demand));
        reservations.flat_map(|reservation| reservation.workers.keys().copied())
    }

    /// Whether a reservation that the last plan lacked keeps a job from the idle GPUs that it has reserved.
    pub(super) fn has_displaced_gpu_job(&self, Context { state, memory, .. }: Context<'_>) -> bool {
        let is_new = |reservation: &Reservation| memory.reservations.iter().all(|old| old.job != reservation.job);
        self.idle_gpus.is_any_displaced(state, self) && self.all().any(is_new)
    }

    /// Whether this job could delay another by keeping one of the worker's GPUs taken.
    pub(crate) fn awaits_gpus(&self, worker: &Worker, precedence: Precedence) -> bool {
        let gets_them_from_victims = |reservation: &Reservation| {
            reservation.is_guaranteed && reservation.workers.get(&worker.id).is_some_and(|withheld| withheld.gpu == 0)
        };
        self.binding(Resource::Worker(worker.id), precedence).any(|reservation| {
            reservation.footprint.on(&worker.capacity).gpu > 0 && !gets_them_from_victims(reservation)
        })
    }

    /// The capacity of a worker that a job must leave to the jobs ahead, once preemption has freed `released`. Those
    /// jobs may have counted on the end of the same attempts, so they no longer expect that much.
    pub(crate) fn withheld_after_preemption(
        &self,
        worker: &Worker,
        released: &Capacity,
        precedence: Precedence,
    ) -> Capacity {
        self.binding(Resource::Worker(worker.id), precedence).fold(Capacity::default(), |sum, reservation| {
            let expected = reservation.expected_release.get(&worker.id).copied().unwrap_or_default();
            sum.plus(&reservation.needed_of_worker(worker.id, &worker.capacity).minus(&expected.minus(released)))
        })
    }

    /// Like [`Self::usable_amount`], if `free` includes the amount `released` that preemption frees.
    pub(crate) fn usable_after_preemption(
        &self,
        bound: LimitBound,
        free: u64,
        released: u64,
        precedence: Precedence,
    ) -> u64 {
        let expected = self
            .binding(Resource::Limit(bound.key), precedence)
            .map(|reservation| reservation.needed_of(bound.key).saturating_sub(reservation.withheld_of(bound.key)))
            .fold(0, u64::saturating_add);
        self.usable_amount(bound, free, precedence).saturating_sub(expected.min(released))
    }

    /// The part of a worker's free capacity that a job may use.
    pub(crate) fn usable_capacity(&self, worker: WorkerId, free: Capacity, precedence: Precedence) -> Capacity {
        let withheld = self
            .binding(Resource::Worker(worker), precedence)
            .filter_map(|reservation| reservation.workers.get(&worker));
        withheld.fold(free, |free, withheld| free.minus(withheld))
    }

    /// The jobs whose reservations on a worker this job must respect.
    pub(crate) fn binding_jobs(&self, worker: WorkerId, precedence: Precedence) -> impl Iterator<Item = JobId> {
        self.binding(Resource::Worker(worker), precedence).map(|reservation| reservation.job)
    }

    /// The part of a limit's `free` amount that a job may use. If the job could delay a reservation, the result also
    /// leaves a margin for what the job might use beyond its request (`max_used - needed`).
    pub(crate) fn usable_amount(
        &self,
        LimitBound { key, needed, max_used, .. }: LimitBound,
        free: u64,
        precedence: Precedence,
    ) -> u64 {
        let free = free.saturating_sub(self.is_claimed(key, precedence).into());
        let withheld = self
            .binding(Resource::Limit(key), precedence)
            .map(|reservation| reservation.withheld_of(key))
            .reduce(u64::saturating_add);
        withheld.map_or(free, |withheld| free.saturating_sub(withheld).saturating_sub(max_used - needed))
    }

    /// For each reservation ahead of a job, how long the job may run to overtake it.
    pub(crate) fn times_left_ms(&self, precedence: Precedence) -> impl Iterator<Item = u64> {
        let ahead = self.all_ahead(precedence).chain(self.idle_gpus.all_against(precedence));
        ahead.filter_map(|reservation| reservation.time_left_ms(self.now))
    }

    /// The longest of the [`Self::times_left_ms`] that is too short for the job.
    pub(crate) fn missed_gap_ms(&self, precedence: Precedence) -> Option<u64> {
        let ahead = self.all_ahead(precedence).chain(self.idle_gpus.all_against(precedence));
        let missed = ahead.filter(|reservation| !reservation.finishes_in_time(precedence, self.now));
        missed.filter_map(|reservation| reservation.time_left_ms(self.now)).max()
    }

    /// Whether a pipeline ahead of the job claims a slot of this limit.
    pub(crate) fn is_claimed(&self, (group, measure): LimitKey, precedence: Precedence) -> bool {
        measure == Measure::Jobs && self.claims.get(&group).is_some_and(|order| *order < precedence.order)
    }

    /// How much of a limit is reserved for jobs before this queue position.
    pub(crate) fn reserved_before(&self, limit: LimitKey, order: QueuePosition) -> u64 {
        let numbers = self.by_resource.range((Resource::Limit(limit), 0)..=(Resource::Limit(limit), usize::MAX));
        let all = numbers.filter_map(|(_, number)| self.all.get(number));
        all.filter(|reservation| reservation.precedence.order < order)
            .map(|reservation| reservation.needed_of(limit))
            .sum()
    }

    /// The first limit that blocks a job, because too much of it is used or reserved.
    pub(crate) fn blocking_limit(&self, state: &State, job: &Job, order: QueuePosition) -> Option<BlockingLimit> {
        self.blocking_limit_at(state, job, self.precedence(state, job, order))
    }

    pub(crate) fn blocking_limit_at(&self, state: &State, job: &Job, precedence: Precedence) -> Option<BlockingLimit> {
        state
            .blocking_limit_of(job)
            .or_else(|| state.blocking_limit_with(job, |bound, free| self.usable_amount(bound, free, precedence)))
    }

    /// Whether the job may reserve a limit: together with the reservations ahead, it must not exceed the maximum.
    pub(crate) fn can_reserve(&self, bound: LimitBound, precedence: Precedence) -> bool {
        let LimitBound { key, needed, .. } = bound;
        let ahead = || self.ahead(Resource::Limit(key), precedence);
        ahead().count() < MAX_PER_LIMIT
            && ahead().fold(needed, |sum, reservation| sum.saturating_add(reservation.needed_of(key))) <= bound.max
    }

    /// Whether a job ahead has a reservation on this limit.
    pub(crate) fn is_reserved_ahead(&self, limit: LimitKey, precedence: Precedence) -> bool {
        self.ahead(Resource::Limit(limit), precedence).next().is_some()
    }

    /// Whether a job ahead has reserved this resource quota while it still waits for limits, not for workers.
    pub(crate) fn is_awaited(&self, limit: LimitKey, precedence: Precedence) -> bool {
        let collects =
            |reservation: &Reservation| reservation.workers.is_empty() && reservation.expected_start.is_some();
        limit.1 != Measure::Jobs && self.ahead(Resource::Limit(limit), precedence).any(collects)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.idle_gpus.is_empty()
    }

    /// The reservations to remember for the next plan, oldest first.
    pub(crate) fn into_list(self) -> Arc<[Reservation]> {
        self.all.into_values().collect()
    }

    /// The sequence number of the job's own reservation, or `usize::MAX` if it has none. The job has to respect only
    /// reservations with lower numbers.
    fn own_number(&self, precedence: Precedence) -> usize {
        precedence.job.and_then(|job| self.by_job.get(&job)).copied().unwrap_or(usize::MAX)
    }

    /// The reservations of jobs that go before this one.
    pub(crate) fn all_ahead(&self, precedence: Precedence) -> impl Iterator<Item = &Reservation> {
        self.all
            .range(..self.own_number(precedence))
            .map(|(_, reservation)| reservation)
            .filter(move |reservation| reservation.goes_before(precedence))
    }

    /// The reservations on `resource` of jobs that go before this one.
    fn ahead(&self, resource: Resource, precedence: Precedence) -> impl Iterator<Item = &Reservation> {
        let earlier = self.by_resource.range((resource, 0)..(resource, self.own_number(precedence)));
        earlier
            .filter_map(|(_, number)| self.all.get(number))
            .filter(move |reservation| reservation.goes_before(precedence))
    }

    /// The reservations on `resource` that the job could delay by starting now.
    fn binding(&self, resource: Resource, precedence: Precedence) -> impl Iterator<Item = &Reservation> {
        let binds = move |reservation: &&Reservation| !reservation.admits(resource, precedence, self.now);
        let is_guaranteed = |job: JobId| self.ahead(resource, precedence).any(|it| it.job == job && it.is_guaranteed);
        let for_idle_gpus = self.idle_gpus.against(resource, precedence).filter(binds);
        let for_idle_gpus = for_idle_gpus.filter(|idle| !is_guaranteed(idle.job));

        // A job counts once. Its reservation of idle GPUs is the stricter one, because it trusts no estimates.
        let is_other = move |ahead: &&Reservation| for_idle_gpus.is_none_or(|idle| idle.job != ahead.job);
        self.ahead(resource, precedence).filter(is_other).filter(binds).chain(for_idle_gpus)
    }
}

/// Whether a gang in backoff is worth the workers that a reservation would keep idle until the backoff ends.
fn justifies_idle_workers(state: &State, gang: &Job, now: Millis) -> bool {
    // To bound the waste, reserve only during the last `BACKOFF_MAX_MS` of the backoff.
    let Some(backoff_end) = gang.not_before else { return false };
    let ends_soon = now < backoff_end && backoff_end <= now.plus(BACKOFF_MAX_MS);
    if !ends_soon {
        return false;
    }

    // After the first round, reserve only if the last round ran at least as long as the backoff lasts. Otherwise a
    // gang that keeps failing quickly would leave its workers mostly idle.
    let member_ends = state.round(gang.id).filter_map(|attempt| Some(attempt.end.as_ref()?.at));
    let Some(round_end) = member_ends.max() else { return false };
    let ran_long_enough = |attempt: &Attempt| {
        let ran_ms = round_end.0.saturating_sub(attempt.assigned_at.0);
        backoff_end <= state.as_timer(round_end).plus(ran_ms)
    };
    state.round(gang.id).any(|attempt| attempt.id.attempt == 1 || ran_long_enough(attempt))
}
