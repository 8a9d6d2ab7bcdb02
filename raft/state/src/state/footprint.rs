//! How much of a worker and of its limits a job occupies ([`crate::model::footprint`]).
//!
//! The scheduler checks limits before it chooses a worker. To never exceed a limit, an exclusive job therefore waits
//! until its limits allow the largest worker that it could get. Once assigned, it counts as its actual worker.

use super::State;
use crate::model::{
    fit,
    footprint::{Footprint, MaxWorkerSize},
    ids::{JobId, WorkerId},
    job::Job,
    limit::{Measure, groups_of},
    pipeline::JobOptions,
    registry::Capacity,
    spec::JobSpec,
};

impl State {
    /// Whether each attempt of a job takes a whole worker.
    #[must_use]
    pub fn is_exclusive(&self, job: JobId) -> bool {
        self.job_options(job).is_some_and(JobOptions::is_exclusive)
    }

    /// Whether a live attempt holds the whole worker.
    #[must_use]
    pub fn is_held_exclusively(&self, worker: WorkerId) -> bool {
        self.indexes.live_on(worker).next().is_some_and(|(attempt, _)| self.is_exclusive(attempt.job))
    }

    /// The resources that an attempt of a job occupies on a worker.
    #[must_use]
    pub fn footprint_on(&self, job: JobId, spec: &JobSpec, worker: WorkerId) -> Capacity {
        let capacity = self.worker(worker).map(|worker| worker.capacity).unwrap_or_default();
        Footprint::of(spec, self.job_options(job)).on(&capacity)
    }

    pub fn max_worker_size(&self, job: &Job) -> MaxWorkerSize {
        let Some(options) = self.job_options(job.id).filter(|options| options.is_exclusive()) else {
            return MaxWorkerSize::default();
        };
        let machines = u64::from(options.machines().unwrap_or(1));

        let groups = groups_of(job.owner, Some(options));
        let bounds = groups.flat_map(|group| Measure::ALL.into_iter().zip(self.indexes.groups.bounds(group)));
        let on_resources = bounds.filter(|(measure, _)| *measure != Measure::Jobs);
        MaxWorkerSize(on_resources.filter_map(|(measure, max)| Some((measure, max? / machines))).collect())
    }

    /// The most resources that a job's next attempt could occupy. An exclusive job takes a whole worker, so it gets the
    /// maximum over all suitable workers or, if there are none, over the workers that pools would order.
    ///
    /// `apply` must not call this: it evaluates constraints, whose meaning may differ between releases.
    pub(crate) fn max_footprint(&self, job: &Job) -> Capacity {
        let Some(spec) = self.spec(job.id) else { return Capacity::default() };
        let Footprint { requested, is_exclusive } = Footprint::of(&spec, self.job_options(job.id));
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
