//! The workers that provisioning counts on, whether they exist, are on their way, or are about to be ordered.

use std::borrow::Cow;

use hodei_state::{
    State, fit,
    ids::{Millis, WorkerId},
    provider::{MadeWorker, Pool},
    registry::{Capacity, Worker, WorkerState},
    tenancy::Tenancy,
};

use super::{
    orders,
    prospect::{Prospect, prospect},
};
use crate::demand::{Demand, Purpose};

/// A worker that a pool would order for a job, if it is below its maximum.
pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    pub(super) provider: String,
    pub(super) size: Capacity,
    /// Earlier workers have failed or were of no use. One worker shows whether the next ones would do.
    pub(super) is_try: bool,
    /// How many workers the pool has without the orders of this call.
    pub(super) workers: usize,
}

/// A worker that has, or will have, room for jobs.
pub(super) struct AvailableWorker<'a> {
    pub(super) worker: Cow<'a, Worker>,
    /// `None` if the cluster has not made it, or if this call wants it.
    pub(super) made: Option<&'a MadeWorker>,
    /// `None` if it has enrolled by itself.
    pool: Option<&'a Pool>,
    /// The image that its jobs name.
    pub(super) image: Option<String>,
    /// The size of its order.
    ordered: Capacity,
    pub(super) tenancy: Tenancy,
    pub(super) free: Capacity,
    /// How many more jobs it may run in its life.
    pub(super) jobs_left: u64,
    /// The longest timeout that it will accept, if it does not exist yet.
    max_timeout_ms: Option<u64>,
}

impl<'a> AvailableWorker<'a> {
    pub(super) fn new(
        worker: Cow<'a, Worker>,
        tenancy: Tenancy,
        pool: Option<&'a Pool>,
        made: Option<&'a MadeWorker>,
    ) -> Self {
        let image = made.and_then(|made| made.image.clone());
        let ordered = made.map(|made| made.size).unwrap_or_default();
        let jobs_left = made.map_or(u64::MAX, |made| jobs_left(made.jobs, made.assigned));
        Self { free: worker.free(), worker, made, pool, image, ordered, tenancy, jobs_left, max_timeout_ms: None }
    }

    pub(super) fn expected(
        Prospect { worker, tenancy, max_timeout_ms }: Prospect,
        pool: &'a Pool,
        made: Option<&'a MadeWorker>,
    ) -> Self {
        Self { max_timeout_ms, ..Self::new(Cow::Owned(worker), tenancy, Some(pool), made) }
    }

    /// The worker that a job would order now.
    pub(super) fn for_job(state: &State, offer: &Offer<'a>, demand: &Demand, now: Millis) -> Self {
        let prospect = prospect(state, offer.pool, state.provider(&offer.provider), WorkerId(0), offer.size, now);
        Self {
            image: fit::image(&demand.spec).map(str::to_string),
            ordered: offer.size,
            jobs_left: jobs_left(offer.pool.jobs_per_worker, 0),
            ..Self::expected(prospect, offer.pool, None)
        }
    }

    /// Its pool, if it does not exist yet.
    pub(super) fn ordered_from(&self) -> Option<&'a Pool> {
        self.pool.filter(|_| self.worker.state == WorkerState::Creating)
    }

    pub(super) fn purpose(&self) -> Purpose<'_> {
        self.pool.map(|pool| Purpose::of_order(pool, self.image.as_deref(), self.ordered)).unwrap_or_default()
    }

    pub(super) fn suits(&self, state: &State, demand: &Demand, now: Millis) -> bool {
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
    pub(super) fn take(&mut self, demand: &Demand, jobs: u64) -> u64 {
        let needed = &demand.needed_on(&self.worker);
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

/// For how many tasks a worker was found. A job that is no array is one task.
pub(super) struct Served {
    pub(super) tasks: u64,
    /// Whether their class gets nothing more.
    pub(super) is_last: bool,
}
