//! What a job requires of a worker, apart from free capacity. Placement, preemption, reservations, provisioning and
//! explanations all ask [`Demand::verdict`] whether a job may use a worker, so they agree.

use std::collections::BTreeMap;

use hodei_state::{
    State, fit,
    footprint::{Footprint, MaxWorkerSize},
    ids::{Caller, Millis, WorkerId},
    index::{
        queue::{FitHash, JobClass, fit_of},
        shared_gpus::{GpuShare, SharedGpus},
    },
    job::Job,
    limit::LimitBound,
    pipeline::JobOptions,
    provider::{Pool, with_default_size},
    registry::{Capacity, Worker},
    service::{AnonymousPulls, Containers, Service},
    spec::{Constraint, JobSpec},
    tenancy::{Restriction, Tenancy, Tenant},
};
use imbl::OrdSet;

pub(crate) struct Demand {
    pub(crate) spec: JobSpec,
    /// The timeout that its limits give the job, if its spec has none.
    pub(crate) default_timeout_ms: Option<u64>,
    pub(crate) services: Vec<Service>,
    pub(crate) anonymous: AnonymousPulls,
    pub(crate) footprint: Footprint,
    /// Set if the job needs only a fraction of the GPU in its footprint.
    pub(crate) gpu_share: Option<GpuShare>,
    pub(crate) max_worker_size: MaxWorkerSize,
    /// Whether the job can start only because it borrows. No pool grows for such a job.
    pub(crate) is_over_quota: bool,
    pub(crate) tenant: Tenant,
    /// How many workers the job needs at once: 1, unless it is a gang.
    pub(crate) machines: usize,
    /// The workers and pools that cannot start this job. All other fields are equal for the jobs of a class.
    pub(crate) unfit: UnfitWorkers,
}

/// The workers and pools that are known to be unable to start a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnfitWorkers {
    pub(crate) workers: OrdSet<WorkerId>,
    pub(crate) pools: Vec<String>,
    /// The workers on which the tasks of the job's array fail ([`super::array_failures`]).
    pub(crate) failing: OrdSet<WorkerId>,
    /// The workers that may get only one task of this array, to see if its tasks still fail there.
    pub(crate) on_trial: OrdSet<WorkerId>,
    /// The workers on which the job has failed quickly, and until when its retry waits for another (`planner::retries`).
    pub(crate) avoided_until: BTreeMap<WorkerId, Millis>,
    /// Whether the job itself may be at fault, because no worker is known to be able to start it.
    pub(crate) is_in_doubt: bool,
    /// Whether the job must not be assigned until the workers have answered whether they could start it.
    pub(crate) awaits_check: bool,
}

impl UnfitWorkers {
    /// The verdict on a worker that suits the job's class.
    pub(crate) fn verdict(&self, worker: WorkerId) -> Verdict<'static> {
        if self.failing.contains(&worker) {
            Verdict::Never(Cause::TasksFail)
        } else if self.workers.contains(&worker) {
            Verdict::Never(Cause::Declines)
        } else if let Some(until) = self.avoided_until.get(&worker) {
            Verdict::Avoid(*until)
        } else if self.on_trial.contains(&worker) {
            Verdict::Trial
        } else {
            Verdict::Fits
        }
    }

    pub(crate) fn has(&self, worker: WorkerId) -> bool {
        !self.verdict(worker).allows()
    }
}

/// Whether a job could run on a worker if the worker were idle and took jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    Fits,
    /// The worker may get one task of the array.
    Trial,
    /// The job has failed there, and waits for another worker until this time.
    Avoid(Millis),
    Never(Cause<'a>),
}

/// Why a job may not use a worker, in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause<'a> {
    Constraint(&'a Constraint),
    Image,
    Services,
    Architecture,
    Restricted(Restriction),
    TooSmall {
        offered: Capacity,
        needed: Capacity,
    },
    /// The worker evicts its jobs at this time, which is before the job's timeout.
    EndsSoon(Millis),
    TasksFail,
    Declines,
}

