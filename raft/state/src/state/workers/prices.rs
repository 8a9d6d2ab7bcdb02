//! The current prices of workers and attempts, by the rules of [`crate::price`].

use crate::model::{
    ids::{JobId, WorkerId},
    price::Price,
};
use crate::state::State;

impl State {
    /// `None` unless the worker belongs to a pool with a price.
    pub fn worker_price(&self, worker: WorkerId) -> Option<Price> {
        let provisioned = self.provisioned_worker(worker)?;
        self.pool(&provisioned.pool)?.price_of(&provisioned.size)
    }

    /// What an attempt of a job would pay if it started on this worker now.
    pub fn price_on(&self, job: JobId, worker: WorkerId) -> Option<Price> {
        let price = self.worker_price(worker)?;
        let held = self.footprint_on(job, &self.spec(job)?, worker);
        Some(price.share(&held, self.gpu_hundredths(job, &held).into(), &self.worker(worker)?.capacity))
    }
}
