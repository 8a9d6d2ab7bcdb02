//! What a job demands of a worker, apart from free capacity. Whatever looks for a worker asks a [`Demand`]: the scheduler,
//! preemption, reservations, provisioning and explanations.

use super::start_checks::Unfit;
use crate::model::{
    access::Rights,
    fit,
    ids::{Caller, Millis},
    job::Job,
    registry::{Capacity, Worker},
    spec::JobSpec,
};
use crate::state::{
    State,
    index::queue::{Class, Fit, fit_of},
    tenancy::{Tenancy, Tenant},
};

pub(crate) struct Demand {
    pub(crate) spec: JobSpec,
    pub(crate) tenant: Tenant,
    /// How many workers it needs at once.
    pub(crate) machines: usize,
    /// Unlike the rest, this differs among the jobs of a class.
    pub(crate) unfit: Unfit,
}

/// Jobs with the same key suit the same workers.
pub(crate) type DemandKey = (Fit, Option<Caller>);

pub(crate) fn key_of(state: &State, job: &Job, class: Class) -> DemandKey {
    (fit_of(class), (state.rights() == Rights::Private || state.charged_team_of(job.id).is_some()).then_some(job.owner))
}

impl Demand {
    /// The demand of a job by the state alone. [`crate::LeaderMemory::demand`] adds the workers that are unfit for it.
    pub(crate) fn of(state: &State, job: &Job) -> Option<Self> {
        let machines = state.machines(job.id) as usize;
        Some(Self { spec: state.spec(job.id)?, tenant: state.tenant(job), machines, unfit: Unfit::default() })
    }

    pub(crate) fn needed(&self) -> Capacity {
        Capacity::needed(&self.spec.resources)
    }

    /// Whether the jobs of this class may run on a worker. `image`: the one that the worker was made for, if its jobs name one.
    pub(crate) fn suits(&self, worker: &Worker, image: Option<&str>, tenancy: &Tenancy, now: Millis) -> bool {
        image == fit::image(&self.spec)
            && tenancy.bar(&self.tenant).is_none()
            && fit::suits(&self.spec, worker)
            && fit::lasts(&self.spec, worker, now)
    }

    /// Whether this job may run on a worker once that is empty.
    pub(crate) fn accepts(&self, state: &State, worker: &Worker, now: Millis) -> bool {
        let image = state.made_worker(worker.id).and_then(|made| made.image.as_deref());
        worker.capacity.holds(&self.needed())
            && !self.unfit.has(worker.id)
            && self.suits(worker, image, &state.tenancy(worker), now)
    }
}