impl Verdict<'_> {
    pub(crate) fn allows(self) -> bool {
        matches!(self, Self::Fits | Self::Trial)
    }

    /// Whether the worker suits the job's class, even if this job has failed there.
    pub(crate) fn allows_class(self) -> bool {
        !matches!(self, Self::Never(cause) if !matches!(cause, Cause::TasksFail | Cause::Declines))
    }
}

/// What restricts a worker besides its row: the kind of job for which a pool has ordered it, and GPUs that it loses.
#[derive(Clone, Copy, Default)]
pub(crate) struct Purpose<'a> {
    /// The image and the services that a job must request to run on the worker.
    containers: Containers<'a>,
    /// The worker's pool, if only jobs that name this pool may use it.
    on_request: Option<&'a str>,
    /// The worker's pool and ordered size, if the pool sizes each worker for a job.
    sized: Option<(&'a Pool, Capacity)>,
    /// See [`State::lasting_gpus`].
    lasting_gpus: Option<u32>,
}

impl<'a> Purpose<'a> {
    pub(crate) fn of(state: &'a State, worker: WorkerId) -> Self {
        Self { lasting_gpus: state.lasting_gpus(worker), ..Self::of_pool(state, worker) }
    }

    fn of_pool(state: &'a State, worker: WorkerId) -> Self {
        let Some(provisioned) = state.provisioned_worker(worker) else { return Self::default() };
        let containers = state.containers(provisioned);

        // A worker outlives its removed pool until it is released. That pool may have been restricted to the jobs that
        // name it, so keep other jobs off the worker.
        let orphaned = Self { containers, on_request: Some(&provisioned.pool), ..Self::default() };
        state.pool(&provisioned.pool).map_or(orphaned, |pool| Self::of_order(pool, containers, provisioned.size))
    }

    pub(crate) fn of_order(pool: &'a Pool, containers: Containers<'a>, size: Capacity) -> Self {
        let sized = (!pool.has_fixed_size()).then_some((pool, with_default_size(size)));
        Self { containers, on_request: pool.is_on_request().then_some(&pool.name), sized, lasting_gpus: None }
    }

    /// Returns `(offered, needed)` if the worker was ordered for a smaller job. Without this check, a job that requests
    /// no memory could run in the tiny container of another job.
    ///
    /// A worker whose order was large enough passes, even if the provider has delivered less.
    pub(crate) fn shortfall(&self, worker: &Worker, requested: &Capacity) -> Option<(Capacity, Capacity)> {
        let (pool, ordered) = self.sized?;
        let Capacity { cpu_millis, memory_mb, .. } = pool.size_for(requested);
        let needed = Capacity { cpu_millis, memory_mb, ..Capacity::default() };

        let offered = ordered.max_each(&worker.capacity);
        (!offered.can_hold(&needed)).then_some((offered, needed))
    }
}

/// Jobs with the same key can run on the same workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DemandKey {
    fit: FitHash,
    /// Set if the owner restricts the workers.
    owner: Option<Caller>,
    /// The job's timeout, or any other time that excludes the same workers because they end too soon.
    duration_ms: Option<u64>,
}

pub(crate) fn key_of(state: &State, job: &Job, class: JobClass, duration_ms: Option<u64>) -> DemandKey {
    let owner_matters =
        state.separates_owners() || state.has_restricted_secrets() || state.charged_team_of(job.id).is_some();
    DemandKey { fit: fit_of(class), owner: owner_matters.then_some(job.owner), duration_ms }
}

impl Demand {
    /// Builds a job's demand from the state alone. [`crate::LeaderMemory::demand`] also fills in the unfit workers.
    pub(crate) fn of(state: &State, job: &Job) -> Option<Self> {
        let spec = state.spec(job.id)?;
        let is_exceeded =
            |bound: &LimitBound| state.indexes().groups.held(bound.key).saturating_add(bound.needed) > bound.max;
        Some(Self {
            footprint: Footprint::of(&spec, state.job_options(job.id)),
            gpu_share: state.gpu_share(job),
            anonymous: state.anonymous_pulls(Some(job.owner), &spec, state.services(job.id)),
            spec,
            default_timeout_ms: state.job_options(job.id).and_then(JobOptions::default_timeout),
            services: state.services(job.id).to_vec(),
            max_worker_size: state.max_worker_size(job),
            is_over_quota: state.waived_bounds(job).iter().any(is_exceeded),
            tenant: state.tenant(job),
            machines: state.machines(job.id) as usize,
            unfit: UnfitWorkers::default(),
        })
    }

