//! How much of a worker and of its limits a job occupies ([`crate::model::footprint`]).
//!
//! The scheduler checks limits before it chooses a worker. To never exceed a limit, an exclusive job therefore waits
//! until its limits allow the largest worker that it could get. Once assigned, it counts as its actual worker.
//! But a job that needs no GPU does not wait for a quota of GPUs while workers without GPUs could run it.

use crate::model::{
    fit,
    footprint::{Footprint, MaxWorkerSize, services_memory_mb},
    ids::{JobId, WorkerId},
    job::Job,
    limit::{Measure, groups_of},
    pipeline::JobOptions,
    registry::{Capacity, Worker},
    spec::JobSpec,
};
use crate::state::{State, workers::tenancy::Tenant};

impl State {
    /// Whether each attempt of a job takes a whole worker.
    pub fn is_exclusive(&self, job: JobId) -> bool {
        self.job_options(job).is_some_and(JobOptions::is_exclusive)
    }

    /// Whether a live attempt holds the whole worker.
    pub fn is_held_exclusively(&self, worker: WorkerId) -> bool {
        self.indexes.live_on(worker).next().is_some_and(|(attempt, _)| self.is_exclusive(attempt.job))
    }

    /// The resources that an attempt of a job occupies on a worker.
    pub fn footprint_on(&self, job: JobId, spec: &JobSpec, worker: WorkerId) -> Capacity {
        let capacity = self.worker(worker).map_or_default(|worker| worker.capacity);
        Footprint::of(spec, self.job_options(job)).on(&capacity)
    }

    /// Like [`Self::footprint_on`], without a shared GPU.
    pub fn unshared_footprint_on(&self, job: JobId, spec: &JobSpec, worker: WorkerId) -> Capacity {
        let capacity = self.worker(worker).map_or_default(|worker| worker.capacity);
        Footprint::of(spec, self.job_options(job)).unshared_on(&capacity)
    }

    /// `apply` must not call this, for the same reason as `max_footprint`.
    pub fn max_worker_size(&self, job: &Job) -> MaxWorkerSize {
        let Some(options) = self.job_options(job.id).filter(|options| options.is_exclusive()) else {
            return MaxWorkerSize::default();
        };
        let machines = u64::from(options.machines().unwrap_or(1));

        let groups = &self.indexes.groups;
        let lenders = self.lenders_for(job);
        let mut max_size = MaxWorkerSize::default();
        let mut free_gpus = Vec::new();
        for group in groups_of(job.owner, Some(options)).filter(|group| !lenders.contains(*group)) {
            for (measure, max) in Measure::ALL.into_iter().zip(groups.bounds(group)) {
                let Some(max) = max.filter(|_| measure != Measure::Jobs) else { continue };
                let max =
                    max.saturating_sub(if measure == Measure::Memory { services_memory_mb(Some(options)) } else { 0 });
                max_size.0.push((measure, max / machines));
                if measure == Measure::Gpus {
                    free_gpus.push(max.saturating_sub(groups.counted((group, measure))) / machines);
                }
            }
        }

        if free_gpus.into_iter().min().is_some_and(|free| self.avoids_gpus(job, &max_size, free)) {
            max_size.0.push((Measure::Gpus, 0));
        }
        max_size
    }

    /// Whether an exclusive job under a quota of GPUs keeps to the workers without GPUs. It does if enough of them are
    /// idle, or if it would otherwise wait for the quota, of which `free_gpus` are left for each of its workers.
    fn avoids_gpus(&self, job: &Job, max_size: &MaxWorkerSize, free_gpus: u64) -> bool {
        let Some(spec) = self.spec(job.id) else { return false };
        if spec.resources.gpu > 0 || self.indexes.declined.contains(&job.id) {
            return false;
        }

        let requested = Capacity::needed(&spec.resources);
        let candidates = self.known_workers().filter(|worker| {
            worker.capacity.can_hold(&requested) && max_size.admits(&worker.capacity) && fit::suits(&spec, worker)
        });
        let (with_gpus, mut without_gpus): (Vec<_>, Vec<_>) = candidates.partition(|worker| worker.capacity.gpu > 0);

        let tenant = self.tenant(job);
        let is_quota_short = with_gpus.iter().any(|worker| u64::from(worker.capacity.gpu) > free_gpus);
        without_gpus.retain(|worker| {
            (is_quota_short || worker.used.slots == 0) && self.is_open_to(worker, job.id, &spec, &tenant)
        });
        without_gpus.len() >= self.machines(job.id) as usize
    }

    /// Whether a worker that meets a job's constraints would take the job.
    fn is_open_to(&self, worker: &Worker, job: JobId, spec: &JobSpec, tenant: &Tenant) -> bool {
        let provisioned = self.provisioned_worker(worker.id);
        let is_pool_open = provisioned.is_none_or(|provisioned| {
            let pool = self.pool(&provisioned.pool);
            provisioned.takes_jobs()
                && pool.is_some_and(|pool| !pool.is_on_request() || fit::names_pool(spec, &pool.name))
        });

        worker.takes_jobs()
            && is_pool_open
            && provisioned.map_or_default(|provisioned| self.containers(provisioned)) == self.job_containers(job, spec)
            && self.tenancy(worker).restriction(tenant).is_none()
            && fit::evicted_at(spec, self.job_options(job).and_then(JobOptions::default_timeout), worker, self.stamp())
                .is_none()
    }

    /// The most resources that a job's next attempt could occupy. An exclusive job takes a whole worker, so it gets the
    /// maximum over all suitable workers or, if there are none, over the workers that pools would order.
    ///
    /// `apply` must not call this: it evaluates constraints, whose meaning may differ between releases.
    pub(crate) fn max_footprint(&self, job: &Job) -> Capacity {
        let Some(spec) = self.spec(job.id) else { return Capacity::default() };
        let Footprint { requested, is_exclusive, .. } = Footprint::of(&spec, self.job_options(job.id));
        if !is_exclusive {
            return requested;
        }

        let max_size = self.max_worker_size(job);
        let is_possible = |size: &Capacity| size.can_hold(&requested) && max_size.admits(size);
        let larger = |max: Capacity, size: Capacity| max.max_each(&size);

        let workers = self.known_workers().filter(|worker| fit::suits(&spec, worker)).map(|worker| worker.capacity);
        let orders = self.pools().map(|pool| pool.size_for(&requested).max_each(&requested));
        let largest = workers.filter(is_possible).reduce(larger);
        largest.or_else(|| orders.filter(is_possible).reduce(larger)).unwrap_or(requested)
    }
}
