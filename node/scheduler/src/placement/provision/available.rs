//! The workers that provisioning counts on: those that exist, are starting, or are about to be ordered.

use std::borrow::Cow;

use hodei_state::{
    State, fit,
    ids::{Millis, WorkerId},
    index::shared_gpus::SharedGpus,
    provider::{Pool, ProvisionedWorker},
    registry::{Capacity, Worker, WorkerState},
    service::{AnonymousPulls, Containers, Service},
    tenancy::Tenancy,
};

use crate::placement::{
    demand::{Demand, Purpose},
    pools::{
        orders,
        prediction::{PredictedWorker, predict_worker},
    },
};

/// The worker that a pool would order for a job, provided that the pool is not full.
pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    pub(super) provider: String,
    pub(super) size: Capacity,
    /// Whether to order only one worker as a trial, because earlier ones have failed or did not fit.
    pub(super) is_trial: bool,
    /// The pool's number of workers, not counting the orders of this call.
    pub(super) workers: usize,
}

/// A worker that has, or will have, free capacity.
pub(super) struct AvailableWorker<'a> {
    pub(super) worker: Cow<'a, Worker>,
    /// The worker's provisioning record. `None` if no pool has created the worker, or if it is only about to be
    /// ordered.
    pub(super) provisioned: Option<&'a ProvisionedWorker>,
    /// `None` if the worker belongs to no pool.
    pool: Option<&'a Pool>,
    /// The image and the services that a job must request to run on the worker.
    image: Option<String>,
    services: Vec<Service>,
    anonymous: AnonymousPulls,
    /// The size that was ordered.
    ordered: Capacity,
    pub(super) tenancy: Tenancy,
    pub(super) free: Capacity,
    pub(super) shared_gpus: SharedGpus,
    /// How many more jobs the worker may run before it is released.
    pub(super) jobs_left: u64,
    /// The longest job timeout that the worker is predicted to accept. Set only if it does not exist yet.
    max_timeout_ms: Option<u64>,
}

impl<'a> AvailableWorker<'a> {
    pub(super) fn new(
        state: &State,
        worker: Cow<'a, Worker>,
        tenancy: Tenancy,
        pool: Option<&'a Pool>,
        provisioned: Option<&'a ProvisionedWorker>,
    ) -> Self {
        let image = provisioned.and_then(|provisioned| provisioned.image.clone());
        let ordered = provisioned.map_or_default(|provisioned| provisioned.size);
        let jobs_left =
            provisioned.map_or(u64::MAX, |provisioned| jobs_left(provisioned.max_jobs, provisioned.assigned));
        Self {
            free: worker.free(),
            shared_gpus: SharedGpus::default(),
            worker,
            provisioned,
            pool,
            image,
            services: provisioned.map_or_default(|provisioned| state.worker_services(provisioned.id).to_vec()),
            anonymous: provisioned.and_then(ProvisionedWorker::anonymous_pulls).unwrap_or_default(),
            ordered,
            tenancy,
            jobs_left,
            max_timeout_ms: None,
        }
    }

    pub(super) fn expected(
        state: &State,
        PredictedWorker { worker, tenancy, max_timeout_ms }: PredictedWorker,
        pool: &'a Pool,
        provisioned: Option<&'a ProvisionedWorker>,
    ) -> Self {
        Self { max_timeout_ms, ..Self::new(state, Cow::Owned(worker), tenancy, Some(pool), provisioned) }
    }

    /// The worker that a job would order now.
    pub(super) fn for_job(state: &State, offer: &Offer<'a>, demand: &Demand, now: Millis) -> Self {
        let predicted =
            predict_worker(state, offer.pool, state.provider(&offer.provider), WorkerId(0), offer.size, now);
        Self {
            image: fit::image(&demand.spec).map(str::to_string),
            services: demand.services.clone(),
            anonymous: demand.anonymous,
            ordered: offer.size,
            jobs_left: jobs_left(offer.pool.max_jobs_with(&demand.services), 0),
            ..Self::expected(state, predicted, offer.pool, None)
        }
    }

    /// The worker's pool, if the worker does not exist yet.
    pub(super) fn ordered_from(&self) -> Option<&'a Pool> {
        self.pool.filter(|_| self.worker.state == WorkerState::Creating)
    }

    pub(super) fn containers(&self) -> Containers<'_> {
        Containers { image: self.image.as_deref(), services: &self.services, anonymous: self.anonymous }
    }

    pub(super) fn purpose(&self) -> Purpose<'_> {
        self.pool.map_or_default(|pool| Purpose::of_order(pool, self.containers(), self.ordered))
    }

    pub(super) fn suits(&self, state: &State, demand: &Demand, now: Millis) -> bool {
        demand.verdict(&self.worker, &self.purpose(), &self.tenancy, now).allows()
            && demand.spec.timeout_ms.zip(self.max_timeout_ms).is_none_or(|(timeout, max)| timeout <= max)
            && !self.is_ruled_out(state, demand, now)
    }

    fn is_ruled_out(&self, state: &State, demand: &Demand, now: Millis) -> bool {
        let Some(pool) = self.ordered_from() else { return false };
        let provider = self.worker.provider.as_ref().and_then(|name| state.provider(name));
        let ordered_at = self.provisioned.map_or(now, |provisioned| provisioned.ordered_at);
        provider.is_some_and(|provider| orders::is_ruled_out(state, pool, provider, self.ordered, demand, ordered_at))
    }

    /// How many such jobs fit into the capacity that is left.
    pub(super) fn fit_count(&self, demand: &Demand) -> u64 {
        demand.fit_count(&self.worker, &self.free, &self.shared_gpus)
    }

    /// Allocates capacity for up to `jobs` jobs, and returns how many fit.
    pub(super) fn take(&mut self, demand: &Demand, jobs: u64) -> u64 {
        self.tenancy.serve(&demand.tenant);

        let count = self.fit_count(demand).min(self.jobs_left).min(jobs);
        for _ in 0..count {
            demand.deduct(&self.worker, &mut self.free, &mut self.shared_gpus);
        }
        self.jobs_left -= count;
        count
    }
}

/// How many more jobs a worker may run. A `limit` of 0 means unlimited.
fn jobs_left(limit: u32, assigned: u32) -> u64 {
    if limit == 0 { u64::MAX } else { limit.saturating_sub(assigned).into() }
}

/// The result of finding workers for a job.
pub(super) struct Allocation {
    /// How many tasks have a worker. A job that is not an array counts as one task.
    pub(super) tasks: u64,
    /// Whether the walk must skip the rest of the job's class.
    pub(super) closes_class: bool,
}