    pub(crate) fn containers(&self) -> Containers<'_> {
        Containers { image: fit::image(&self.spec), services: &self.services, anonymous: self.anonymous }
    }

    /// The minimum capacity that a worker must offer.
    pub(crate) fn requested(&self) -> Capacity {
        self.footprint.requested
    }

    pub(crate) fn needed_on(&self, worker: &Worker) -> Capacity {
        self.footprint.on(&worker.capacity)
    }

    /// How many such jobs fit into a worker's `free` capacity and its `shared` GPUs.
    pub(crate) fn fit_count(&self, worker: &Worker, free: &Capacity, shared: &SharedGpus) -> u64 {
        let count = free.fit_count(&self.footprint.unshared_on(&worker.capacity));
        self.gpu_share.map_or(count, |share| count.min(shared.fit_count(share, free.gpu).into()))
    }

    /// Deducts one such job from a worker's `free` capacity and its `shared` GPUs.
    pub(crate) fn deduct(&self, worker: &Worker, free: &mut Capacity, shared: &mut SharedGpus) {
        *free = free.minus(&self.footprint.unshared_on(&worker.capacity));
        if let Some(share) = self.gpu_share {
            let takes_free_gpu = shared.add(share);
            free.gpu = free.gpu.saturating_sub(takes_free_gpu.into());
        }
    }

    /// Whether this job may use a worker. The worker may be one that a pool has yet to provision.
    pub(crate) fn verdict(
        &self,
        worker: &Worker,
        purpose: &Purpose<'_>,
        tenancy: &Tenancy,
        now: Millis,
    ) -> Verdict<'_> {
        let cause = self
            .mismatch(worker, purpose)
            .or_else(|| self.restriction(worker, purpose, tenancy).map(Cause::Restricted))
            .or_else(|| self.size_mismatch(worker, purpose))
            .or_else(|| fit::evicted_at(&self.spec, self.default_timeout_ms, worker, now).map(Cause::EndsSoon));
        cause.map_or_else(|| self.unfit.verdict(worker.id), Verdict::Never)
    }

    /// [`Self::verdict`] on a worker of the state.
    pub(crate) fn verdict_on(&self, state: &State, worker: &Worker, now: Millis) -> Verdict<'_> {
        self.verdict(worker, &Purpose::of(state, worker.id), &state.tenancy(worker), now)
    }

    fn mismatch(&self, worker: &Worker, purpose: &Purpose<'_>) -> Option<Cause<'_>> {
        if let Some(constraint) = fit::failed_constraint(&self.spec, worker) {
            Some(Cause::Constraint(constraint))
        } else if purpose.containers.image != fit::image(&self.spec) {
            Some(Cause::Image)
        } else if purpose.containers.services != self.services {
            Some(Cause::Services)
        } else {
            (!fit::suits_architecture(&self.spec, worker)).then_some(Cause::Architecture)
        }
    }

    fn restriction(&self, worker: &Worker, purpose: &Purpose<'_>, tenancy: &Tenancy) -> Option<Restriction> {
        if let Some(restriction) = tenancy.restriction(&self.tenant) {
            return Some(restriction);
        }
        if purpose.containers.anonymous != self.anonymous {
            return Some(Restriction::OtherOwner);
        }
        if purpose.on_request.is_some_and(|pool| !fit::names_pool(&self.spec, pool)) {
            return Some(Restriction::OnRequest);
        }
        (!self.max_worker_size.admits(&worker.capacity)).then_some(Restriction::OverLimit)
    }

    fn size_mismatch(&self, worker: &Worker, purpose: &Purpose<'_>) -> Option<Cause<'_>> {
        let needed = self.requested();
        let offered = Capacity { gpu: purpose.lasting_gpus.unwrap_or(worker.capacity.gpu), ..worker.capacity };
        if !offered.can_hold(&needed) {
            return Some(Cause::TooSmall { offered, needed });
        }
        purpose.shortfall(worker, &needed).map(|(offered, needed)| Cause::TooSmall { offered, needed })
    }
}
