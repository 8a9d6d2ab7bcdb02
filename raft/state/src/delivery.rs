//! What the machines of a custom provider turn out to be.
//!
//! The executable decides what it delivers: a machine of 16 GiB offers 15.5, and an allocation ends after an hour. A job that
//! fits the order but not the machine would order one machine after the other. So the provider's row keeps the newest
//! [`Delivery`] for each pool and size, and [`crate::pools`] expects the same of the next worker: for good if the pool
//! has a fixed size, and otherwise for a quarter of an hour. Setting the pool or the provider again forgets it.

use serde::{Deserialize, Serialize};

use crate::{
    ids::{Millis, WorkerId},
    more::More,
    provider::{POOL_SHAPES_LEVEL, Pool, Provider},
    registry::Capacity,
    state::State,
};

/// Maximum number of deliveries in a provider's row. The oldest one is forgotten first.
const MAX_DELIVERIES: usize = 12;
/// How long a delivery predicts the next one in a pool without a fixed size, which may have machines of several kinds.
const PREDICTION_MS: u64 = 900_000;
/// How much the lifetimes of equal workers differ, because one takes longer than another to connect.
const LIFETIME_TOLERANCE_MS: u64 = 5_000;

/// A worker as its agent reported it in its first session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delivery {
    pool: String,
    ordered: Capacity,
    pub(crate) capacity: Capacity,
    pub(crate) architecture: String,
    lifetime_ms: Option<u64>,
    at: Millis,
    more: More,
}

impl Delivery {
    /// The longest timeout that the next such worker will accept; `None`: it does not end.
    pub(crate) fn max_timeout_ms(&self) -> Option<u64> {
        self.lifetime_ms.map(|ms| ms.saturating_sub(LIFETIME_TOLERANCE_MS))
    }
}

impl Provider {
    /// What this provider delivered for the pool's last order of this size, if that predicts an order at this time.
    pub(crate) fn delivery(&self, pool: &Pool, ordered: Capacity, at: Millis) -> Option<Delivery> {
        let last = self.deliveries().into_iter().find(|one| one.pool == pool.name && one.ordered == ordered)?;
        (pool.has_fixed_size() || at < last.at.plus(PREDICTION_MS)).then_some(last)
    }

    fn deliveries(&self) -> Vec<Delivery> {
        self.more.stored(Self::DELIVERIES).unwrap_or_default()
    }

    fn with_deliveries(&self, deliveries: &[Delivery]) -> Self {
        let more = More::default();
        let more = if deliveries.is_empty() { more } else { more.with(Self::DELIVERIES, &deliveries.to_vec()) };
        Self { more, ..self.clone() }
    }
}

impl State {
    /// Records what a custom provider has delivered, when the worker has opened its first session.
    pub(crate) fn record_delivery(&mut self, id: WorkerId) {
        let (Some(made), Some(worker)) = (self.made_worker(id), self.worker(id)) else { return };
        let Some(provider) = self.provider(&made.provider).filter(|provider| provider.is_custom()) else { return };
        if self.feature_level() < POOL_SHAPES_LEVEL || !worker.past_sessions.is_empty() {
            return;
        }
        let mut deliveries = provider.deliveries();
        deliveries.retain(|one| one.pool != made.pool || one.ordered != made.size);
        deliveries.drain(..deliveries.len().saturating_sub(MAX_DELIVERIES - 1));
        deliveries.push(Delivery {
            pool: made.pool.clone(),
            ordered: made.size,
            capacity: worker.capacity,
            architecture: worker.architecture.clone(),
            lifetime_ms: worker.lifetime_ms(),
            at: self.stamp(),
            more: More::default(),
        });
        self.write_provider(provider.with_deliveries(&deliveries));
    }

    /// Forgets what was delivered for a pool. Returns whether anything was known.
    pub(crate) fn forget_deliveries(&mut self, pool: &str) -> bool {
        let without = |provider: &Provider| {
            let (forgotten, kept): (Vec<_>, Vec<_>) =
                provider.deliveries().into_iter().partition(|one| one.pool == pool);
            (!forgotten.is_empty()).then(|| provider.with_deliveries(&kept))
        };
        let changed: Vec<_> = self.providers().filter_map(without).collect();
        let was_known = !changed.is_empty();
        changed.into_iter().for_each(|provider| self.write_provider(provider));
        was_known
    }
}
