//! What a job demands of a worker, apart from free capacity. Whatever looks for a worker asks a [`Demand`]: the scheduler,
//! preemption, reservations, provisioning and explanations.

use hodei_state::{
    State,
    access::Rights,
    fit,
    footprint::{Ceiling, Footprint},
    ids::{Caller, Millis, WorkerId},
    index::queue::{Class, Fit, fit_of},
    job::Job,
    provider::{Pool, with_default},
    registry::{Capacity, Worker},
    spec::JobSpec,
    tenancy::{Bar, Tenancy, Tenant},
};

use crate::start_checks::Unfit;

pub(crate) struct Demand {
    pub(crate) spec: JobSpec,
    pub(crate) footprint: Footprint,
    pub(crate) ceiling: Ceiling,
    pub(crate) tenant: Tenant,
    /// How many workers it needs at once.
    pub(crate) machines: usize,
    /// Unlike the rest, this differs among the jobs of a class.
    pub(crate) unfit: Unfit,
}

/// What a pool has ordered a worker for. It is empty for a worker that has enrolled by itself.
#[derive(Clone, Copy, Default)]
pub(crate) struct Purpose<'a> {
    /// The image that its jobs name.
    pub(crate) image: Option<&'a str>,
    /// The pool that its jobs must name.
    on_request: Option<&'a str>,
    /// Its pool and the size of its order, if the pool sizes each worker for a job.
    sized: Option<(&'a Pool, Capacity)>,
}

impl<'a> Purpose<'a> {
    pub(crate) fn of(state: &'a State, worker: WorkerId) -> Self {
        let Some(made) = state.made_worker(worker) else { return Self::default() };
        let image = made.image.as_deref();
        // A removed pool may have been on request, and a plan can come before the release of its workers.
        let orphaned = Self { image, on_request: Some(&made.pool), sized: None };
        state.pool(&made.pool).map_or(orphaned, |pool| Self::of_order(pool, image, made.size))
    }

    pub(crate) fn of_order(pool: &'a Pool, image: Option<&'a str>, size: Capacity) -> Self {
        let sized = (!pool.has_fixed_size()).then_some((pool, with_default(size)));
        Self { image, on_request: pool.is_on_request().then_some(&pool.name), sized }
    }

    /// What a worker offers and what a job needs in its pool, if the worker was ordered for a smaller job. A job that names no
    /// memory would otherwise run in the tiny container of another one. What a provider has made of a sufficient order is accepted.
    pub(crate) fn shortfall(&self, worker: &Worker, asked: &Capacity) -> Option<(Capacity, Capacity)> {
        let (pool, ordered) = self.sized?;
        let Capacity { cpu_millis, memory_mb, .. } = pool.size_for(asked);
        let needed = Capacity { cpu_millis, memory_mb, ..Capacity::default() };
        let offered = ordered.or_more(&worker.capacity);
        (!offered.holds(&needed)).then_some((offered, needed))
    }
}

/// Jobs with the same key suit the same workers.
pub(crate) type DemandKey = (Fit, Option<Caller>);

pub(crate) fn key_of(state: &State, job: &Job, class: Class) -> DemandKey {
    (fit_of(class), (state.rights() == Rights::Private || state.charged_team_of(job.id).is_some()).then_some(job.owner))
}

impl Demand {
    /// The demand of a job by the state alone. [`hodei_scheduler::LeaderMemory::demand`] adds the workers that are unfit for it.
    pub(crate) fn of(state: &State, job: &Job) -> Option<Self> {
        let spec = state.spec(job.id)?;
        Some(Self {
            footprint: Footprint::of(&spec, state.terms(job.id)),
            spec,
            ceiling: state.ceiling(job),
            tenant: state.tenant(job),
            machines: state.machines(job.id) as usize,
            unfit: Unfit::default(),
        })
    }

    /// The least that a worker must offer.
    pub(crate) fn requested(&self) -> Capacity {
        self.footprint.requested
    }

    pub(crate) fn needed_on(&self, worker: &Worker) -> Capacity {
        self.footprint.on(&worker.capacity)
    }

    /// Why a worker is kept for other jobs than those of this class.
    pub(crate) fn bar(&self, worker: &Worker, purpose: &Purpose<'_>, tenancy: &Tenancy) -> Option<Bar> {
        let unnamed = || purpose.on_request.filter(|pool| !fit::names_pool(&self.spec, pool));
        let over_limit = || (!self.ceiling.admits(&worker.capacity)).then_some(Bar::OverLimit);
        tenancy.bar(&self.tenant).or_else(|| unnamed().map(|_| Bar::OnRequest)).or_else(over_limit)
    }

    /// Whether the jobs of this class may run on a worker.
    pub(crate) fn suits(&self, worker: &Worker, purpose: &Purpose<'_>, tenancy: &Tenancy, now: Millis) -> bool {
        purpose.image == fit::image(&self.spec)
            && self.bar(worker, purpose, tenancy).is_none()
            && purpose.shortfall(worker, &self.requested()).is_none()
            && fit::suits(&self.spec, worker)
            && fit::lasts(&self.spec, worker, now)
    }

    /// Whether this job may run on a worker once that is empty.
    pub(crate) fn accepts(&self, state: &State, worker: &Worker, now: Millis) -> bool {
        worker.capacity.holds(&self.requested())
            && !self.unfit.has(worker.id)
            && self.suits(worker, &Purpose::of(state, worker.id), &state.tenancy(worker), now)
    }
}
